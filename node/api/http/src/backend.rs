//! The API's interface to the daemon.

use std::time::Duration;

use axum::body::Bytes;
use futures::{future::BoxFuture, stream::BoxStream};
use pollux_api::{
    ApiError, DeleteVm, DeleteVolume, EventsQuery, EventsView, ListQuery, VmSerialConsoleLog,
    console::ConsoleStartPosition,
};
use pollux_auth::ApiKeySecret;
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
    ($($about:literal $part:ident: $section:ident { $(
        $least:ident $role:ident $method:ident $path:literal $verb:ident $(/ $after:ident)?
        ($($name:ident),*) $(: $takes:ident)? -> $answer:ty, $what:literal;
    )* })*) => {
        $(
            #[doc = $about]
            pub trait $part { $(
                #[doc = $what]
                fn $verb(&self, $($name: &str,)* $(request: $takes)?)
                    -> impl Future<Output = Result<$answer, ApiError>> + Send;
            )* }
        )*

        /// The implementation of each section of the table. One object may implement several.
        pub trait VerbSections: Send + Sync + 'static { $(
            #[doc = $about]
            fn $section(&self) -> &impl $part;
        )* }

        /// All parts of the table, with boxed futures for use as a trait object.
        pub trait Verbs: Send + Sync + 'static { $($(
            #[doc = $what]
            fn $verb<'a>(&'a self, $($name: &'a str,)* $(request: $takes)?)
                -> BoxFuture<'a, Result<$answer, ApiError>>;
        )*)* }

        impl<T: VerbSections> Verbs for T { $($(
            fn $verb<'a>(&'a self, $($name: &'a str,)* $(request: $takes)?)
                -> BoxFuture<'a, Result<$answer, ApiError>> {
                Box::pin($part::$verb(self.$section(), $($name,)* $(request as $takes)?))
            }
        )*)* }
    };
}

verbs!(parts);

/// The daemon's interface to the API server: the table's verbs and the special cases. Each returns within
/// [`pollux_api::REQUEST_MS_MAX`]; a write returns once committed, not once it takes effect. The server implements long
/// polls by repeating a read whenever [`ApiBackend::changes`] fires.
pub trait ApiBackend: Verbs + SignIn {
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

    /// Receives the disks of an import, without an overall timeout. Returns once they are written.
    fn fill_transfer<'a>(
        &'a self,
        id: &'a str,
        content: BoxStream<'static, std::io::Result<Bytes>>,
    ) -> BoxFuture<'a, Result<ImportExportJobView, ApiError>>;

    /// The revoked certificates, as far as this node knows.
    fn revocations(&self) -> pollux_auth::RevokedNodeCertificates;

    /// The metrics of this node, in the text form of Prometheus.
    fn metrics(&self) -> BoxFuture<'_, Result<String, ApiError>>;
}

/// Keys, and the browser sessions that all nodes accept. Keys and cookies are passed as their SHA-256.
pub trait SignIn {
    /// The user with this key, as far as this node knows.
    fn user_by_key(&self, key: &[u8; 32]) -> Option<UserView>;

    /// The ID of the VM with this name.
    fn vm_id(&self, name: &str) -> Option<u64>;

    /// False if the user is limited to tags, and this VM has none of them.
    fn may_see_vm(&self, user: &UserView, vm: u64) -> bool;

    /// The key for which a session stands, as far as this node knows.
    fn key_of_session(&self, cookie: &[u8; 32]) -> Option<[u8; 32]>;

    /// Fails without a quorum, and while some nodes run a version without such sessions.
    fn begin_session(&self, cookie: [u8; 32], key: [u8; 32], lifetime: Duration)
    -> BoxFuture<'_, Result<(), ApiError>>;

    /// Ends a session on all nodes.
    fn end_session(&self, cookie: [u8; 32]) -> BoxFuture<'_, Result<(), ApiError>>;

    /// True if users can sign in at an OpenID provider.
    fn has_provider(&self) -> bool;

    /// The provider's page to which the browser goes. Only the browser keeps the secret of its `attempt`.
    fn provider_address(&self, attempt: ApiKeySecret, callback: String) -> BoxFuture<'_, Result<String, ApiError>>;

    /// Begins a session for the user whom the provider has sent back with this query. Returns their name.
    fn begin_provider_session(
        &self,
        attempt: ApiKeySecret,
        callback: String,
        query: String,
        cookie: [u8; 32],
        lifetime: Duration,
    ) -> BoxFuture<'_, Result<String, ApiError>>;
}
