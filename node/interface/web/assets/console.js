// A guest's serial console, in xterm.js. `node/api/types/src/console.rs` has the protocol.

import { Terminal } from "./lib/@xterm/xterm/lib/xterm.mjs";
import { socketUrl } from "./api.js";
import { element } from "./notice.js";

/** Earlier output that is shown at first, and input that may wait for the guest, in bytes. */
const [BACKLOG, UNACKED_MAX] = [16_384, 65_536];
/** Reconnect delays: after a migration, and after anything else. */
const [MIGRATED_MS, RETRY_MS] = [100, 2_000];
const [OUTPUT, STATUS] = [1, 2];

const styles = element("link");
Object.assign(styles, { rel: "stylesheet", href: new URL("./lib/@xterm/xterm/css/xterm.css", import.meta.url) });
await new Promise((resolve) => {
  styles.onload = styles.onerror = resolve;
  document.head.append(styles);
});

/** Calls `onFrame` for each complete frame in `rest` followed by `more`, and returns the remaining bytes. */
function eachFrame(rest, more, onFrame) {
  let all = new Uint8Array(rest.length + more.length);
  all.set(rest);
  all.set(more, rest.length);
  while (all.length >= 4) {
    const end = 4 + new DataView(all.buffer, all.byteOffset).getUint32(0);
    if (all.length < end) break;
    onFrame(all[4], all.subarray(5, end));
    all = all.subarray(end);
  }
  return all;
}

export class View {
  #terminal = new Terminal({ cols: 80, rows: 25, fontSize: 15, screenReaderMode: true, disableStdin: true });
  #vm;
  #setStatus;
  #socket;
  #retryTimer;
  /** Position of the next byte of output. */
  #offset;
  /** Input that is not known to have reached the guest. */
  #unacked = [];
  #isMigrating = false;
  #isInputStalled = false;

  constructor(viewport, vm, setStatus) {
    [this.#vm, this.#setStatus] = [vm, setStatus];
    this.#terminal.open(viewport);
    this.#terminal.textarea.tabIndex = -1;
    // A terminal answers queries in the output. Those in earlier output were not for this one.
    this.#terminal.textarea.addEventListener("focus", () => (this.#terminal.options.disableStdin = false));
    this.#terminal.onData((text) => this.#onInput(new TextEncoder().encode(text)));
    this.#connect();
  }

  #onInput(bytes) {
    const isOpen = this.#socket.readyState === WebSocket.OPEN;
    if (!isOpen && !this.#isMigrating) return;
    if (this.#unacked.length + bytes.length > UNACKED_MAX)
      return this.#setStatus("The guest's input buffer is too full; the input was not sent.");
    this.#unacked = [...this.#unacked, ...bytes];
    if (isOpen) this.#socket.send(bytes);
  }

  #connect() {
    const from = this.#offset === undefined ? `last=${BACKLOG}` : `at=${this.#offset}`;
    const socket = new WebSocket(`${socketUrl(this.#vm, "console")}?${from}`);
    this.#socket = socket;
    let [rest, over] = [new Uint8Array(), null];
    socket.binaryType = "arraybuffer";
    socket.onopen = () => socket.send(Uint8Array.from(this.#unacked));
    socket.onmessage = ({ data }) => {
      rest = eachFrame(rest, new Uint8Array(data), (kind, body) => {
        if (kind === OUTPUT) {
          this.#offset = new DataView(body.buffer, body.byteOffset).getBigUint64(0) + BigInt(body.length - 8);
          this.#terminal.write(body.subarray(8));
        } else if (kind === STATUS) {
          const news = JSON.parse(new TextDecoder().decode(body));
          if (news.news === "over") over = news;
          else this.#onStatus(news);
        }
      });
    };
    socket.onclose = () => {
      // After a migration the rest is resent. After a disconnect it is unknown how much of it arrived.
      const lost = over?.again ? 0 : this.#unacked.splice(0).length;
      this.#isMigrating = Boolean(over?.again);
      this.#setStatus(
        (over?.why ?? "No connection to the console; trying again.") +
          (lost ? ` Up to ${lost} typed bytes may be lost.` : ""),
      );
      this.#retryTimer = setTimeout(() => this.#connect(), this.#isMigrating ? MIGRATED_MS : RETRY_MS);
    };
  }

  #onStatus({ news, others, bytes, why }) {
    if (news === "taken") this.#unacked.splice(0, bytes);
    if (news === "taken" && this.#isInputStalled) this.#setStatus("");
    this.#isInputStalled = news === "deaf";
    if (news === "deaf") this.#setStatus(why);
    else if (news === "attached" || news === "others")
      this.#setStatus(others ? `Other users on this console: ${others}.` : "");
  }

  focus() {
    this.#terminal.focus();
  }

  close() {
    clearTimeout(this.#retryTimer);
    this.#socket.onclose = this.#socket.onmessage = null;
    this.#socket.close();
    this.#terminal.dispose();
  }
}
