// A guest's serial console, in xterm.js. `node/interface/api/src/console.rs` has the protocol.

import { Terminal } from "./lib/@xterm/xterm/lib/xterm.mjs";
import { socketOf } from "./api.js";
import { element } from "./notice.js";

/** Earlier output that is shown at first, and input that may wait for the guest, in bytes. */
const [EARLIER, UNSURE_MAX] = [16_384, 65_536];
/** Pauses before the next attempt: after a move, and after anything else. */
const [MOVED_MS, AGAIN_MS] = [100, 2_000];
const [OUTPUT, NEWS] = [1, 2];

const styles = element("link");
Object.assign(styles, { rel: "stylesheet", href: new URL("./lib/@xterm/xterm/css/xterm.css", import.meta.url) });
await new Promise((resolve) => {
  styles.onload = styles.onerror = resolve;
  document.head.append(styles);
});

/** Hands over the whole frames in the `rest` of earlier messages and in `more`, and returns the new rest. */
function eachFrame(rest, more, take) {
  let all = new Uint8Array(rest.length + more.length);
  all.set(rest);
  all.set(more, rest.length);
  while (all.length >= 4) {
    const end = 4 + new DataView(all.buffer, all.byteOffset).getUint32(0);
    if (all.length < end) break;
    take(all[4], all.subarray(5, end));
    all = all.subarray(end);
  }
  return all;
}

export class View {
  #terminal = new Terminal({ cols: 80, rows: 25, fontSize: 15, screenReaderMode: true, disableStdin: true });
  #vm;
  #say;
  #socket;
  #again;
  /** Position of the next byte of output. */
  #place;
  /** Input that is not known to have reached the guest. */
  #unsure = [];
  #isMoving = false;
  #isDeaf = false;

  constructor(glass, vm, say) {
    [this.#vm, this.#say] = [vm, say];
    this.#terminal.open(glass);
    this.#terminal.textarea.tabIndex = -1;
    // A terminal answers questions in the output. Those in earlier output were not for this one.
    this.#terminal.textarea.addEventListener("focus", () => (this.#terminal.options.disableStdin = false));
    this.#terminal.onData((text) => this.#typed(new TextEncoder().encode(text)));
    this.#connect();
  }

  #typed(bytes) {
    const isOpen = this.#socket.readyState === WebSocket.OPEN;
    if (!isOpen && !this.#isMoving) return;
    if (this.#unsure.length + bytes.length > UNSURE_MAX)
      return this.#say("That is more than the guest has room for, and was not typed.");
    this.#unsure = [...this.#unsure, ...bytes];
    if (isOpen) this.#socket.send(bytes);
  }

  #connect() {
    const from = this.#place === undefined ? `last=${EARLIER}` : `at=${this.#place}`;
    const socket = new WebSocket(`${socketOf(this.#vm, "console")}?${from}`);
    this.#socket = socket;
    let [rest, over] = [new Uint8Array(), null];
    socket.binaryType = "arraybuffer";
    socket.onopen = () => socket.send(Uint8Array.from(this.#unsure));
    socket.onmessage = ({ data }) => {
      rest = eachFrame(rest, new Uint8Array(data), (kind, body) => {
        if (kind === OUTPUT) {
          this.#place = new DataView(body.buffer, body.byteOffset).getBigUint64(0) + BigInt(body.length - 8);
          this.#terminal.write(body.subarray(8));
        } else if (kind === NEWS) {
          const news = JSON.parse(new TextDecoder().decode(body));
          if (news.news === "over") over = news;
          else this.#hear(news);
        }
      });
    };
    socket.onclose = () => {
      // After a move the rest is typed again. After a break nobody knows how much of it has arrived.
      const lost = over?.again ? 0 : this.#unsure.splice(0).length;
      this.#isMoving = Boolean(over?.again);
      this.#say(
        (over?.why ?? "No connection to the console; trying again.") +
          (lost ? ` Up to ${lost} typed bytes may be lost.` : ""),
      );
      this.#again = setTimeout(() => this.#connect(), this.#isMoving ? MOVED_MS : AGAIN_MS);
    };
  }

  #hear({ news, others, bytes, why }) {
    if (news === "taken") this.#unsure.splice(0, bytes);
    if (news === "taken" && this.#isDeaf) this.#say("");
    this.#isDeaf = news === "deaf";
    if (news === "deaf") this.#say(why);
    else if (news === "attached" || news === "others")
      this.#say(others ? `Others are at this console, too: ${others}.` : "");
  }

  focus() {
    this.#terminal.focus();
  }

  close() {
    clearTimeout(this.#again);
    this.#socket.onclose = this.#socket.onmessage = null;
    this.#socket.close();
    this.#terminal.dispose();
  }
}
