// Requests to the API. None is retried by itself: a request without a response may have taken effect.

/** A failure with its remedy, as the API's errors are. */
export class Failure extends Error {
  constructor(message, todo = "", kind = "invalid", code = "") {
    super(message);
    Object.assign(this, { todo, kind, code });
  }
}

/** Longer than the daemon's own response timeout. */
export const RESPONSE_TIMEOUT_MS = 20_000;
/** The same for requests that clone volumes, or use a repository. */
export const SLOW_TIMEOUT_MS = 600_000;

function parseResponse(status, text) {
  let body = {};
  try {
    body = JSON.parse(text);
  } catch {
    throw new Failure(
      `the response, with status ${status}, is not from Pollux`,
      status === 413
        ? "a proxy limits uploads; for nginx set client_max_body_size 0"
        : 'check the proxy in between (docs/users.md, "Behind a reverse proxy")',
      "unknown",
    );
  }
  if (status >= 400) throw new Failure(body.message, body.todo, body.kind, body.code);
  return body;
}

/** Sends `request`, such as "POST /v1/vms/web/stop", and returns the response. */
export async function call(request, body, headers = {}) {
  try {
    return await send(request, body, headers);
  } catch (failure) {
    if (failure.code !== "protection_at_risk") throw failure;
    // The refusal has changed nothing, so the request can be repeated with the user's consent.
    if (!confirm(`${failure.message}.\n\nDo it anyway?`)) throw new Failure(failure.message, "nothing was changed");
    return send(request, body, { ...headers, "pollux-allow-unprotected": "true" });
  }
}

async function send(request, body, headers) {
  const [method, path] = request.split(" ");
  const limit = /^\/v1\/(snapshots|images|vm-actions|repositories)/.test(path) ? SLOW_TIMEOUT_MS : RESPONSE_TIMEOUT_MS;
  const options = { method, headers, signal: AbortSignal.timeout(limit) };
  if (method === "POST") {
    options.body = JSON.stringify(body ?? {});
    headers["content-type"] = "application/json";
  }
  let status, text;
  try {
    const response = await fetch(path, options);
    [status, text] = [response.status, await response.text()];
  } catch {
    if (method === "GET") throw new Failure("the host is not responding", "use another host");
    throw new Failure(
      "the host did not respond: the change may or may not have happened",
      "check the events before you try again",
      "unknown",
    );
  }
  return parseResponse(status, text);
}

/** Sends a file to the node, and returns its name for an import. Only XMLHttpRequest reports progress. */
export async function upload(file, onProgress, signal) {
  const slot = await call("POST /v1/uploads", { name: file.name, size_bytes: file.size });
  signal.throwIfAborted();
  const request = new XMLHttpRequest();
  await new Promise((resolve, reject) => {
    request.upload.onprogress = (event) => onProgress(`Uploading ${file.name}`, event.loaded / file.size);
    request.onload = resolve;
    request.onerror = () => reject(new Failure(`the upload of ${file.name} failed; nothing was created`, "try again"));
    request.onabort = () => reject(signal.reason);
    signal.addEventListener("abort", () => request.abort());
    request.open("PUT", `/v1/uploads/${slot.id}`);
    request.send(file);
  });
  return parseResponse(request.status, request.responseText).path;
}

/** The address of a VM's screen or console. */
export function socketUrl(vm, what) {
  return `wss://${location.host}/v1/vms/${encodeURIComponent(vm)}/${what}`;
}

export function pause(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}
