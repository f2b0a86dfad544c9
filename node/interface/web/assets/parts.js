// The parts of a page that are too slow for each refresh, such as the content of a repository.

import { SLOW_TIMEOUT_MS } from "./api.js";
import { element } from "./notice.js";

/** The last request of each part. */
const requests = new WeakMap();

/** The HTML of a part, which the node has escaped. */
export async function fetchPart(url) {
  const response = await fetch(url, { signal: AbortSignal.timeout(SLOW_TIMEOUT_MS) });
  if (!response.ok) throw new Error(`status ${response.status}`);
  return new DOMParser().parseFromString(await response.text(), "text/html").body.childNodes;
}

async function load(part) {
  const request = fetchPart(part.dataset.part + location.search);
  requests.set(part, request);
  const content = await request.catch(() => [element("p", "The host did not respond. Reload the page to try again.")]);
  if (requests.get(part) !== request) return;
  part.replaceChildren(...content);
  for (const time of part.querySelectorAll("time.local"))
    time.textContent = new Date(time.dateTime).toLocaleString([], { dateStyle: "medium", timeStyle: "long" });
}

/** Called after a refresh, which may have added parts. */
export function syncParts() {
  for (const part of document.querySelectorAll("[data-part]")) if (!requests.has(part)) load(part);
}

/** Called after an action, which may have changed them. */
export function reloadParts() {
  document.querySelectorAll("[data-part]").forEach(load);
}
