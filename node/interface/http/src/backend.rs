//! The API's interface to the daemon.

use axum::body::Bytes;
use futures::{future::BoxFuture, stream::BoxStream};
use pollux_api::{
    ApiError, DeleteVm, DeleteVolume, EventsQuery, EventsView, ListQuery, VmSerialConsoleLog,
    console::ConsoleStartPosition,
};
use tokio::sync::watch;

use super::{
    console::Duplex,
    endpoint_table::{types::*, verbs},
};

/// Generates a trait for each section of the verb table, with a method per verb.
///
/// They avoid `async_trait`: its lifetime bounds make the compiler prove again in each method that the whole daemon is
/// `Sync` (ADR 0044).
macro_rules! parts {
    ($($about:literal $part:ident { $(
        $least:ident $role:ident $method:ident $path:literal $verb:ident $(/ $after:ident)? ($($name:ident),*) $(: $takes:ident)? -> $answer:ty, $what:literal;
    )* })*) => {
        $(
            #[doc = $about]
            pub trait $part { $(
                #[doc = $what]
                fn $verb(&self, $($name: &str,)* $(request: $takes)?) -> impl Future<Output = Result<$answer, ApiError>> + Send;
            )* }
        )*

        /// All parts of the table, with boxed futures for use as a trait object.
        pub trait Verbs: Send + Sync + 'static { $($(
            #[doc = $what]
            fn $verb<'a>(&'a self, $($name: &'a str,)* $(request: $takes)?) -> BoxFuture<'a, Result<$answer, ApiError>>;
        )*)* }

        impl<T: $($part +)* Send + Sync + 'static> Verbs for T { $($(
            fn $verb<'a>(&'a self, $($name: &'a str,)* $(request: $takes)?) -> BoxFuture<'a, Result<$answer, ApiError>> {
                Box::pin($part::$verb(self, $($name,)* $(request as $takes)?))
            }
        )*)* }
    };
}

verbs!(parts);

/// The daemon's interface to the API server: the table's verbs and the special cases. Each returns within
/// [`pollux_api::REQUEST_MS_MAX`]; a write returns once committed, not once it takes effect. The server implements long
/// polls by repeating a read whenever [`ApiBackend::changes`] fires.
pub trait ApiBackend: Verbs {
    /// Fires whenever a view may have changed on this node: the applied state, a VM's runtime, progress. Changes on
    /// other nodes are polled every [`super::REREAD_MS`] milliseconds.
    fn changes(&self) -> watch::Receiver<u64>;

    /// Ensures that later reads of nodes, VMs and operations are no older than this call.
    fn ensure_current(&self) -> BoxFuture<'_, Result<(), ApiError>>;

    /// Milliseconds since the last contact with a leader, which bounds the age of this node's state. `None`: no contact
    /// since the daemon started.
    fn age_ms(&self) -> Option<u64>;

    /// The retained events that match. A cursor beyond the latest event belongs to another cluster, and is rejected
    /// once that is certain.
    fn events<'a>(&'a self, query: &'a EventsQuery) -> BoxFuture<'a, Result<EventsView, ApiError>>;

    /// A page of the VMs that match.
    fn vms<'a>(&'a self, query: &'a ListQuery) -> BoxFuture<'a, Result<Vec<VmView>, ApiError>>;

    /// A page of the volumes that match, without snapshots.
    fn volumes<'a>(&'a self, query: &'a ListQuery) -> BoxFuture<'a, Result<Vec<VolumeView>, ApiError>>;

    /// Deletes a stopped VM, and its volumes if the request names them. Returns its last view.
    fn delete_vm<'a>(&'a self, name: &'a str, request: DeleteVm) -> BoxFuture<'a, Result<VmView, ApiError>>;

    /// Deletes an unused volume. Returns its last view.
    fn delete_volume<'a>(&'a self, name: &'a str, request: DeleteVolume)
    -> BoxFuture<'a, Result<VolumeView, ApiError>>;

    /// The VM's serial console output, starting at `from` or the oldest retained byte (the last 64 KiB). A `from`
    /// beyond the end means that the log restarted, and returns all of it.
    fn vm_log<'a>(&'a self, name: &'a str, from: u64) -> BoxFuture<'a, Result<VmSerialConsoleLog, ApiError>>;

    /// Attaches to the VM's serial console ([`super::console`]) until either side closes.
    fn console<'a>(
        &'a self,
        name: &'a str,
        start: ConsoleStartPosition,
    ) -> BoxFuture<'a, Result<Box<dyn Duplex>, ApiError>>;

    /// Attaches to the VM's screen over RFB until the client closes, whether or not the VM runs.
    fn screen<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Box<dyn Duplex>, ApiError>>;

    /// Serves a disk of a backup over NBD, read-only, until the client closes.
    fn backup_disk<'a>(
        &'a self,
        repository: &'a str,
        id: &'a str,
        disk: &'a str,
    ) -> BoxFuture<'a, Result<Box<dyn Duplex>, ApiError>>;

    /// Receives the content of an upload, without an overall timeout.
    fn fill_upload<'a>(
        &'a self,
        id: &'a str,
        content: BoxStream<'static, std::io::Result<Bytes>>,
    ) -> BoxFuture<'a, Result<UploadedFileView, ApiError>>;

    /// The user whose key has this hash, as far as this node knows.
    fn user_by_key(&self, key: &[u8; 32]) -> Option<UserView>;

    /// The revoked certificates, as far as this node knows.
    fn revocations(&self) -> pollux_auth::RevokedNodeCertificates;

    /// The metrics of this node, in the text form of Prometheus.
    fn metrics(&self) -> BoxFuture<'_, Result<String, ApiError>>;
}
