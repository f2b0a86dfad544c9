//! The usage of a VM or host over time, and what a guest waited for.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{ApiError, EventView, ResourceUsageSample};

/// A time that ends now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryRange {
    Hour,
    Day,
    Week,
    /// 31 days.
    Month,
}

impl HistoryRange {
    /// All of them, the shortest first.
    pub const ALL: [Self; 4] = [Self::Hour, Self::Day, Self::Week, Self::Month];

    /// Its name in a path.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hour => "hour",
            Self::Day => "day",
            Self::Week => "week",
            Self::Month => "month",
        }
    }

    /// Its length in milliseconds.
    #[must_use]
    pub const fn length_ms(self) -> u64 {
        let hours = match self {
            Self::Hour => 1,
            Self::Day => 24,
            Self::Week => 7 * 24,
            Self::Month => 31 * 24,
        };
        hours * 3_600_000
    }
}

impl FromStr for HistoryRange {
    type Err = ApiError;

    fn from_str(name: &str) -> Result<Self, ApiError> {
        let found = Self::ALL.into_iter().find(|range| range.name() == name);
        found.ok_or_else(|| {
            ApiError::invalid(format!("there is no range {name:.40}")).hint("use hour, day, week or month")
        })
    }
}

/// The usage of a VM or host in the last hour, day, week or month.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct UsageHistoryView {
    /// Start of the range, in milliseconds since 1970.
    pub from: u64,
    /// Its end, which is now.
    pub to: u64,
    /// The longest time that a sample covers, in milliseconds. A longer gap means that nothing was measured.
    pub step_ms: u64,
    /// Oldest first.
    pub samples: Vec<ResourceUsageSample>,
    /// The last 200 events in the range, oldest first.
    pub events: Vec<EventView>,
    /// The longest wait of a VM in any of the samples; `null` for a host, and if no wait reached 5 %.
    pub worst: Option<Bottleneck>,
}

/// The resource that a guest waited for most.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Bottleneck {
    /// End of the time that it describes, in milliseconds since 1970.
    pub at: u64,
    pub cause: WaitCause,
    /// Share of that time for which the guest waited for it.
    pub percent: u8,
    /// What it added to a disk request on average, in microseconds; `null` for a CPU.
    pub request_us: Option<u64>,
    /// The same in words, which may change.
    pub text: String,
}

/// A resource that a guest can wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum WaitCause {
    /// A core of its host.
    Cpu,
    /// The replica on its own host.
    LocalDisk,
    /// A replica on another host.
    Replica,
    /// The link to that host.
    Link,
    /// Its own limit on disk requests or bandwidth.
    Limit,
    /// A value of a newer daemon.
    #[serde(other)]
    Unknown,
}

impl Bottleneck {
    /// With its text.
    #[must_use]
    pub fn new(at: u64, cause: WaitCause, percent: u8, request_us: Option<u64>) -> Self {
        let resource = match cause {
            WaitCause::Cpu => "a core of its host",
            WaitCause::LocalDisk => "its host's own disk",
            WaitCause::Replica => "a replica on another host",
            WaitCause::Link => "the link to a replica",
            WaitCause::Limit => "its own disk limit",
            WaitCause::Unknown => "something else",
        };
        let per_request = request_us.map(|us| format!(", {}.{:02} ms per request", us / 1_000, us % 1_000 / 10));
        let text = format!("waited {percent} % of the time for {resource}{}", per_request.unwrap_or_default());
        Self { at, cause, percent, request_us, text }
    }
}
