// Messages for the user. Whatever they quote stays text.

/** Time for which the result of an action is shown. */
const NOTICE_MS = 10_000;
let hideTimer;

export function element(name, ...children) {
  const node = document.createElement(name);
  node.append(...children);
  return node;
}

/** A message of the daemon, with what it has in backticks as code. */
export function prose(text) {
  return text.split("`").map((piece, at) => (at % 2 ? element("code", piece) : piece));
}

/** Makes a button copy the text of an element, or select it if the browser refuses. */
export function copyOnClick(button, source) {
  button.onclick = () =>
    navigator.clipboard.writeText(source.textContent).then(
      () => (button.textContent = "Copied"),
      () => getSelection().selectAllChildren(source),
    );
}

/** A key, with the button that copies it. */
export function secret(text) {
  const [key, button] = [element("code", text), element("button", "Copy key")];
  button.type = "button";
  copyOnClick(button, key);
  return [key, " ", button];
}

export function showFailure(container, { message, todo }) {
  container.replaceChildren(
    element("strong", ...prose(message)),
    ...(todo ? [element("br"), "To do: ", ...prose(todo)] : []),
  );
}

export function notice(text) {
  const container = document.getElementById("notice");
  container.replaceChildren(...prose(text));
  clearTimeout(hideTimer);
  hideTimer = setTimeout(() => container.replaceChildren(), NOTICE_MS);
}

/** A failure outside a dialog. It stays until it is dismissed, or the next action has a result. */
export function stickyFailure(what, { message, todo }) {
  const [container, text, dismiss] = [document.getElementById("notice"), element("p"), element("button", "Dismiss")];
  showFailure(text, { message: `${what}: ${message}`, todo });
  dismiss.onclick = () => container.replaceChildren();
  clearTimeout(hideTimer);
  container.replaceChildren(text, dismiss);
}
