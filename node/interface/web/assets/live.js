// Keeps the page current: it is fetched again, and only what differs is changed, so focus and scrolling stay.

import { Idiomorph } from "./lib/idiomorph/dist/idiomorph.esm.js";
import { ANSWER_MS_MAX, pause } from "./api.js";
import { element } from "./notice.js";

const EVERY_MS = 1_000;
/** Silence after which the page says that it is old. A node without a quorum takes up to 3 s for an answer. */
const OLD_MS = 6_000;

// Through a tunnel, as in a lab, the addresses of the other nodes lead nowhere.
document.documentElement.classList.toggle("tunnelled", ["localhost", "127.0.0.1", "[::1]"].includes(location.hostname));

let heardAt = Date.now();
/** The moment from which this tab has been asking: a hidden one does not. */
let askingSince = heardAt;
let isSignedOut = false;
/** Numbers of the last request, and of the last whose answer was shown. */
let [asked, shown] = [0, 0];

/** With `isRoutine` the node may answer from what it has read for other pages. */
export async function renew(isRoutine = false) {
  const number = ++asked;
  let answer, text;
  try {
    const headers = isRoutine ? { "pollux-renewal": "1" } : {};
    answer = await fetch(location.pathname, { headers, signal: AbortSignal.timeout(ANSWER_MS_MAX) });
    text = await answer.text();
  } catch {
    return;
  }
  // The same address has the form for signing in. An open dialog may have a failure to tell first.
  isSignedOut = answer.status === 401;
  if (isSignedOut && !document.querySelector("dialog")) return location.replace(location.pathname);
  const next = new DOMParser().parseFromString(text, "text/html").getElementById("live");
  if (!next || number < shown) return;
  [heardAt, shown] = [Date.now(), number];
  const beforeNodeMorphed = (old, fresh) => !(old.dataset && "keep" in old.dataset && old.id === fresh.id);
  const around = document.activeElement.closest("#live section, #live .title");
  Idiomorph.morph(document.getElementById("live"), next, { callbacks: { beforeNodeMorphed } });
  if (around && document.activeElement === document.body) {
    // The button that had the focus is gone: the keyboard goes on from nearby.
    const near = around.isConnected ? around : document.querySelector("main");
    near.querySelector("button, a")?.focus({ preventScroll: true });
  }
  document.dispatchEvent(new Event("renewed"));
  tellAge();
}

function tellAge() {
  const [banner, live] = ["silence", "live"].map((id) => document.getElementById(id));
  if (document.hidden) askingSince = Date.now();
  const age = Date.now() - Math.max(heardAt, askingSince);
  document.body.classList.toggle("old", age >= OLD_MS);
  if (age < OLD_MS) banner.hidden = true;
  if (age < OLD_MS || !banner.hidden) return;
  const others = [...document.querySelectorAll("#others a")].map((link) => {
    const same = link.cloneNode(true);
    same.pathname = location.pathname;
    return same;
  });
  const time = new Date(heardAt).toLocaleTimeString();
  const why = isSignedOut ? "You are signed out" : `No news from ${live.dataset.node}`;
  banner.replaceChildren(element("strong", `${why}: this page is as of ${time}.`), ...others);
  banner.hidden = false;
}

export async function keepCurrent() {
  setInterval(tellAge, EVERY_MS / 2);
  document.addEventListener("visibilitychange", () => {
    askingSince = Date.now();
    if (!document.hidden) renew(true);
  });
  for (;;) {
    await pause(EVERY_MS);
    if (!document.hidden) await renew(true);
  }
}
