// Entry point of each signed-in page: sets up the refresh, the buttons, the charts and the searches.

import { call } from "./api.js";
import { open } from "./dialog.js";
import { setUpFinder } from "./finder.js";
import { keepCurrent, refresh } from "./live.js";
import { stickyFailure } from "./notice.js";
import { syncParts } from "./parts.js";
import { syncSelection } from "./selection.js";
import { choose, enterFullscreen, syncStage } from "./stage.js";

const BUTTONS = {
  ".action > button": open,
  "[data-show]": (button) => choose(button.dataset.show),
  "[data-range]": (button) => showRange(button.dataset.range),
  "#full-screen": enterFullscreen,
  "#sign-out": () =>
    call("DELETE /v1/session").then(
      () => location.replace("/"),
      (failure) => stickyFailure("Not signed out", failure),
    ),
};

/** The element of the charts, and the charts once their library is loaded. */
let usage = {};

/** Called after a refresh, which may have added the charts. */
function syncCharts() {
  const container = document.querySelector("[data-history]");
  if (!container || container === usage.container) return;
  usage = { container, charts: import("./charts.js").then(({ Charts }) => new Charts(container)) };
  showRange(sessionStorage.getItem("pollux-range") ?? "hour");
}

/** The range stays for the next page, so that a VM can be compared with its host. */
async function showRange(range) {
  sessionStorage.setItem("pollux-range", range);
  for (const button of document.querySelectorAll("[data-range]")) button.ariaPressed = button.dataset.range === range;
  (await usage.charts).show(range);
}

/** Delay after a keystroke before the node is asked. */
const SEARCH_DELAY_MS = 150;
let searchTimer;

/** Puts the search or a filter into the address, where it survives a reload, and shows the first page of its results. */
function search({ target }) {
  if (target.id !== "search-text" && !("filter" in target.dataset)) return;
  const query = new URLSearchParams(location.search);
  for (const name of [target.name, "page", "before"]) query.delete(name);
  if (target.value) query.set(target.name, target.value);
  history.replaceState(null, "", query.size ? `?${query}` : location.pathname);
  clearTimeout(searchTimer);
  searchTimer = setTimeout(() => refresh(true), SEARCH_DELAY_MS);
}

document.addEventListener("click", ({ target }) => {
  for (const [which, press] of Object.entries(BUTTONS)) if (target.closest(which)) press(target.closest(which));
});
// Sorting keeps the selection and the scroll position.
document.addEventListener("click", (event) => {
  const link = event.target.closest("thead a");
  if (!link || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  history.replaceState(null, "", link.href);
  refresh(true);
});
document.addEventListener("input", search);
for (const sync of [syncStage, syncCharts, syncParts]) {
  document.addEventListener("renewed", sync);
  sync();
}
for (const kind of ["change", "renewed"]) document.addEventListener(kind, syncSelection);
setUpFinder();
keepCurrent();
