//! The faults of a lab, one per round.

use std::time::Duration;

use pollux_lab::{LabLinkSelector, LabPort};
use pollux_state::chaos::FaultKind;

use crate::{
    lab::guest_definitions::{GUESTS, node},
    scenario::{
        site_fault::{PoolDefect, SiteFault},
        storage_fault::StorageDefect,
    },
};

/// Duration of [`Fault::UplinkBlip`]. Pulling and plugging the cable add to it.
const BLIP_DURATION: Duration = Duration::from_secs(1);

/// A fault to inject into the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A node's daemon is killed, and its guests with it; it is started again after a while.
    Kill {
        /// The number of the daemon's node, from 1.
        node: u8,
        /// Its downtime.
        duration: Duration,
    },
    /// A node's daemon is paused for a while.
    Pause {
        /// The number of the daemon's node, from 1.
        node: u8,
        /// Its guests are paused too, as on a frozen host.
        with_guests: bool,
        duration: Duration,
    },
    /// A temporary network partition.
    Cut {
        /// The link, and the direction.
        cable: LabLinkSelector,
        duration: Duration,
    },
    /// A guest's QEMU is killed.
    KillVm {
        /// The guest's number, from 0.
        guest: usize,
        /// Kill the standby on the secondary instead of the primary's QEMU.
        copy: bool,
    },
    /// A temporary fault that only the daemon itself can inject.
    Internal {
        /// The number of the daemon's node, from 1.
        node: u8,
        kind: FaultKind,
        /// A storage fault targets the log instead of the pools.
        of_log: bool,
        duration: Duration,
    },
    /// A node's daemon restarts gracefully and keeps its guests, as in an upgrade.
    Restart {
        /// The number of the daemon's node, from 1.
        node: u8,
    },
    /// A node's daemon alone is killed, and started again at once.
    Crash {
        /// The number of the daemon's node, from 1.
        node: u8,
    },
    /// A host's cable is unplugged for a while.
    Unplug {
        /// The host's number, from 1.
        node: u8,
        port: LabPort,
        duration: Duration,
    },
    /// A host's uplink loses its carrier for a moment.
    UplinkBlip {
        /// The host's number, from 1.
        node: u8,
    },
    /// A host's pools are broken for a while.
    PoolBroken {
        /// The host's number, from 1.
        node: u8,
        /// The way in which its pools are broken.
        defect: PoolDefect,
        duration: Duration,
    },
    /// The shared storage fails for a while.
    Storage {
        /// The number of the host that loses its path, or of the OSD, from 1.
        node: u8,
        defect: StorageDefect,
        duration: Duration,
    },
    /// The data of a host's pools is destroyed.
    PoolLost {
        /// The host's number, from 1.
        node: u8,
    },
    /// Both hosts of a rack are killed, and started again after a while.
    Rack {
        /// The hosts.
        nodes: [u8; 2],
        /// Their downtime.
        duration: Duration,
    },
    /// A host is killed, and never started again.
    Dead {
        /// The host's number, from 1.
        node: u8,
    },
    /// All hosts shut down, and boot again after a while.
    Ups {
        /// The host that begins.
        first: u8,
        /// The time for which all are off.
        duration: Duration,
    },
}

impl Fault {
    /// The node whose host or pools are lost permanently.
    #[must_use]
    pub fn lost_node(&self) -> Option<String> {
        if let Self::PoolLost { node: number } | Self::Dead { node: number } = self {
            Some(node(*number))
        } else {
            None
        }
    }

    /// The nearest kind that the log knows.
    #[must_use]
    pub const fn nearest_kind(&self) -> FaultKind {
        match self {
            Self::Kill { .. } => FaultKind::Kill,
            Self::Pause { .. } => FaultKind::Pause,
            Self::Cut { .. } => FaultKind::Cut,
            Self::KillVm { .. } => FaultKind::KillVm,
            Self::Internal { kind, .. } => *kind,
            Self::Restart { .. } => FaultKind::Restart,
            Self::Crash { .. } => FaultKind::Crash,
            Self::Unplug { .. } | Self::UplinkBlip { .. } => SiteFault::Link.nearest_kind(),
            Self::PoolLost { .. } | Self::PoolBroken { .. } | Self::Storage { .. } => {
                SiteFault::PoolLost.nearest_kind()
            }
            Self::Rack { .. } | Self::Dead { .. } | Self::Ups { .. } => SiteFault::Dead.nearest_kind(),
        }
    }

