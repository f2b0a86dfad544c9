//! A replica on another node: a session over the bulk connection.
//!
//! ```text
//!   Volume --> Remote == Open ================================> serve --> Door: may it? --> ReplicaRegistry::open
//!                     <=== Opened{report, boot} or a refusal ==
//!                     == asks, with data to write ============> LocalReplica
//!                     <============ ends, with data read ======
//! ```
//!
//! [`frames`] is the protocol, pure. The volume's task drives [`Remote`], and the stream's task drives [`serve`]; there
//! are no others. Everything is bounded: the volume keeps within limits of its own, and the replica's side stops
//! reading at [`REQUESTS_IN_FLIGHT_MAX`] or [`BYTES_IN_FLIGHT_MAX`], so that the stream's window fills. The session
//! ends with its stream, however that ends. Requests that have begun are completed, and the next session waits for
//! that.

pub(crate) mod frames;
mod outbox;
mod remote;
mod serve;

use std::time::Duration;

use pollux_mirror::Marks;
use pollux_wire::id::{Generation, Incarnation, ReplicaId, VolumeId};
use serde::{Deserialize, Serialize};

pub use self::{
    remote::{Remote, RemoteError},
    serve::{SessionEnd, serve},
};
use crate::{claim::SessionId, refusal::Refusal};

/// Maximum number of asks that one session may have in flight at the replica.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 256;
/// Maximum bytes of data in flight, from reading an ask to sending its end; the ask that reaches it is still accepted.
/// Twice the limit of a guest: an unread stream uses up the window that all streams of the connection share, so this is
/// a guard against peers that ignore their limits.
pub const BYTES_IN_FLIGHT_MAX: usize = 128 << 20;
/// Maximum time to begin a session, including the wait for requests of an older one.
pub const OPEN_MAX: Duration = Duration::from_secs(10);
/// Guests wait for these streams: they go before the pages of a move, and after interactive consoles.
const PRIORITY: i32 = 0;
/// Bytes that are read from a stream before they are decoded.
const INBOX_BYTES: usize = 1 << 20;

/// The first message of a session. The link authenticates the sender.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Open {
    volume: VolumeId,
    replica: ReplicaId,
    generation: Generation,
    incarnation: Incarnation,
    session: SessionId,
    size: u64,
}

/// The answer to it.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Answer {
    Opened {
        report: Marks,
        boot: String,
        #[serde(default)]
        written: Option<Generation>,
        /// The replica's node computes digests by BLAKE3, too.
        #[serde(default)]
        blake3: bool,
    },
    Refused(Refusal),
}
