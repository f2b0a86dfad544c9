// The place on a VM's page that shows its screen or its serial console, and lends it the keyboard.

import { Failure, call } from "./api.js";
import { TO_START } from "./images.js";
import { lasting } from "./notice.js";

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

export function offerKeyboard() {
  if (current.kind === "screen") current.view?.focus();
}

async function startIfNew(vm) {
  if (sessionStorage.getItem(TO_START) !== vm) return;
  sessionStorage.removeItem(TO_START);
  current.view.focus();
  await call(`POST /v1/vms/${vm}/start`).catch((failure) => lasting("The VM is made, and did not start", failure));
}

async function show(stage, kind) {
  current.view?.close();
  const mine = { stage, kind };
  current = mine;
  const [glass, said, { vm }] = [stage.querySelector(".glass"), stage.querySelector(".said"), stage.dataset];
  for (const tab of document.querySelectorAll("[data-show]")) tab.ariaPressed = tab.dataset.show === kind;
  stage.querySelector("code").textContent = `pollux vm ${kind} ${vm}`;
  glass.replaceChildren();
  glass.dataset.kind = kind;

  const say = (text) => {
    if (current === mine) said.textContent = text;
  };
  say("Connecting…");
  const { View } = await import(`./${kind}.js`);
  if (current !== mine) return;
  mine.view = new View(glass, vm, say, () => startIfNew(vm));
}

function lendKeyboard(glass) {
  const onKey = (event) => {
    const isRelease = event.ctrlKey && event.altKey && event.code === "KeyG";
    if (!isRelease && !(event.target === glass && event.key === "Enter")) return;
    event.preventDefault();
    event.stopPropagation();
    if (isRelease) {
      current.view?.release?.();
      glass.focus();
    } else current.view?.focus();
  };
  glass.addEventListener("keydown", onKey, { capture: true });
  const tell = () => {
    const hasKeys = glass.contains(document.activeElement) && document.activeElement !== glass;
    glass.parentElement.querySelector(".keys").textContent = KEYS[hasKeys ? "taken" : "free"];
  };
  for (const kind of ["focusin", "focusout"]) glass.addEventListener(kind, () => setTimeout(tell));
  tell();
}

/** Follows the page: a stage may have come or gone. */
export function look() {
  const stage = document.querySelector(".stage");
  if (stage === (current.stage ?? null)) return;
  current.view?.close();
  current = {};
  if (!stage) return;
  lendKeyboard(stage.querySelector(".glass"));
  show(stage, stage.dataset.first);
}

export function choose(kind) {
  show(current.stage, kind);
}

export async function fillScreen() {
  await current.stage.requestFullscreen();
  // With that, Esc and Alt+Tab reach the guest, in browsers that can.
  navigator.keyboard?.lock().catch(() => {});
  current.view?.focus();
}
