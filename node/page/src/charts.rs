//! The usage of a VM or a host in the last hour.

use maud::{Markup, html};
use pollux_api::Usage;
use pollux_words::units::{bytes, span};

use crate::parts::section;

/// One figure of the usage.
pub(crate) struct Figure {
    pub(crate) title: &'static str,
    /// The value, in the unit that `text` takes.
    pub(crate) of: fn(&Usage) -> u64,
    pub(crate) text: fn(u64) -> String,
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a share in percent, and the cast saturates"
)]
pub(crate) const PROCESSORS: Figure =
    Figure { title: "Processors", of: |it| it.cpu_percent.round() as u64, text: |percent| format!("{percent} %") };
pub(crate) const MEMORY: Figure = Figure { title: "Memory", of: |it| it.memory_bytes, text: bytes };
pub(crate) const DISKS: Figure =
    Figure { title: "Disks", of: |it| it.read_bytes_per_s + it.written_bytes_per_s, text: rate };
pub(crate) const NETWORK: Figure =
    Figure { title: "Network", of: |it| it.received_bytes_per_s + it.sent_bytes_per_s, text: rate };

/// A chart's size in its own units.
const WIDTH: u64 = 600;
const HEIGHT: u64 = 100;
/// Time without figures across which no line is drawn, in milliseconds.
const GAP_MS: u64 = 20_000;
/// The top of a chart of rates is at least this, so that an idle guest looks idle.
const RATE_TOP_MIN: u64 = 64 << 10;

fn rate(per_s: u64) -> String {
    bytes(per_s) + "/s"
}

impl Figure {
    pub(crate) fn told(&self, usage: &Usage) -> String {
        (self.text)((self.of)(usage))
    }

    fn chart(&self, hour: &[Usage], (first, last): (&Usage, &Usage), top_min: u64, more: &str) -> Markup {
        let peak = hour.iter().map(self.of).max().unwrap_or(0);
        let (top, time) = (peak.max(top_min).max(1), last.at.saturating_sub(first.at).max(1));
        let point = |it: &Usage| {
            let x = it.at.saturating_sub(first.at).min(time) * WIDTH / time;
            format!("{x},{} ", HEIGHT - (self.of)(it).saturating_mul(HEIGHT) / top)
        };
        let lines = hour.chunk_by(|one, next| next.at.saturating_sub(one.at) <= GAP_MS);
        let lines = lines.map(|line| line.iter().map(point).collect::<String>());
        html! { figure {
            figcaption { (self.title) strong { (self.told(last)) } }
            svg viewBox={ "0 -2 " (WIDTH) " " (HEIGHT + 4) } preserveAspectRatio="none" aria-hidden="true" {
                @for line in lines { polyline points=(line) {} }
            }
            small { "peak " ((self.text)(peak)) (more) }
        } }
    }
}

/// Nothing until there are two figures.
pub(crate) fn usage(hour: &[Usage], memory_mib: u64) -> Markup {
    let [first, .., last] = hour else { return html! {} };
    let wait =
        last.wait_us.map(|us| format!("; a request takes {}.{} ms", us / 1_000, us / 100 % 10)).unwrap_or_default();
    let charts = html! { .charts {
        (PROCESSORS.chart(hour, (first, last), 100, ""))
        (MEMORY.chart(hour, (first, last), memory_mib.saturating_mul(1 << 20), ""))
        (DISKS.chart(hour, (first, last), RATE_TOP_MIN, &wait))
        (NETWORK.chart(hour, (first, last), RATE_TOP_MIN, ""))
    } };
    section("usage", "Usage", &html! { small { "last " (span(last.at.saturating_sub(first.at))) } }, &charts)
}
