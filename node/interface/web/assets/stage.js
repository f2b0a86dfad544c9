// The panel on a VM's page that shows its screen or its serial console, and manages its keyboard focus.

import { Failure, call } from "./api.js";
import { TO_START } from "./images.js";
import { stickyFailure } from "./notice.js";

const KEYS = {
  free: "Click it, or press Enter on it, to type.",
  taken: "The guest has the keyboard. Ctrl+Alt+G takes it back.",
};

/** The element, the kind of its view, and the view once its library is loaded. */
let current = {};

export function screen() {
  if (current.kind === "screen" && current.view?.isConnected) return current.view;
  throw new Failure("The screen is not connected", "choose Screen, and wait for its picture");
}

export function focusScreen() {
  if (current.kind === "screen") current.view?.focus();
}

async function startIfNew(vm) {
  if (sessionStorage.getItem(TO_START) !== vm) return;
  sessionStorage.removeItem(TO_START);
  current.view.focus();
  await call(`POST /v1/vms/${vm}/start`).catch((failure) =>
    stickyFailure("The VM was created, but did not start", failure),
  );
}

async function show(stage, kind) {
  current.view?.close();
  const mine = { stage, kind };
  current = mine;
  const [viewport, status, { vm }] = [stage.querySelector(".glass"), stage.querySelector(".said"), stage.dataset];
  for (const tab of document.querySelectorAll("[data-show]")) tab.ariaPressed = tab.dataset.show === kind;
  stage.querySelector("code").textContent = `pollux vm ${kind} ${vm}`;
  viewport.replaceChildren();
  viewport.dataset.kind = kind;

  const setStatus = (text) => {
    if (current === mine) status.textContent = text;
  };
  setStatus("Connecting…");
  const { View } = await import(`./${kind}.js`);
  if (current !== mine) return;
  mine.view = new View(viewport, vm, setStatus, () => startIfNew(vm));
}

function bindKeyboard(viewport) {
  const onKey = (event) => {
    const isRelease = event.ctrlKey && event.altKey && event.code === "KeyG";
    if (!isRelease && !(event.target === viewport && event.key === "Enter")) return;
    event.preventDefault();
    event.stopPropagation();
    if (isRelease) {
      current.view?.release?.();
      viewport.focus();
    } else current.view?.focus();
  };
  viewport.addEventListener("keydown", onKey, { capture: true });
  const updateHint = () => {
    const hasKeys = viewport.contains(document.activeElement) && document.activeElement !== viewport;
    viewport.parentElement.querySelector(".keys").textContent = KEYS[hasKeys ? "taken" : "free"];
  };
  for (const kind of ["focusin", "focusout"]) viewport.addEventListener(kind, () => setTimeout(updateHint));
  updateHint();
}

/** Called after a refresh, which may have added or removed the stage. */
export function syncStage() {
  const stage = document.querySelector(".stage");
  if (stage === (current.stage ?? null)) return;
  current.view?.close();
  current = {};
  if (!stage) return;
  bindKeyboard(stage.querySelector(".glass"));
  show(stage, stage.dataset.first);
}

export function choose(kind) {
  show(current.stage, kind);
}

export async function enterFullscreen() {
  await current.stage.requestFullscreen();
  // With that, Esc and Alt+Tab reach the guest, in browsers that can.
  navigator.keyboard?.lock().catch(() => {});
  current.view?.focus();
}
