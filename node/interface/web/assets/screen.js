// A guest's screen, by noVNC. The daemon keeps this connection across migrations and failovers; it only ends with that daemon.

import RFB from "./lib/@novnc/novnc/core/rfb.js";
import Inflator from "./lib/@novnc/novnc/core/inflator.js";
import { Failure, socketUrl } from "./api.js";

const RETRY_MS = 2_000;
const [SHIFT, ENTER] = [0xffe1, 0xff0d];
/** The keys that are down when the user takes the keyboard back. */
const RELEASED = { ControlLeft: 0xffe3, ControlRight: 0xffe4, AltLeft: 0xffe9, AltRight: 0xffea };
/** The characters that need Shift on a US keyboard. */
const SHIFTED = /[A-Z~!@#$%^&*()_+{}|:"<>?]/;

// After a migration the daemon has the viewer reset its zlib streams. noVNC's inflater loses its window at that, and fails at the next frame.
Inflator.prototype.reset = function () {
  Object.assign(this, new Inflator());
};

export class View {
  isConnected = false;
  #rfb;
  #retryTimer;
  #isClosed = false;

  constructor(viewport, vm, setStatus, connected) {
    const connect = () => {
      this.#rfb = new RFB(viewport, socketUrl(vm, "screen"));
      Object.assign(this.#rfb, { scaleViewport: true, background: "#000", showDotCursor: true });
      this.#rfb.addEventListener("connect", () => {
        this.isConnected = true;
        setStatus("");
        connected();
      });
      this.#rfb.addEventListener("disconnect", () => {
        [this.isConnected, this.#rfb] = [false, null];
        if (this.#isClosed) return;
        setStatus("No connection to the screen; trying again.");
        this.#retryTimer = setTimeout(connect, RETRY_MS);
      });
    };
    connect();
  }

  focus() {
    this.#rfb?.focus();
  }

  /** The guest has seen Ctrl and Alt go down, and would not see them come up. */
  release() {
    for (const [code, key] of Object.entries(RELEASED)) this.#rfb?.sendKey(key, code, false);
  }

  ctrlAltDel() {
    this.#rfb.sendCtrlAltDel();
  }

  type(text) {
    const [unsupported] = text.match(/[^ -~\n]/u) ?? [];
    if (unsupported) throw new Failure(`A US keyboard has no key for ${unsupported}, and nothing was typed`);
    for (const letter of text) {
      const isShifted = SHIFTED.test(letter);
      if (isShifted) this.#rfb.sendKey(SHIFT, null, true);
      this.#rfb.sendKey(letter === "\n" ? ENTER : letter.charCodeAt(0), null);
      if (isShifted) this.#rfb.sendKey(SHIFT, null, false);
    }
  }

  close() {
    this.#isClosed = true;
    clearTimeout(this.#retryTimer);
    this.#rfb?.disconnect();
  }
}
