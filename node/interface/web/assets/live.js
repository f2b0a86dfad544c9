// Keeps the page current: it is fetched again, and only what differs is changed, so focus and scrolling stay.

import { Idiomorph } from "./lib/idiomorph/dist/idiomorph.esm.js";
import { RESPONSE_TIMEOUT_MS, pause } from "./api.js";
import { element } from "./notice.js";

const REFRESH_MS = 1_000;
/** Time without a response after which the page is marked stale. A node without a quorum takes up to 3 s. */
const STALE_MS = 6_000;

// Through a tunnel, as in a lab, the addresses of the other nodes are unreachable.
document.documentElement.classList.toggle("tunnelled", ["localhost", "127.0.0.1", "[::1]"].includes(location.hostname));

let updatedAt = Date.now();
/** The moment from which this tab has been polling: a hidden one does not. */
let pollingSince = updatedAt;
let isSignedOut = false;
/** Numbers of the last request, and of the last whose response was shown. */
let [requested, shown] = [0, 0];

/** With `isRoutine` the node may respond from what it has read for other pages. */
export async function refresh(isRoutine = false) {
  const number = ++requested;
  let response, text;
  try {
    const headers = isRoutine ? { "pollux-renewal": "1" } : {};
    response = await fetch(location.pathname + location.search, {
      headers,
      signal: AbortSignal.timeout(RESPONSE_TIMEOUT_MS),
    });
    text = await response.text();
  } catch {
    return;
  }
  // The same address has the form for signing in. An open dialog may have a failure to show first.
  isSignedOut = response.status === 401;
  if (isSignedOut && !document.querySelector("dialog")) return location.replace(location.pathname);
  const next = new DOMParser().parseFromString(text, "text/html").getElementById("live");
  if (!next || number < shown) return;
  [updatedAt, shown] = [Date.now(), number];
  // Changing a drop-down list would close it.
  const isKept = (old) => "keep" in old.dataset || ("filter" in old.dataset && old === document.activeElement);
  const beforeNodeMorphed = (old, fresh) => !(old.dataset && isKept(old) && old.id === fresh.id);
  // What the user has expanded stays so.
  const beforeAttributeUpdated = (name) => name !== "open";
  const around = document.activeElement.closest("#live section, #live .title");
  Idiomorph.morph(document.getElementById("live"), next, { callbacks: { beforeNodeMorphed, beforeAttributeUpdated } });
  if (around && document.activeElement === document.body) {
    // The button that had the focus is gone: focus a nearby one.
    const near = around.isConnected ? around : document.querySelector("main");
    near.querySelector("button, a")?.focus({ preventScroll: true });
  }
  document.dispatchEvent(new Event("renewed"));
  updateStaleBanner();
}

function updateStaleBanner() {
  const [banner, live] = ["silence", "live"].map((id) => document.getElementById(id));
  if (document.hidden) pollingSince = Date.now();
  const age = Date.now() - Math.max(updatedAt, pollingSince);
  document.body.classList.toggle("old", age >= STALE_MS);
  if (age < STALE_MS) banner.hidden = true;
  if (age < STALE_MS || !banner.hidden) return;
  const others = [...document.querySelectorAll("#others a")].map((link) => {
    const same = link.cloneNode(true);
    same.pathname = location.pathname;
    return same;
  });
  const time = new Date(updatedAt).toLocaleTimeString();
  const reason = isSignedOut ? "You are signed out" : `No news from ${live.dataset.node}`;
  banner.replaceChildren(element("strong", `${reason}: this page is as of ${time}.`), ...others);
  banner.hidden = false;
}

export async function keepCurrent() {
  setInterval(updateStaleBanner, REFRESH_MS / 2);
  document.addEventListener("visibilitychange", () => {
    pollingSince = Date.now();
    if (!document.hidden) refresh(true);
  });
  for (;;) {
    await pause(REFRESH_MS);
    if (!document.hidden) await refresh(true);
  }
}
