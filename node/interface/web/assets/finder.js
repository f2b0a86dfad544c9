// The search at the top of every page. Enter opens the marked result, and `/` leads to the box.

import { pause } from "./api.js";
import { element } from "./notice.js";
import { fetchPart } from "./parts.js";

/** Delay after a keystroke before the node is asked. */
const DELAY_MS = 120;
const STEPS = { ArrowDown: 1, ArrowUp: -1 };

const box = document.querySelector("#finder input");
const list = document.getElementById("found");
/** Ends once the results of the last keystroke are shown. */
let latest;

function mark(index) {
  const options = [...list.querySelectorAll("[role=option]")];
  const marked = options.at(index % options.length);
  for (const option of options) option.ariaSelected = option === marked;
  box.setAttribute("aria-activedescendant", marked?.id ?? "");
}

function show(results) {
  list.replaceChildren(...results);
  box.ariaExpanded = list.hasChildNodes();
  mark(0);
}

async function search(text) {
  await pause(DELAY_MS);
  if (box.value !== text) return;
  const failed = () => [element("p", "The host does not respond.")];
  const results = text.trim() ? await fetchPart(`/parts/search?q=${encodeURIComponent(text)}`).catch(failed) : [];
  if (box.value === text) show(results);
}

async function onKey(event) {
  if (event.key in STEPS) {
    event.preventDefault();
    mark([...list.children].findIndex((option) => option.ariaSelected === "true") + STEPS[event.key]);
  } else if (event.key === "Enter") {
    // A fast typist is ahead of the results.
    await latest;
    list.querySelector("[aria-selected=true]")?.click();
  }
}

export function setUpFinder() {
  box.addEventListener("input", () => {
    latest = search(box.value);
  });
  box.addEventListener("keydown", onKey);
  // The results show only while the box has the focus, which a click on one would take first.
  list.addEventListener("mousedown", (event) => event.preventDefault());
  document.addEventListener("keydown", (event) => {
    if (event.key !== "/" || event.target.closest("input, textarea, select, dialog, .glass")) return;
    event.preventDefault();
    box.focus();
  });
}
