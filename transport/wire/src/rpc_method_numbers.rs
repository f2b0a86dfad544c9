//! The numbers of calls and sessions. A number is never reused; a method that changes its meaning gets a new one. The
//! service decides which roles may use each of them.

use crate::limits::EncodedSizeLimit;

/// Consensus: append entries, or a heartbeat without any.
pub const APPEND: u16 = 1;
/// Consensus: a request for a vote.
pub const VOTE: u16 = 2;
/// Consensus: a chunk of a snapshot.
pub const SNAPSHOT: u16 = 3;
/// Consensus: a proposal forwarded to the leader.
pub const PROPOSE: u16 = 4;
/// Consensus: the index that a linearizable read has to wait for.
pub const READ_INDEX: u16 = 5;
/// Consensus: a node's heartbeat to the leader.
pub const HEARTBEAT: u16 = 6;
/// Consensus: the leader's view of which nodes are alive.
pub const LIVENESS: u16 = 7;
/// Consensus: a node's own view of the consensus.
pub const STATUS: u16 = 8;
/// Consensus: a pre-vote, requested before an election begins.
pub const PRE_VOTE: u16 = 9;
/// Consensus: the leader notifies a node that it has lost entries that it acknowledged.
pub const LOG_LOST: u16 = 10;
/// Consensus: a request for a lease for some guests.
pub const LEASE: u16 = 11;
/// Consensus: committed entries, for a node that cannot write its log.
pub const COMMITTED: u16 = 12;
/// Consensus: whether a poisonous entry may be dropped.
pub const DROP_ENTRY: u16 = 13;

/// The numbers of consensus calls.
pub const CONSENSUS: core::ops::RangeInclusive<u16> = 1..=31;
/// The numbers of calls and sessions between the two ends of one VM's replication.
pub const VM: core::ops::RangeInclusive<u16> = 32..=63;
/// The numbers of calls between daemons.
pub const DAEMON: core::ops::RangeInclusive<u16> = 64..=95;

/// VM session: the control stream of one replication.
pub const VM_CONTROL: u16 = 32;
/// VM session: one stream of page frames.
pub const VM_PAGES: u16 = 33;
/// VM session: a stream of page frames that are decompressed, counted and dropped, to measure link and target.
pub const VM_PROBE: u16 = 35;

/// Daemon: a request to the local API that another node has to answer.
pub const FORWARD: u16 = 64;
/// Daemon session: a guest's console, for a user at another node.
pub const CONSOLE: u16 = 66;
/// Daemon session: a replica of a volume, for the volume's writer.
pub const REPLICA: u16 = 67;
/// Daemon session: a guest's screen, for a user at another node.
pub const SCREEN: u16 = 68;
/// Daemon: like [`FORWARD`], with the name of the remote user.
pub const FORWARD_FOR: u16 = 69;
/// Daemon session: a further stream of a [`REPLICA`] session, for copies.
pub const REPLICA_COPY: u16 = 70;
/// Daemon session: each byte is returned, to measure the round trip.
pub const LINK_ECHO: u16 = 71;
/// Daemon session: all data is dropped, to measure the throughput.
pub const LINK_DISCARD: u16 = 72;
/// Daemon session: while it lasts, no other check measures the node.
pub const CHECK_RESERVATION: u16 = 73;

/// The size limit of a method's requests and responses.
#[must_use]
pub const fn limit(method: u16) -> EncodedSizeLimit {
    match method {
        1..=31 => EncodedSizeLimit::Consensus,
        _ => EncodedSizeLimit::Control,
    }
}
