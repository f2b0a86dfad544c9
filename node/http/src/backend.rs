//! The API's interface to the daemon.

use axum::body::Bytes;
use futures::{future::BoxFuture, stream::BoxStream};
use pollux_api::{ApiError, DeleteVm, DeleteVolume, EventsView, VmLog, console::Start};
use tokio::sync::watch;

use super::{
    console::Duplex,
    verbs::{types::*, verbs},
};

/// Makes a trait of each part of the table, with a method for each verb.
///
/// They avoid `async_trait`: its lifetime bounds make the compiler prove again in each method that the whole daemon is `Sync` (ADR 0044).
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

/// The daemon, as the API server sees it: the table's verbs, and those that are not like others. Each returns within
/// [`pollux_api::REQUEST_MS_MAX`]: a change returns when it is committed, not when its effect is there. Waiting is the server's
/// business: it calls a read again whenever [`Backend::changes`] moves.
pub trait Backend: Verbs {
    /// Moves whenever something that a view shows may have changed on this node: the applied state, a VM's runtime, progress.
    /// Changes on other nodes are found by looking again, every [`super::REREAD_MS`] milliseconds of a wait.
    fn changes(&self) -> watch::Receiver<u64>;

    /// Makes sure that what reads of nodes, VMs and operations show from here on is not older than this call.
    fn current(&self) -> BoxFuture<'_, Result<(), ApiError>>;

    /// The greatest possible age of this node's knowledge, in milliseconds: since it was last in touch with whoever leads. `None`: not since
    /// its daemon was started.
    fn age_ms(&self) -> Option<u64>;

    /// Events with a number above `after`, or all that are kept. A number that no event has had yet is of another cluster, and
    /// refused as soon as that is certain.
    fn events(&self, after: Option<u64>) -> BoxFuture<'_, Result<EventsView, ApiError>>;

    /// Forget a stopped VM, with its volumes if the request names them. Answers with what it was.
    fn delete_vm<'a>(&'a self, name: &'a str, request: DeleteVm) -> BoxFuture<'a, Result<VmView, ApiError>>;

    /// Forget a volume that nobody uses. Answers with what it was.
    fn delete_volume<'a>(&'a self, name: &'a str, request: DeleteVolume)
    -> BoxFuture<'a, Result<VolumeView, ApiError>>;

    /// The output of the VM on its serial console, from position `from` on or from the oldest byte kept (the last 64 KiB). A
    /// `from` beyond the end means that the log began anew: all of it.
    fn vm_log<'a>(&'a self, name: &'a str, from: u64) -> BoxFuture<'a, Result<VmLog, ApiError>>;

    /// Attaches to the VM's serial console, which then speaks as [`super::console`] says, for as long as both sides like.
    fn console<'a>(&'a self, name: &'a str, start: Start) -> BoxFuture<'a, Result<Box<dyn Duplex>, ApiError>>;

    /// Attaches to the VM's screen, which then speaks RFB for as long as the client likes, whether or not the VM runs.
    fn screen<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Box<dyn Duplex>, ApiError>>;

    /// Takes the content of an upload, however long that takes.
    fn fill_upload<'a>(
        &'a self,
        id: &'a str,
        content: BoxStream<'static, std::io::Result<Bytes>>,
    ) -> BoxFuture<'a, Result<UploadView, ApiError>>;

    /// The user whose key has this hash, as far as this node knows.
    fn user_with(&self, key: &[u8; 32]) -> Option<UserView>;

    /// The revoked certificates, as far as this node knows.
    fn revocations(&self) -> pollux_trust::Revocations;

    /// The metrics of this node, in the text form of Prometheus.
    fn metrics(&self) -> BoxFuture<'_, Result<String, ApiError>>;
}
