// Entry point of each signed-in page: sets up the refresh, the buttons and the search box.

import { call } from "./api.js";
import { open } from "./dialog.js";
import { keepCurrent } from "./live.js";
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

/** Hides the rows and events that lack one of the words. */
function search() {
  const box = document.getElementById("search");
  if (!box) return;
  const words = box.querySelector("input").value.toLowerCase().split(/\s+/).filter(Boolean);
  const rows = [...document.querySelectorAll("tbody tr, .events li")];
  for (const row of rows) row.hidden = !words.every((word) => row.textContent.toLowerCase().includes(word));
  const [status, found] = [
    box.querySelector("span"),
    words.length ? `${rows.filter((row) => !row.hidden).length} found` : "",
  ];
  if (status.textContent !== found) status.textContent = found;
}

document.addEventListener("click", ({ target }) => {
  for (const [which, press] of Object.entries(BUTTONS)) if (target.closest(which)) press(target.closest(which));
});
document.addEventListener("input", search);
document.addEventListener("renewed", search);
document.addEventListener("renewed", syncStage);
keepCurrent();
syncStage();
