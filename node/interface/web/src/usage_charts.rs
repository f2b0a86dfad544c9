//! The usage of VMs and hosts: its present figures, and the frame of its charts.

use maud::{Markup, html};
use pollux_api::{HistoryRange, ResourceUsageSample};
use pollux_display::units::bytes;

use crate::widgets::section;

/// One figure.
pub(crate) struct UsageMetric {
    pub(crate) title: &'static str,
    /// The value, in the unit that `format` takes.
    pub(crate) value: fn(&ResourceUsageSample) -> u64,
    pub(crate) format: fn(u64) -> String,
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a saturating cast of a percentage")]
pub(crate) const CPU: UsageMetric = UsageMetric {
    title: "CPU",
    value: |sample| sample.cpu_percent.round() as u64,
    format: |percent| format!("{percent} %"),
};
pub(crate) const MEMORY: UsageMetric =
    UsageMetric { title: "Memory", value: |sample| sample.memory_bytes, format: bytes };
pub(crate) const DISKS: UsageMetric =
    UsageMetric { title: "Disks", value: |sample| sample.read_bytes_per_s + sample.written_bytes_per_s, format: rate };
pub(crate) const NETWORK: UsageMetric = UsageMetric {
    title: "Network",
    value: |sample| sample.received_bytes_per_s + sample.sent_bytes_per_s,
    format: rate,
};

fn rate(per_s: u64) -> String {
    bytes(per_s) + "/s"
}

impl UsageMetric {
    pub(crate) fn display(&self, usage: &ResourceUsageSample) -> String {
        (self.format)((self.value)(usage))
    }
}

/// The charts of the history at `path` in the API, which `assets/charts.js` draws.
pub(crate) fn charts(path: &str) -> Markup {
    let label = |range| match range {
        HistoryRange::Hour => "Hour",
        HistoryRange::Day => "Day",
        HistoryRange::Week => "Week",
        HistoryRange::Month => "Month",
    };
    let ranges = html! {
        #ranges.tabs data-keep role="group" aria-label="Time range" {
            @for range in HistoryRange::ALL { button type="button" data-range=(range.name()) { (label(range)) } }
        }
    };
    let charts = html! {
        div id={ "charts" (path) } data-keep data-history=(path) { p.finding {} .charts {} p.marks role="status" {} }
    };
    section("usage", "Usage", &ranges, &charts)
}
