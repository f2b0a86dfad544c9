//! Faults of the hardware around the daemons, which only a lab can inject. The cluster must heal them by itself.

use pollux_state::chaos::FaultKind;

/// A kind of hardware failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteFault {
    /// A host loses the uplink to the guests' network.
    Uplink,
    /// That uplink loses its carrier for a moment, as when a NIC is reset. No VM may leave.
    UplinkBlip,
    /// A host loses one of its two links to the other nodes.
    Link,
    /// A host loses its pools, with their data.
    PoolLost,
    /// A host's pools are broken for a while.
    PoolBroken(PoolDefect),
    /// All hosts of a rack lose power for a while.
    Rack,
    /// A host dies and never returns.
    Dead,
    /// A UPS runs low: a host shuts down, and all others a moment later. They boot again after a while.
    Ups,
}

/// A way in which a pool is broken without being absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolDefect {
    /// Its file system shuts down and loses its unflushed writes. In the end it is mounted again.
    ShutDown,
    /// The same, but it is mounted read-only at once, and made writable in the end.
    ReadOnly,
    /// Its disk takes no writes.
    Hung,
}

impl SiteFault {
    /// All of them.
    pub const ALL: [Self; 10] = [
        Self::Uplink,
        Self::UplinkBlip,
        Self::Link,
        Self::PoolLost,
        Self::PoolBroken(PoolDefect::ShutDown),
        Self::PoolBroken(PoolDefect::ReadOnly),
        Self::PoolBroken(PoolDefect::Hung),
        Self::Rack,
        Self::Dead,
        Self::Ups,
    ];

    /// Its name in a scenario file.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Uplink => "uplink",
            Self::UplinkBlip => "uplink-blip",
            Self::Link => "link",
            Self::PoolLost => "pool-lost",
            Self::PoolBroken(PoolDefect::ShutDown) => "pool-shutdown",
            Self::PoolBroken(PoolDefect::ReadOnly) => "pool-read-only",
            Self::PoolBroken(PoolDefect::Hung) => "pool-hung",
            Self::Rack => "rack",
            Self::Dead => "dead",
            Self::Ups => "ups",
        }
    }

    /// The daemon's fault that may have the same effect on a guest.
    #[must_use]
    pub const fn nearest_kind(self) -> FaultKind {
        match self {
            Self::Uplink | Self::UplinkBlip | Self::Link | Self::PoolLost | Self::PoolBroken(_) => FaultKind::Lose,
            Self::Rack | Self::Dead | Self::Ups => FaultKind::Kill,
        }
    }

    /// True if a scenario chooses how long it lasts. The others take a moment, or last until the hardware is replaced.
    #[must_use]
    pub const fn has_duration(self) -> bool {
        !matches!(self, Self::UplinkBlip | Self::PoolLost | Self::Dead)
    }
}
