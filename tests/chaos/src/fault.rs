//! Faults, one a round. All of them end by themselves.

use std::time::Duration;

use pollux_lab::Cable;
use pollux_state::chaos::FaultKind;

use crate::guests::{GUESTS, node};

/// Something that is done to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A node's daemon is killed, and its guests with it; it is started again after a while.
    Kill {
        /// The daemon's node.
        node: u8,
        /// For how long it stays away.
        away: Duration,
    },
    /// A node's daemon stands still for a while.
    Pause {
        /// The daemon's node.
        node: u8,
        /// Its guests stand still, too, as on a host that has stopped in its tracks.
        with_guests: bool,
        /// For how long.
        away: Duration,
    },
    /// Nodes do not hear each other for a while.
    Cut {
        /// The cable, and the direction.
        cable: Cable,
        /// For how long.
        away: Duration,
    },
    /// A guest's QEMU is killed.
    KillVm {
        /// The guest's number, from 0.
        guest: usize,
        /// It is that of the copy on the second node, and not the guest's own.
        copy: bool,
    },
    /// A node's daemon does this to itself for a while. Nobody else could.
    Itself {
        /// The daemon's node.
        node: u8,
        /// The kind.
        kind: FaultKind,
        /// A fault of disks is one of its log, and not of its pools.
        of_log: bool,
        /// For how long.
        away: Duration,
    },
    /// A node's daemon is restarted in order under its guests, as by an upgrade.
    Restart {
        /// The daemon's node.
        node: u8,
    },
}

impl Fault {
    /// The nearest kind that the log knows.
    #[must_use]
    pub const fn nearest_kind(&self) -> FaultKind {
        match self {
            Self::Kill { .. } => FaultKind::Kill,
            Self::Pause { .. } => FaultKind::Pause,
            Self::Cut { .. } => FaultKind::Cut,
            Self::KillVm { .. } => FaultKind::KillVm,
            Self::Itself { kind, .. } => *kind,
            Self::Restart { .. } => FaultKind::Restart,
        }
    }

    /// Its kind in one word.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match *self {
            Self::Pause { with_guests: true, .. } => "freeze",
            Self::Itself { kind: FaultKind::Full, of_log: true, .. } => "log-full",
            Self::Itself { kind: FaultKind::IoError, of_log: true, .. } => "log-error",
            Self::Itself { kind: FaultKind::IoSlow, of_log: true, .. } => "log-slow",
            Self::Kill { .. }
            | Self::Pause { .. }
            | Self::Cut { .. }
            | Self::KillVm { .. }
            | Self::Itself { .. }
            | Self::Restart { .. } => self.nearest_kind().name(),
        }
    }

    /// Its duration; zero: it is over at once.
    #[must_use]
    pub const fn lasts(&self) -> Duration {
        match self {
            Self::Kill { away, .. } | Self::Pause { away, .. } | Self::Cut { away, .. } | Self::Itself { away, .. } => {
                *away
            }
            Self::KillVm { .. } | Self::Restart { .. } => Duration::ZERO,
        }
    }

    /// A host is silent for a while, and its guests live.
    #[must_use]
    pub const fn is_silence(&self) -> bool {
        match self {
            Self::Pause { .. } | Self::Cut { .. } => true,
            Self::Kill { .. } | Self::KillVm { .. } | Self::Restart { .. } | Self::Itself { .. } => false,
        }
    }

    /// The same for another node; of a cable, for one of its ends.
    #[must_use]
    pub const fn at(self, number: u8) -> Self {
        match self {
            Self::Kill { away, .. } => Self::Kill { node: number, away },
            Self::Pause { with_guests, away, .. } => Self::Pause { node: number, with_guests, away },
            Self::Cut { cable, away } => {
                let cable = match cable {
                    Cable::Of(_) => Cable::Of(number),
                    Cable::Between(one, other) if other == number => Cable::Between(number, one),
                    Cable::Between(_, other) => Cable::Between(number, other),
                    Cable::Towards { from, to } if to == number => Cable::Towards { from: number, to: from },
                    Cable::Towards { to, .. } => Cable::Towards { from: number, to },
                };
                Self::Cut { cable, away }
            }
            Self::KillVm { .. } => self,
            Self::Itself { kind, of_log, away, .. } => Self::Itself { node: number, kind, of_log, away },
            Self::Restart { .. } => Self::Restart { node: number },
        }
    }

    /// As the report has it: `cut n1>n2 4s`.
    #[must_use]
    pub fn text(&self) -> String {
        let kind = self.kind();
        match self {
            Self::Kill { node: of, away }
            | Self::Pause { node: of, away, .. }
            | Self::Itself { node: of, away, .. } => {
                format!("{kind} {} {}s", node(*of), away.as_secs())
            }
            Self::Cut { cable, away } => format!("{kind} {cable} {}s", away.as_secs()),
            Self::KillVm { guest, copy: false } => format!("{kind} {}", GUESTS[*guest].name),
            Self::KillVm { guest, copy: true } => format!("{kind} second:{}", GUESTS[*guest].name),
            Self::Restart { node: of } => format!("{kind} {}", node(*of)),
        }
    }

    /// It is done to the guest with this number, or to the node that runs it.
    #[must_use]
    pub fn hits(&self, guest: usize, node: &str) -> bool {
        self.touches(node) || *self == Self::KillVm { guest, copy: false }
    }

    /// It is done to this node's daemon, or to one of its cables.
    #[must_use]
    pub fn touches(&self, name: &str) -> bool {
        let is = |number: u8| node(number) == name;
        match *self {
            Self::Kill { node, .. } | Self::Pause { node, .. } | Self::Restart { node } | Self::Itself { node, .. } => {
                is(node)
            }
            Self::Cut { cable, .. } => match cable {
                Cable::Of(of) => is(of),
                Cable::Between(one, other) => is(one) || is(other),
                Cable::Towards { from, to } => is(from) || is(to),
            },
            Self::KillVm { .. } => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_told_as_users_write_it() {
        let away = Duration::from_secs(4);
        assert_eq!(Fault::Cut { cable: Cable::Towards { from: 1, to: 2 }, away }.text(), "cut n1>n2 4s");
        assert_eq!(Fault::Pause { node: 3, with_guests: true, away }.text(), "freeze n3 4s");
        assert_eq!(Fault::KillVm { guest: 0, copy: false }.text(), "kill-vm c-lockstep");
    }

    #[test]
    fn a_fault_can_be_aimed_at_another_node() {
        let away = Duration::from_secs(4);
        let cut = |cable| Fault::Cut { cable, away }.at(7).text();
        assert_eq!(Fault::Kill { node: 1, away }.at(7).text(), "kill n7 4s");
        assert_eq!(cut(Cable::Between(1, 2)), "cut n7:n2 4s");
        assert_eq!(cut(Cable::Towards { from: 1, to: 7 }), "cut n7>n1 4s", "no cable leads from a node to itself");
    }

    #[test]
    fn a_cable_has_two_ends() {
        let cut = Fault::Cut { cable: Cable::Towards { from: 1, to: 2 }, away: Duration::ZERO };
        assert_eq!(["n1", "n2", "n3"].map(|node| cut.touches(node)), [true, true, false]);
    }
}