    /// Its kind in one word.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match *self {
            Self::Pause { with_guests: true, .. } => "freeze",
            Self::Internal { kind: FaultKind::Full, of_log: true, .. } => "log-full",
            Self::Internal { kind: FaultKind::IoError, of_log: true, .. } => "log-error",
            Self::Internal { kind: FaultKind::IoSlow, of_log: true, .. } => "log-slow",
            Self::Unplug { port: LabPort::Uplink, .. } => SiteFault::Uplink.name(),
            Self::Unplug { .. } => SiteFault::Link.name(),
            Self::UplinkBlip { .. } => SiteFault::UplinkBlip.name(),
            Self::PoolBroken { defect, .. } => SiteFault::PoolBroken(defect).name(),
            Self::Storage { defect, .. } => defect.name(),
            Self::PoolLost { .. } => SiteFault::PoolLost.name(),
            Self::Rack { .. } => SiteFault::Rack.name(),
            Self::Dead { .. } => SiteFault::Dead.name(),
            Self::Ups { .. } => SiteFault::Ups.name(),
            Self::Kill { .. }
            | Self::Pause { .. }
            | Self::Cut { .. }
            | Self::KillVm { .. }
            | Self::Internal { .. }
            | Self::Restart { .. }
            | Self::Crash { .. } => self.nearest_kind().name(),
        }
    }

    /// Its duration; zero if it is instantaneous or permanent.
    #[must_use]
    pub const fn duration(&self) -> Duration {
        match self {
            Self::Kill { duration, .. }
            | Self::Pause { duration, .. }
            | Self::Cut { duration, .. }
            | Self::Unplug { duration, .. }
            | Self::Rack { duration, .. }
            | Self::Ups { duration, .. }
            | Self::PoolBroken { duration, .. }
            | Self::Storage { duration, .. }
            | Self::Internal { duration, .. } => *duration,
            Self::UplinkBlip { .. } => BLIP_DURATION,
            Self::KillVm { .. }
            | Self::Restart { .. }
            | Self::Crash { .. }
            | Self::PoolLost { .. }
            | Self::Dead { .. } => Duration::ZERO,
        }
    }

    /// True if a host is unreachable for a while but its guests survive.
    #[must_use]
    pub const fn isolates_node(&self) -> bool {
        matches!(self, Self::Pause { .. } | Self::Cut { .. })
    }

    /// Retargets the fault, or one end of its link, to another node.
    #[must_use]
    pub const fn with_node(self, number: u8) -> Self {
        match self {
            Self::Kill { duration, .. } => Self::Kill { node: number, duration },
            Self::Pause { with_guests, duration, .. } => Self::Pause { node: number, with_guests, duration },
            Self::Cut { cable, duration } => {
                // If the new node is the far end already, the ends swap: no link leads from a node to itself.
                let cable = match cable {
                    LabLinkSelector::All(_) => LabLinkSelector::All(number),
                    LabLinkSelector::Between(one, other) if other == number => LabLinkSelector::Between(number, one),
                    LabLinkSelector::Between(_, other) => LabLinkSelector::Between(number, other),
                    LabLinkSelector::OneWay { from, to } if to == number => {
                        LabLinkSelector::OneWay { from: number, to: from }
                    }
                    LabLinkSelector::OneWay { to, .. } => LabLinkSelector::OneWay { from: number, to },
                };
                Self::Cut { cable, duration }
            }
            Self::KillVm { .. } | Self::Rack { .. } => self,
            Self::Unplug { port, duration, .. } => Self::Unplug { node: number, port, duration },
            Self::UplinkBlip { .. } => Self::UplinkBlip { node: number },
            Self::PoolBroken { defect, duration, .. } => Self::PoolBroken { node: number, defect, duration },
            Self::Storage { defect, duration, .. } => Self::Storage { node: number, defect, duration },
            Self::PoolLost { .. } => Self::PoolLost { node: number },
            Self::Dead { .. } => Self::Dead { node: number },
            Self::Ups { duration, .. } => Self::Ups { first: number, duration },
            Self::Internal { kind, of_log, duration, .. } => Self::Internal { node: number, kind, of_log, duration },
            Self::Restart { .. } => Self::Restart { node: number },
            Self::Crash { .. } => Self::Crash { node: number },
        }
    }

    /// The report form: `cut n1>n2 4s`.
    #[must_use]
    pub fn text(&self) -> String {
        let kind = self.kind();
        match self {
            Self::Kill { node: of, duration }
            | Self::Pause { node: of, duration, .. }
            | Self::PoolBroken { node: of, duration, .. }
            | Self::Storage { node: of, defect: StorageDefect::PathCut, duration }
            | Self::Ups { first: of, duration }
            | Self::Internal { node: of, duration, .. } => {
                format!("{kind} {} {}s", node(*of), duration.as_secs())
            }
            Self::Storage { duration, .. } => format!("{kind} {}s", duration.as_secs()),
            Self::Cut { cable, duration } => format!("{kind} {cable} {}s", duration.as_secs()),
            Self::KillVm { guest, copy: false } => format!("{kind} {}", GUESTS[*guest].name),
            Self::KillVm { guest, copy: true } => format!("{kind} second:{}", GUESTS[*guest].name),
            Self::Restart { node: of }
            | Self::Crash { node: of }
            | Self::UplinkBlip { node: of }
            | Self::PoolLost { node: of }
            | Self::Dead { node: of } => {
                format!("{kind} {}", node(*of))
            }
            Self::Unplug { node: of, port, duration } => {
                format!("unplug {port} of {} {}s", node(*of), duration.as_secs())
            }
            Self::Rack { nodes, duration } => format!("{kind} {} {}s", nodes.map(node).join(" "), duration.as_secs()),
        }
    }

    /// True if it targets this guest or the node that runs it.
    #[must_use]
    pub fn hits(&self, guest: usize, node: &str) -> bool {
        self.touches(node) || *self == Self::KillVm { guest, copy: false }
    }

    /// True if it targets this node's daemon or one of its links.
    #[must_use]
    pub fn touches(&self, name: &str) -> bool {
        let is_named = |number: u8| node(number) == name;
        match *self {
            Self::Kill { node, .. }
            | Self::Pause { node, .. }
            | Self::Restart { node }
            | Self::Crash { node }
            | Self::Unplug { node, .. }
            | Self::UplinkBlip { node }
            | Self::PoolBroken { node, .. }
            | Self::PoolLost { node }
            | Self::Dead { node }
            | Self::Storage { node, defect: StorageDefect::PathCut, .. }
            | Self::Internal { node, .. } => is_named(node),
            Self::Rack { nodes, .. } => nodes.into_iter().any(is_named),
            Self::Cut { cable, .. } => match cable {
                LabLinkSelector::All(node) => is_named(node),
                LabLinkSelector::Between(one, other) => is_named(one) || is_named(other),
                LabLinkSelector::OneWay { from, to } => is_named(from) || is_named(to),
            },
            Self::Ups { .. } | Self::Storage { .. } => true,
            Self::KillVm { .. } => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_text_matches_scenario_syntax() {
        let duration = Duration::from_secs(4);
        assert_eq!(Fault::Cut { cable: LabLinkSelector::OneWay { from: 1, to: 2 }, duration }.text(), "cut n1>n2 4s");
        assert_eq!(Fault::Pause { node: 3, with_guests: true, duration }.text(), "freeze n3 4s");
        assert_eq!(Fault::KillVm { guest: 0, copy: false }.text(), "kill-vm c-lockstep");
    }

    #[test]
    fn a_fault_can_be_aimed_at_another_node() {
        let duration = Duration::from_secs(4);
        let cut = |cable| Fault::Cut { cable, duration }.with_node(7).text();
        assert_eq!(Fault::Kill { node: 1, duration }.with_node(7).text(), "kill n7 4s");
        assert_eq!(cut(LabLinkSelector::Between(1, 2)), "cut n7:n2 4s");
        assert_eq!(cut(LabLinkSelector::OneWay { from: 1, to: 7 }), "cut n7>n1 4s", "a node has no link to itself");
    }

    #[test]
    fn cut_affects_both_link_ends() {
        let cut = Fault::Cut { cable: LabLinkSelector::OneWay { from: 1, to: 2 }, duration: Duration::ZERO };
        assert_eq!(["n1", "n2", "n3"].map(|node| cut.touches(node)), [true, true, false]);
    }
}
