//! Sessions with remote replicas, over the connection for guests' I/O.
//!
//! ```text
//!   Volume --> RemoteReplica == open ================================> serve --> authorize --> ReplicaRegistry::open
//!                            <=== Opened{report, boot} or a refusal ==
//!                            == requests, with data to write ========> LocalReplica
//!                            <========= replies, with data read ======
//! ```
//!
//! [`frames`] is the pure protocol. The volume's task drives [`RemoteReplica`], and the stream's task drives
//! [`serve()`]; there are no others. Everything is bounded: the volume has its own limits, and the replica's side stops
//! reading at [`REQUESTS_IN_FLIGHT_MAX`] or [`BYTES_IN_FLIGHT_MAX`], so that the stream's window fills. The session
//! ends with its stream, however that ends. Started requests are completed, and the next session waits for them.
//!
//! Copies between replicas take further streams of the same session ([`copy_streams`]). Each reply returns on the stream
//! of its request.

mod copy_streams;
mod frame_stream;
pub(crate) mod frames;
mod remote_replica_client;
mod serve;
pub(crate) mod service_time;

use std::time::Duration;

use pollux_mirror::{ChangedBlocks, ReplicaDirtyBitmaps};
use pollux_wire::id::{Generation, Incarnation, ReplicaId, VolumeId};
use serde::{Deserialize, Serialize};

pub use self::{
    remote_replica_client::{RemoteReplica, RemoteReplicaOpenError},
    serve::{ReplicaSessionEndReason, accept_copy_stream, serve},
};
use crate::{session_claim::ReplicaSessionId, session_refusal::SessionRefusal};

/// Maximum number of requests that one session may have in flight at the replica.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 256;
/// Maximum bytes of data in flight, from reading a request to sending its reply; the request that reaches it is still
/// accepted. Twice a guest's limit: an unread stream uses up the window that all streams of the connection share, so
/// this only guards against peers that ignore their limits.
pub const BYTES_IN_FLIGHT_MAX: usize = 128 << 20;
/// Maximum time to begin a session, including the wait for requests of an older one.
pub const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Equal to that of the pages with which copies share their connections.
const PRIORITY: i32 = 0;

/// The first message of a session. The link authenticates the sender.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct ReplicaOpenRequest {
    volume: VolumeId,
    replica: ReplicaId,
    generation: Generation,
    incarnation: Incarnation,
    session: ReplicaSessionId,
    size: u64,
    /// Replies should say how long the replica took. Older versions reject such replies.
    #[serde(default)]
    wants_service_times: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gateway: Option<Generation>,
}

/// The response to it.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum ReplicaOpenResponse {
    Opened {
        report: ReplicaDirtyBitmaps,
        boot: String,
        #[serde(default)]
        written: Option<Generation>,
        /// The replica's node computes digests by BLAKE3, too.
        #[serde(default)]
        blake3: bool,
        #[serde(default)]
        changes: ChangedBlocks,
        /// The session accepts further streams for copies.
        #[serde(default)]
        copy_streams: bool,
    },
    Refused(SessionRefusal),
}
