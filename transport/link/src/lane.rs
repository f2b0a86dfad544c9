//! The connections of the bulk class to one peer (ADR 0077).
//!
//! QUIC's priorities order only what a connection has accepted, and one task encrypts all of it. So each purpose has a
//! connection of its own, and copies are spread over several more.

use pollux_wire::links::LinkPurpose;

/// Number of connections over which the copies to one peer are spread.
pub const COPY_CONNECTIONS: u8 = 4;

/// One of the connections to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    /// Consensus, or calls and consoles.
    Requests,
    /// Guests' reads and writes of remote replicas.
    GuestIo,
    /// The control streams and epochs of lockstep pairs.
    Epochs,
    /// The control streams and device states of migrations.
    MigrationControl,
    /// Memory of running guests, and data that replicas lack. Each number has its own UDP port.
    Copy(u8),
}

impl Lane {
    pub(crate) const fn of(purpose: LinkPurpose) -> Self {
        match purpose {
            LinkPurpose::Consensus => Self::Requests,
            LinkPurpose::Storage => Self::GuestIo,
            LinkPurpose::Lockstep => Self::Epochs,
            LinkPurpose::Migration => Self::MigrationControl,
        }
    }
}
