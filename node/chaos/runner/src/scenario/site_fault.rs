//! Faults of the hardware around the daemons, which only a lab can inject. The cluster must heal them by itself.

use pollux_state::chaos::FaultKind;

/// A kind of hardware failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteFault {
    /// A host loses the uplink to the guests' network.
    Uplink,
    /// A host loses one of its two links to the other nodes.
    Link,
    /// A host loses its pools, with their data.
    PoolLost,
    /// All hosts of a rack lose power for a while.
    Rack,
    /// A host dies and never returns.
    Dead,
}

impl SiteFault {
    /// All of them.
    pub const ALL: [Self; 5] = [Self::Uplink, Self::Link, Self::PoolLost, Self::Rack, Self::Dead];

    /// Its name in a scenario file.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Uplink => "uplink",
            Self::Link => "link",
            Self::PoolLost => "pool-lost",
            Self::Rack => "rack",
            Self::Dead => "dead",
        }
    }

    /// The daemon's fault that may have the same effect on a guest.
    #[must_use]
    pub const fn nearest_kind(self) -> FaultKind {
        match self {
            Self::Uplink | Self::Link | Self::PoolLost => FaultKind::Lose,
            Self::Rack | Self::Dead => FaultKind::Kill,
        }
    }

    /// True if it does not end: the hardware must be replaced.
    #[must_use]
    pub const fn is_permanent(self) -> bool {
        matches!(self, Self::PoolLost | Self::Dead)
    }
}
