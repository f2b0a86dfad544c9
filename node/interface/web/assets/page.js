// Entry point of each signed-in page: sets up the refresh, the buttons and the search box.

import { call } from "./api.js";
import { open } from "./dialog.js";
import { keepCurrent, refresh } from "./live.js";
import { stickyFailure } from "./notice.js";
import { choose, enterFullscreen, syncStage } from "./stage.js";

const BUTTONS = {
  ".action > button": open,
  "[data-show]": (button) => choose(button.dataset.show),
  "#full-screen": enterFullscreen,
  "#sign-out": () =>
    call("DELETE /v1/session").then(
      () => location.replace("/"),
      (failure) => stickyFailure("Not signed out", failure),
    ),
};

/** Delay after a keystroke before the node is asked. */
const SEARCH_DELAY_MS = 150;
let searchTimer;

/** Puts the search into the address, where it survives a reload, and shows the first page of its results. */
function search({ target }) {
  if (target.id !== "search-text") return;
  clearTimeout(searchTimer);
  searchTimer = setTimeout(() => {
    history.replaceState(null, "", target.value ? `?${new URLSearchParams({ q: target.value })}` : location.pathname);
    refresh(true);
  }, SEARCH_DELAY_MS);
}

document.addEventListener("click", ({ target }) => {
  for (const [which, press] of Object.entries(BUTTONS)) if (target.closest(which)) press(target.closest(which));
});
document.addEventListener("input", search);
document.addEventListener("renewed", syncStage);
keepCurrent();
syncStage();
