// The start of each page for users: it is kept current, and its buttons and its search box work.

import { call } from "./api.js";
import { open } from "./dialog.js";
import { keepCurrent } from "./live.js";
import { lasting } from "./notice.js";
import { choose, fillScreen, look } from "./stage.js";

const BUTTONS = {
  ".action > button": open,
  "[data-show]": (button) => choose(button.dataset.show),
  "#full-screen": fillScreen,
  "#sign-out": () =>
    call("DELETE /v1/session").then(
      () => location.replace("/"),
      (failure) => lasting("Not signed out", failure),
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
document.addEventListener("renewed", look);
keepCurrent();
look();
