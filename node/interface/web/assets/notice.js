// Messages for the user. Whatever they quote stays text.

/** Time for which the result of an action is shown. */
const NOTICE_MS = 10_000;
let shown;

export function element(name, ...children) {
  const made = document.createElement(name);
  made.append(...children);
  return made;
}

/** A message of the daemon, with what it has in backticks as code. */
export function prose(text) {
  return text.split("`").map((piece, at) => (at % 2 ? element("code", piece) : piece));
}

export function showFailure(place, { message, todo }) {
  place.replaceChildren(
    element("strong", ...prose(message)),
    ...(todo ? [element("br"), "To do: ", ...prose(todo)] : []),
  );
}

export function notice(text) {
  const place = document.getElementById("notice");
  place.replaceChildren(...prose(text));
  clearTimeout(shown);
  shown = setTimeout(() => place.replaceChildren(), NOTICE_MS);
}

/** A failure outside a dialog. It stays until it is dismissed, or the next action has a result. */
export function lasting(what, { message, todo }) {
  const [place, text, dismiss] = [document.getElementById("notice"), element("p"), element("button", "Dismiss")];
  showFailure(text, { message: `${what}: ${message}`, todo });
  dismiss.onclick = () => place.replaceChildren();
  clearTimeout(shown);
  place.replaceChildren(text, dismiss);
}
