// Follows imports, exports and clones to their end.

import { Failure, call, pause } from "./api.js";

const POLL_MS = 300;
const RETRY_MS = 2_000;
const ATTEMPTS_MAX = 5;
const ACTIVITIES = { import: "Importing", export: "Exporting", clone: "Cloning" };

/** A failed poll does not mean that the job has failed. */
async function poll({ id, node }) {
  for (let left = ATTEMPTS_MAX; ; left--) {
    try {
      return await call(node ? `GET /v1/nodes/${node}/transfers/${id}` : `GET /v1/transfers/${id}`);
    } catch ({ message }) {
      if (left === 1) throw new Failure(`${message}; the work may still be going on`, "see the events", "unknown");
    }
    await pause(RETRY_MS);
  }
}

export async function follow(transfer, onProgress) {
  while (transfer.phase !== "ended") {
    onProgress(
      `${ACTIVITIES[transfer.kind]}: ${transfer.phase}. It continues if you close this.`,
      transfer.read_bytes / transfer.total_bytes,
    );
    await pause(POLL_MS);
    transfer = await poll(transfer);
  }
  if (transfer.error) throw new Failure(transfer.error.message, transfer.error.todo, transfer.error.kind);
}

export async function job({ request, body }, onProgress) {
  await follow(await call(request, body), onProgress);
}
