// The charts of a VM's or host's usage. They share their time axis, their cursor and their marks for events.

import uPlot from "./lib/uplot/dist/uPlot.esm.js";
import { call, pause } from "./api.js";
import { element } from "./notice.js";

const HEIGHT = 150;
const DAY_MS = 86_400_000;
/** The distance from which the cursor shows an event, in pixels. */
const NEAR_EVENT = 6;
const EVENTS_SHOWN = 3;
const COLORS = ["--accent", "--chart-second", "--chart-third", "--faint"];
const HINT =
  "Point at a chart for its values, and at a dashed line for its event. Nothing ran in a shaded time. Drag to zoom in, and double-click to zoom out.";

const digits = (value) => value.toLocaleString([], { maximumSignificantDigits: 3 });

function bytes(value) {
  const power = Math.min(4, Math.max(0, Math.floor(Math.log2(value) / 10)));
  return `${digits(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** Each unit has the least height of its axis, so that an idle guest looks idle. */
const PERCENT = { format: (value) => `${digits(value)} %`, top: 100 };
const BYTES = { format: bytes, top: 1, isBinary: true };
const RATE = { format: (value) => `${bytes(value)}/s`, top: 65_536, isBinary: true };
const LATENCY = { format: (value) => `${digits(value)} ms`, top: 1 };
const REQUESTS = { format: (value) => `${digits(value)}/s`, top: 10 };
const POWERS_OF_TWO = Array.from({ length: 50 }, (_, power) => 2 ** power);

const latency = (part) => (sample) => (sample.wait_us === null ? null : Math.max(0, part(sample)) / 1000);
const CHARTS = [
  ["CPU", PERCENT, { Busy: (it) => it.cpu_percent, "Waiting for a core": (it) => it.cpu_wait_percent }],
  [
    "Disk latency",
    LATENCY,
    {
      "Local disk": latency((it) => it.wait_us - it.replica_wait_us - it.link_wait_us - it.limit_wait_us),
      Replica: latency((it) => it.replica_wait_us),
      Link: latency((it) => it.link_wait_us),
      "Its limit": latency((it) => it.limit_wait_us),
    },
  ],
  ["Disk throughput", RATE, { Read: (it) => it.read_bytes_per_s, Written: (it) => it.written_bytes_per_s }],
  ["Memory", BYTES, { Used: (it) => it.memory_bytes }],
  ["Disk requests", REQUESTS, { Requests: (it) => it.requests_per_s }],
  ["Network", RATE, { Received: (it) => it.received_bytes_per_s, Sent: (it) => it.sent_bytes_per_s }],
];

const color = (name) => () => getComputedStyle(document.documentElement).getPropertyValue(name);
const localTime = (ms) => new Date(ms).toLocaleString([], { dateStyle: "medium", timeStyle: "medium" });

/** The samples, with one of only a time wherever nothing was measured, which breaks the lines. */
function withGaps({ samples, step_ms, to }) {
  const gapAfter = (sample) => ({ at: sample.at + step_ms, isGap: true });
  // A gap at the end keeps old values, such as a dead host's, out of the legend.
  const nextTime = (index) => samples[index + 1]?.at ?? to - step_ms;
  return samples.flatMap((sample, index) =>
    nextTime(index) - sample.at > 2 * step_ms ? [sample, gapAfter(sample)] : [sample],
  );
}

/** Without the cursor, a legend has the latest values. The plot clears it while it redraws, so this comes after that. */
function showLatest(plot) {
  const count = plot.data[0].length;
  if (count > 0) setTimeout(() => plot.setLegend({ idx: count - 1 }));
}

/** Times of day, or dates for ticks that are days apart, as the user's locale writes them. */
function timeLabels(_, ticks, __, ___, stepMs) {
  const format = stepMs >= DAY_MS ? { month: "short", day: "numeric" } : { hour: "numeric", minute: "2-digit" };
  return ticks.map((at) => new Date(at).toLocaleString([], stepMs < 60_000 ? { timeStyle: "medium" } : format));
}

export class Charts {
  history = { from: 0, to: 1, samples: [], events: [] };
  isZoomed = false;

  constructor(container) {
    const styles = element("link");
    Object.assign(styles, { rel: "stylesheet", href: new URL("lib/uplot/dist/uPlot.min.css", import.meta.url) });
    document.head.append(styles);

    this.container = container;
    [this.finding, this.marks] = [".finding", ".marks"].map((part) => container.querySelector(part));
    this.marks.textContent = HINT;
    this.plots = CHARTS.map((chart) => this.createPlot(...chart));
  }

  createPlot(title, unit, lines) {
    const figure = element("figure", element("figcaption", title));
    this.container.querySelector(".charts").append(figure);
    const axis = { stroke: color("--faint"), grid: { stroke: color("--line"), width: 1 }, ticks: { show: false } };
    const series = Object.keys(lines).map((label, index) => ({
      label,
      stroke: color(COLORS[index]),
      width: 1.5,
      value: (_, value) => (typeof value === "number" ? unit.format(value) : "–"),
    }));
    const options = {
      width: figure.clientWidth,
      height: HEIGHT,
      ms: 1,
      cursor: { sync: { key: "usage" } },
      scales: { y: { range: (_, __, max) => [0, Math.max(max * 1.05, unit.top)] } },
      axes: [
        { ...axis, size: 26, space: 80, values: timeLabels },
        {
          ...axis,
          size: 72,
          incrs: unit.isBinary ? POWERS_OF_TWO : undefined,
          values: (_, ticks) => ticks.map(unit.format),
        },
      ],
      series: [{}, ...series],
      hooks: {
        draw: [(plot) => this.drawGaps(plot), (plot) => this.drawEvents(plot)],
        setCursor: [(plot) => this.describeCursor(plot)],
        setSelect: [() => (this.isZoomed = true)],
      },
    };
    if (!unit.isBinary) delete options.axes[1].incrs;
    const plot = new uPlot(options, [[], ...series.map(() => [])], figure);
    plot.over.addEventListener("dblclick", () => this.draw());
    new ResizeObserver(() => plot.setSize({ width: figure.clientWidth, height: HEIGHT })).observe(figure);
    return plot;
  }

  /** Shades the times in which the guest or host did not run, so that they do not look idle. */
  drawGaps(plot) {
    const { ctx, bbox } = plot;
    const position = (at) => Math.min(Math.max(plot.valToPos(at, "x", true), bbox.left), bbox.left + bbox.width);
    const points = withGaps(this.history);
    ctx.save();
    Object.assign(ctx, { fillStyle: color("--edge")(), globalAlpha: 0.25 });
    for (const [index, { at, isGap }] of points.entries()) {
      const end = points[index + 1]?.at ?? this.history.to;
      if (isGap) ctx.fillRect(position(at), bbox.top, position(end) - position(at), bbox.height);
    }
    ctx.restore();
  }

  drawEvents(plot) {
    const { ctx, bbox } = plot;
    ctx.save();
    Object.assign(ctx, { strokeStyle: color("--edge")(), lineWidth: devicePixelRatio });
    ctx.setLineDash([3 * devicePixelRatio, 3 * devicePixelRatio]);
    ctx.beginPath();
    for (const { at } of this.history.events) {
      const x = plot.valToPos(at, "x", true);
      if (x < bbox.left || x > bbox.left + bbox.width) continue;
      ctx.moveTo(x, bbox.top);
      ctx.lineTo(x, bbox.top + bbox.height);
    }
    ctx.stroke();
    ctx.restore();
  }

  describeCursor(plot) {
    const { left, idx } = plot.cursor;
    if (!(left >= 0)) {
      showLatest(plot);
      return this.marks.replaceChildren(HINT);
    }
    const near = this.history.events.filter(({ at }) => Math.abs(plot.valToPos(at, "x") - left) <= NEAR_EVENT);
    const lines = near.slice(0, EVENTS_SHOWN).map(({ at, text }) => `${localTime(at)}: ${text}`);
    if (near.length > EVENTS_SHOWN) lines.push(`And ${near.length - EVENTS_SHOWN} more: zoom in to see them.`);
    if (lines.length === 0 && typeof idx === "number") lines.push(`Values at ${localTime(plot.data[0][idx])}`);
    this.marks.replaceChildren(lines.join("\n"));
  }

  draw() {
    this.isZoomed = false;
    const { from, to, worst, samples } = this.history;
    const points = withGaps(this.history);
    for (const [index, plot] of this.plots.entries()) {
      const lines = Object.values(CHARTS[index][2]).map((value) => points.map((it) => (it.isGap ? null : value(it))));
      plot.setData([points.map(({ at }) => at), ...lines], false);
      plot.setScale("x", { min: from, max: to });
      if (!(plot.cursor.left >= 0)) showLatest(plot);
    }
    if (worst) this.finding.textContent = `Longest wait, at ${localTime(worst.at)}: the guest ${worst.text}.`;
    else this.finding.textContent = samples.length > 0 ? "" : "Nothing was measured in this time.";
  }

  /** Shows a range, and keeps it current until another is shown or the charts have left the page. */
  async show(range) {
    const turn = Symbol(range);
    this.turn = turn;
    this.isZoomed = false;
    while (this.turn === turn && this.container.isConnected) {
      const isWanted = !document.hidden && !this.isZoomed;
      // The page's own banner reports a host that does not respond.
      const history = isWanted && (await call(`GET ${this.container.dataset.history}/${range}`).catch(() => null));
      if (history && this.turn === turn && !this.isZoomed) {
        this.history = history;
        this.draw();
      }
      await pause(history && range !== "hour" ? 60_000 : 5_000);
    }
  }
}
