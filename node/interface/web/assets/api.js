// Requests to the API. None is ever repeated: one without an answer may have happened.

/** A failure with its remedy, as the API's errors are. */
export class Failure extends Error {
  constructor(message, todo = "", kind = "invalid") {
    super(message);
    Object.assign(this, { todo, kind });
  }
}

/** Longer than the daemon's own limit for an answer. */
export const ANSWER_MS_MAX = 20_000;
/** The same for requests that clone volumes. */
const CLONE_MS_MAX = 600_000;

function answered(status, text) {
  let body = {};
  try {
    body = JSON.parse(text);
  } catch {
    throw new Failure(
      `the answer, with status ${status}, is not one of Pollux`,
      status === 413
        ? "a proxy limits uploads; for nginx set client_max_body_size 0"
        : 'check the proxy in between (docs/users.md, "Behind a reverse proxy")',
      "unknown",
    );
  }
  if (status >= 400) throw new Failure(body.message, body.todo, body.kind);
  return body;
}

/** Sends `request`, such as "POST /v1/vms/web/stop", and returns the answer. */
export async function call(request, body, headers = {}) {
  const [method, path] = request.split(" ");
  const limit = path.startsWith("/v1/snapshots") ? CLONE_MS_MAX : ANSWER_MS_MAX;
  const options = { method, headers, signal: AbortSignal.timeout(limit) };
  if (method === "POST") {
    options.body = JSON.stringify(body ?? {});
    headers["content-type"] = "application/json";
  }
  let status, text;
  try {
    const answer = await fetch(path, options);
    [status, text] = [answer.status, await answer.text()];
  } catch {
    if (method === "GET") throw new Failure("the host does not answer", "use another host");
    throw new Failure(
      "the host did not answer: the change may or may not have happened",
      "look at the events before you try again",
      "unknown",
    );
  }
  return answered(status, text);
}

/** Sends a file to the node, and returns its name for an import. Only XMLHttpRequest tells how far it is. */
export async function upload(file, tell, signal) {
  const room = await call("POST /v1/uploads", { name: file.name, size_bytes: file.size });
  signal.throwIfAborted();
  const request = new XMLHttpRequest();
  await new Promise((resolve, reject) => {
    request.upload.onprogress = (event) => tell(`Sending ${file.name}`, event.loaded / file.size);
    request.onload = resolve;
    request.onerror = () => reject(new Failure(`${file.name} did not arrive whole, and nothing was made`, "try again"));
    request.onabort = () => reject(signal.reason);
    signal.addEventListener("abort", () => request.abort());
    request.open("PUT", `/v1/uploads/${room.id}`);
    request.send(file);
  });
  return answered(request.status, request.responseText).path;
}

/** The address of a VM's screen or console. */
export function socketOf(vm, what) {
  return `wss://${location.host}/v1/vms/${encodeURIComponent(vm)}/${what}`;
}

export function pause(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}
