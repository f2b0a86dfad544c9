//! The typed API client for the CLI, the lab and tests, over the Unix socket or HTTPS.
//!
//! Each request uses a new connection, so daemon restarts need no special handling. A failed call's [`ApiError`] says
//! whether the change may have happened.

use std::{
    io,
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use axum::body::{Body, Bytes};
use futures::{StreamExt, future::BoxFuture};
use http_body_util::{BodyExt, Limited};
use hyper::{
    HeaderMap, Method, Request, StatusCode, client::conn::http1, header, http::request::Builder, upgrade::Upgraded,
};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use pollux_api::{
    AGE_HEADER, ApiError, BACKUP_DISK_PROTOCOL, DeleteVm, DeleteVolume, ErrorCode, ErrorKind, EventsView,
    LOG_NEXT_HEADER, ListQuery, REQUEST_MS_MAX, RESPONSE_BYTES_MAX, SCREEN_PROTOCOL, VmSerialConsoleLog, WAIT_MS_MAX,
    console::{ConsoleFrame, ConsoleStartPosition, PROTOCOL},
    request_codec::segment,
    request_limits,
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncRead, AsyncWriteExt, ReadHalf, WriteHalf},
    net::UnixStream,
    time,
};
use tokio_util::{
    codec::{FramedRead, LengthDelimitedCodec},
    io::ReaderStream,
};

use super::{
    console::{self, Duplex},
    endpoint_table::{types::*, verbs},
    remote_cluster::RemoteCluster,
};

/// Time beyond the server's own limit after which the client gives up on a request, in milliseconds.
const TIMEOUT_MARGIN_MS: u64 = 5_000;
/// Advice when no daemon responds.
pub const START_ADVICE: &str = "start it with `systemctl start pollux` or `pollux node run`, or give another socket \
    with --socket (or POLLUX_SOCKET)";
/// Name of the host in requests; a Unix socket has none.
const HOST: &str = "pollux";

/// A client of a local daemon's socket, or of a remote cluster.
#[derive(Debug, Clone)]
pub struct ApiClient {
    socket: PathBuf,
    /// If set, the socket is not used.
    remote: Option<Arc<RemoteCluster>>,
    /// Allows stale reads.
    stale: bool,
    /// Allows changes that leave a protected VM unable to survive the loss of a host.
    allows_unprotected: bool,
    age: Arc<Mutex<Option<ResponseStaleness>>>,
    /// Returns the advice when no daemon responds.
    advice: fn() -> String,
}

/// Upper bound on the age of a node's response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseStaleness {
    /// At most so many milliseconds.
    Ms(u64),
    /// The node has not been in touch with a leader since its daemon was started.
    Unknown,
}

/// A view with its `ETag`.
#[derive(Debug, Clone, PartialEq)]
pub struct ETagged<T> {
    pub view: T,
    tag: Option<header::HeaderValue>,
}

struct HttpClientRequest {
    method: Method,
    path: String,
    body: Vec<u8>,
    tag: Option<header::HeaderValue>,
    /// How long the server waits for a change.
    wait: Duration,
}

impl HttpClientRequest {
    fn new(method: Method, path: impl Into<String>) -> Self {
        Self { method, path: path.into(), body: Vec::new(), tag: None, wait: Duration::ZERO }
    }

    fn with<T: Serialize>(self, body: &T) -> Result<Self, ApiError> {
        let body = serde_json::to_vec(body).map_err(|error| ApiError::internal(format!("the request: {error}")))?;
        Ok(Self { body, ..self })
    }

    fn waiting(self, wait: Duration) -> Self {
        let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(WAIT_MS_MAX).min(WAIT_MS_MAX);
        Self { path: with_query(&self.path, &format!("wait_ms={wait_ms}")), wait, ..self }
    }
}

struct ApiResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

/// Generates a verb's long-poll method, if it has one.
macro_rules! after {
    (($($name:ident),*) $path:literal -> $answer:ty) => {};
    ($after:ident ($($name:ident),*) $path:literal -> $answer:ty) => {
        /// Long-polls until the view differs from `seen` or `wait` expires.
        pub async fn $after(
            &self,
            $($name: &str,)*
            seen: Option<&ETagged<$answer>>,
            wait: Duration,
        ) -> Result<ETagged<$answer>, ApiError> {
            let call = HttpClientRequest::new(Method::GET, format!($path, $($name = segment($name)),*));
            self.long_poll(call, seen, wait).await
        }
    };
}

/// Generates a method for each row of the verb table.
macro_rules! calls {
    ($($about:literal $part:ident: $section:ident { $(
        $least:ident $role:ident $method:ident $path:literal $verb:ident $(/ $after:ident)?
        ($($name:ident),*) $(: $takes:ident)? -> $answer:ty, $what:literal;
    )* })*) => {
        /// The verbs of the table. A call fails with the daemon's error, or with one that says what became of the
        /// request.
        impl ApiClient { $($(
            #[doc = $what]
            pub async fn $verb(&self, $($name: &str,)* $(request: &$takes)?) -> Result<$answer, ApiError> {
                let call = HttpClientRequest::new(Method::$method, format!($path, $($name = segment($name)),*));
                let call = HttpClientRequest { wait: crate::dispatch::ApiCallSemantics::$role.extra_time(), ..call };
                parse(&self.call(call$(.with::<$takes>(request)?)?).await?)
            }
            after! { $($after)? ($($name),*) $path -> $answer }
        )*)* }
    };
}

verbs!(calls);

impl ApiClient {
    /// A client of the daemon that serves `socket`. Connects with each call, not now.
    #[must_use]
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        let advice = || START_ADVICE.to_owned();
        Self {
            socket: socket.into(),
            remote: None,
            stale: false,
            allows_unprotected: false,
            age: Arc::default(),
            advice,
        }
    }

    /// Connects to a remote cluster instead.
    #[must_use]
    pub fn with_remote(self, remote: RemoteCluster) -> Self {
        Self { remote: Some(Arc::new(remote)), ..self }
    }

    /// True for a remote cluster, whose daemons cannot see this program's files.
    #[must_use]
    pub fn is_remote(&self) -> bool {
        self.remote.is_some()
    }

    /// Replaces [`START_ADVICE`] as the advice when no daemon responds.
    #[must_use]
    pub fn with_advice(self, advice: fn() -> String) -> Self {
        Self { advice, ..self }
    }

    /// Allows stale reads, which work without a quorum. [`Self::age`] gives their age.
    #[must_use]
    pub fn stale(self) -> Self {
        // Do not share the age with the client that this was cloned from.
        Self { stale: true, age: Arc::default(), ..self }
    }

    /// Says whether its changes may leave a protected VM unable to survive the loss of a host.
    #[must_use]
    pub fn allow_unprotected(self, allows_unprotected: bool) -> Self {
        Self { allows_unprotected, ..self }
    }

    /// Upper bound on the age of a [stale](Self::stale) client's last read.
    #[must_use]
    pub fn age(&self) -> Option<ResponseStaleness> {
        *self.age.lock()
    }

    /// The socket path.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// All VMs.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn vms(&self) -> Result<Vec<VmView>, ApiError> {
        self.list_vms(&ListQuery::default()).await
    }

    /// A page of the VMs that match.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn list_vms(&self, query: &ListQuery) -> Result<Vec<VmView>, ApiError> {
        parse(&self.call(HttpClientRequest::new(Method::GET, query.append_to("/v1/vms"))).await?)
    }

    /// All volumes.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn volumes(&self) -> Result<Vec<VolumeView>, ApiError> {
        self.list_volumes(&ListQuery::default()).await
    }

    /// A page of the volumes that match.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn list_volumes(&self, query: &ListQuery) -> Result<Vec<VolumeView>, ApiError> {
        parse(&self.call(HttpClientRequest::new(Method::GET, query.append_to("/v1/volumes"))).await?)
    }

    /// Events after number `after`, or all that are kept, waiting up to `wait` for the first.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn events(&self, after: Option<u64>, wait: Duration) -> Result<EventsView, ApiError> {
        self.events_of(None, after, wait).await
    }

    /// The same, but only those of `vm`, if there is one.
    ///
    /// # Errors
    /// As [`Self::cluster`], or there is no such VM.
    pub async fn events_of(
        &self,
        vm: Option<&str>,
        after: Option<u64>,
        wait: Duration,
    ) -> Result<EventsView, ApiError> {
        let mut path = "/v1/events".to_owned();
        if let Some(after) = after {
            path = with_query(&path, &format!("after={after}"));
        }
        if let Some(vm) = vm {
            path = with_query(&path, &format!("vm={}", segment(vm)));
            let request = HttpClientRequest::new(Method::GET, with_query(&path, "with_volumes=true"));
            match self.call(request.waiting(wait)).await {
                // An older daemon does not know that parameter.
                Err(error) if error.code == ErrorCode::InvalidArgument => {}
                reply => return parse(&reply?),
            }
        }
        parse(&self.call(HttpClientRequest::new(Method::GET, path).waiting(wait)).await?)
    }

    /// Deletes a stopped VM.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn delete_vm(&self, name: &str) -> Result<VmView, ApiError> {
        self.delete_vm_with(name, &DeleteVm::default()).await
    }

    /// The same, with its volumes or permanently.
    pub async fn delete_vm_with(&self, name: &str, request: &DeleteVm) -> Result<VmView, ApiError> {
        let volumes = request.volumes.as_ref().map(|names| format!("&volumes={}", segment(names))).unwrap_or_default();
        let path = format!("/v1/vms/{}?now={}{volumes}", segment(name), request.now);
        parse(&self.call(HttpClientRequest::new(Method::DELETE, path)).await?)
    }

    /// Deletes a volume.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn delete_volume(&self, name: &str, request: &DeleteVolume) -> Result<VolumeView, ApiError> {
        let call = HttpClientRequest::new(Method::DELETE, format!("/v1/volumes/{}", segment(name))).with(request)?;
        parse(&self.call(call).await?)
    }

    /// The output of a VM on its console from position `from` on, waiting up to `wait` for something to be there.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn vm_log(&self, name: &str, from: u64, wait: Duration) -> Result<VmSerialConsoleLog, ApiError> {
        let call = HttpClientRequest::new(Method::GET, format!("/v1/vms/{}/log?from={from}", segment(name)));
        let reply = self.call(call.waiting(wait)).await?;
        let next = reply.headers.get(LOG_NEXT_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
        let next = next.ok_or_else(|| malformed_response(&format!("no {LOG_NEXT_HEADER} header")))?;
        Ok(VmSerialConsoleLog { next, bytes: reply.body.to_vec() })
    }

    /// Attaches to a VM's serial console.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn console(&self, name: &str, start: ConsoleStartPosition) -> Result<ConsoleConnection, ApiError> {
        let from = match start {
            ConsoleStartPosition::Last(bytes) => format!("last={bytes}"),
            ConsoleStartPosition::At(offset) => format!("at={offset}"),
        };
        let path = format!("/v1/vms/{}/console?{from}", segment(name));
        self.attach(&path, PROTOCOL).await.map(ConsoleConnection::new)
    }

    /// Attaches to a VM's screen, which speaks RFB.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn screen(&self, name: &str) -> Result<Box<dyn Duplex>, ApiError> {
        let upgraded = self.attach(&format!("/v1/vms/{}/screen", segment(name)), SCREEN_PROTOCOL).await?;
        Ok(Box::new(TokioIo::new(upgraded)))
    }

    /// Connects to an NBD server for a disk of a backup.
    pub async fn backup_disk(&self, repository: &str, id: &str, disk: &str) -> Result<Box<dyn Duplex>, ApiError> {
        let path = format!("/v1/repositories/{}/backups/{}/disks/{}", segment(repository), segment(id), segment(disk));
        Ok(Box::new(TokioIo::new(self.attach(&path, BACKUP_DISK_PROTOCOL).await?)))
    }

    async fn attach(&self, path: &str, protocol: &str) -> Result<Upgraded, ApiError> {
        let stream = self.connect().await?;
        let head =
            self.request(Method::GET, path).header(header::CONNECTION, "upgrade").header(header::UPGRADE, protocol);
        let request = with_body(head, path, Body::empty())?;

        let limit = Duration::from_millis(REQUEST_MS_MAX + TIMEOUT_MARGIN_MS);
        let upgraded = time::timeout(limit, upgrade(stream, request))
            .await
            .map_err(|_| self.no_response(false, "timed out"))?
            .map_err(|error| self.no_response(false, error))?;
        upgraded.map_err(|reply| self.response_error(path, &reply))
    }

    /// Sends the content of an upload, however long that takes.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn fill_upload(
        &self,
        upload: &UploadedFileView,
        content: impl AsyncRead + Send + 'static,
    ) -> Result<UploadedFileView, ApiError> {
        let path = format!("/v1/uploads/{}", segment(&upload.id));
        let stream = self.connect().await?;
        let request = self.request(Method::PUT, &path).header(header::CONTENT_LENGTH, upload.size_bytes);
        let body = Body::from_stream(ReaderStream::with_capacity(content, 256 << 10));
        self.put(stream, request, &path, body).await
    }

    /// Sends the disks of an import, however long that takes.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn fill_transfer(
        &self,
        id: u64,
        mut content: tokio::sync::mpsc::Receiver<Bytes>,
    ) -> Result<ImportExportJobView, ApiError> {
        let path = format!("/v1/transfers/{id}/content");
        let stream = self.connect().await?;
        let chunks = futures::stream::poll_fn(move |cx| content.poll_recv(cx));
        let body = Body::from_stream(chunks.map(io::Result::Ok));
        self.put(stream, self.request(Method::PUT, &path), &path, body).await
    }

    async fn put<T: DeserializeOwned>(
        &self,
        stream: Box<dyn Duplex>,
        head: Builder,
        path: &str,
        body: Body,
    ) -> Result<T, ApiError> {
        let request = with_body(head, path, body)?;
        let reply = Box::pin(exchange(stream, request)).await.map_err(|error| self.no_response(false, error))?;
        if reply.status.is_success() { parse(&reply) } else { Err(self.response_error(path, &reply)) }
    }

    /// The node's metrics, in the text form of Prometheus.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn metrics(&self) -> Result<String, ApiError> {
        let reply = self.call(HttpClientRequest::new(Method::GET, "/metrics")).await?;
        String::from_utf8(reply.body.to_vec()).map_err(|error| malformed_response(&error.to_string()))
    }

    /// Long-polls until the view differs from `seen` or `wait` expires.
    async fn long_poll<T: DeserializeOwned + Clone>(
        &self,
        call: HttpClientRequest,
        seen: Option<&ETagged<T>>,
        wait: Duration,
    ) -> Result<ETagged<T>, ApiError> {
        let tag = seen.and_then(|seen| seen.tag.clone());
        let reply = self.call(HttpClientRequest { tag, ..call.waiting(wait) }).await?;
        match seen {
            Some(seen) if reply.status == StatusCode::NOT_MODIFIED => Ok(seen.clone()),
            _ => Ok(ETagged { view: parse(&reply)?, tag: reply.headers.get(header::ETAG).cloned() }),
        }
    }

    /// Sends one request. Boxed, because each call's future would otherwise contain a whole HTTP connection.
    fn call(&self, call: HttpClientRequest) -> BoxFuture<'_, Result<ApiResponse, ApiError>> {
        Box::pin(self.send(call))
    }

    /// Sends a request, and converts an error response into the error in its body.
    async fn send(&self, call: HttpClientRequest) -> Result<ApiResponse, ApiError> {
        let HttpClientRequest { method, path, body, tag, wait } = call;
        let is_write = method != Method::GET;
        let is_stale = self.stale && !is_write;
        let path = if is_stale { with_query(&path, "stale=true") } else { path };

        // The daemon would refuse these too, but may close the connection before it has all of them.
        request_limits::check_target(&path)?;
        request_limits::check_body_length(body.len())?;

        // The request comes second, because its head names the node that `connect` has chosen.
        let stream = self.connect().await?;
        let mut request = self.request(method, &path);
        if !body.is_empty() {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        if self.allows_unprotected {
            request = request.header(pollux_api::ALLOW_UNPROTECTED_HEADER, "true");
        }
        if let Some(tag) = tag {
            request = request.header(header::IF_NONE_MATCH, tag);
        }
        let request = with_body(request, &path, Body::from(body))?;

        let limit = wait + Duration::from_millis(REQUEST_MS_MAX + TIMEOUT_MARGIN_MS);
        let reply = time::timeout(limit, exchange(stream, request))
            .await
            .map_err(|_| self.no_response(is_write, "timed out"))?
            .map_err(|error| self.no_response(is_write, error))?;

        if is_stale {
            *self.age.lock() = age_of(&reply.headers);
        }
        if reply.status.is_success() || reply.status == StatusCode::NOT_MODIFIED {
            return Ok(reply);
        }
        Err(self.response_error(&path, &reply))
    }

    async fn connect(&self) -> Result<Box<dyn Duplex>, ApiError> {
        match &self.remote {
            Some(remote) => remote.connect(has_quorum).await,
            None => {
                let stream = UnixStream::connect(&self.socket).await.map_err(|error| self.no_daemon(&error))?;
                Ok(Box::new(stream))
            }
        }
    }

    /// The head of a request to the daemon that was connected last.
    fn request(&self, method: Method, path: &str) -> Builder {
        let request = match &self.remote {
            Some(remote) => remote.request(),
            None => Builder::new().header(header::HOST, HOST),
        };
        request.method(method).uri(path)
    }

    /// That daemon's address, for messages.
    fn endpoint(&self) -> String {
        match &self.remote {
            Some(remote) => remote.address().to_string(),
            None => self.socket.display().to_string(),
        }
    }

    fn response_error(&self, path: &str, reply: &ApiResponse) -> ApiError {
        if let Some(remote) = &self.remote
            && reply.status.is_server_error()
        {
            remote.probe_again();
        }
        if let Ok(error) = serde_json::from_slice::<ApiError>(&reply.body) {
            return error;
        }

        // The body is not one of our errors. It may be a proxy's error page.
        let kind = ErrorKind::from_status(reply.status.as_u16());
        let message = format!("{} answered {path} with {}", self.endpoint(), reply.status);
        let advice = if self.is_remote() { proxy_advice(reply.status) } else { "" };
        ApiError { kind, ..ApiError::new(ErrorCode::Unknown, message) }.hint(advice)
    }

    fn no_daemon(&self, error: &io::Error) -> ApiError {
        let socket = self.socket.display();
        if error.kind() == io::ErrorKind::PermissionDenied {
            let message = format!("no permission to use the daemon's socket {socket}");
            return ApiError::new(ErrorCode::DaemonUnreachable, message)
                .hint("run this as root, or as a member of the group `pollux`");
        }
        ApiError::new(ErrorCode::DaemonUnreachable, format!("no daemon responds on {socket}: {error}"))
            .hint((self.advice)())
    }

    /// The error for a request that was sent but got no response.
    fn no_response(&self, is_write: bool, reason: impl std::fmt::Display) -> ApiError {
        let message = format!("the daemon on {} accepted the request, but did not respond: {reason}", self.endpoint());
        if is_write {
            ApiError::unknown(format!("{message}; the change may or may not have happened"))
                .hint("check the state (`pollux vm show`, `pollux op list`) before you try again")
        } else {
            ApiError::new(ErrorCode::DaemonUnreachable, message)
                .hint("check that the daemon runs, and read its log; then try again")
        }
    }
}

/// Fetches the revocation lists of all nodes of `remote`, so that no removed node gets the key. Returns the merged
/// list.
pub async fn update_revocations(remote: &mut RemoteCluster) -> &pollux_auth::RevokedNodeCertificates {
    let fetch = |stream, request: Builder| async {
        let request = request.body(Body::empty()).ok()?;
        let reply = exchange(stream, request).await.ok()?;
        if !reply.status.is_success() {
            return None;
        }
        parse(&reply).ok()
    };
    remote.merge_revocations(fetch).await
}

/// Makes a read that needs a quorum. A refusal of the key counts as a pass: the request itself will report it.
async fn has_quorum(stream: Box<dyn Duplex>, request: Builder) -> bool {
    let Ok(request) = request.uri("/v1/nodes").body(Body::empty()) else { return false };
    exchange(stream, request).await.is_ok_and(|reply| !reply.status.is_server_error())
}

/// Advice for an error page that is not from Pollux.
fn proxy_advice(status: StatusCode) -> &'static str {
    match status {
        StatusCode::PAYLOAD_TOO_LARGE => {
            "a proxy limits uploads; for nginx set `client_max_body_size 0` (docs/users.md, \"Behind a reverse proxy\")"
        }
        StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => {
            "a proxy got no response from the node, which needs TLS 1.3; for nginx set `proxy_ssl_protocols TLSv1.3` \
             (docs/users.md, \"Behind a reverse proxy\"). Check the state before you repeat a change"
        }
        _ => "",
    }
}

fn with_body(head: Builder, path: &str, body: Body) -> Result<Request<Body>, ApiError> {
    head.body(body).map_err(|error| ApiError::invalid(format!("cannot build the request {path}: {error}")))
}

fn with_query(path: &str, more: &str) -> String {
    let separator = if path.contains('?') { '&' } else { '?' };
    format!("{path}{separator}{more}")
}

fn age_of(headers: &HeaderMap) -> Option<ResponseStaleness> {
    let text = headers.get(AGE_HEADER)?.to_str().ok()?;
    Some(text.parse().map_or(ResponseStaleness::Unknown, ResponseStaleness::Ms))
}

/// A console that is attached.
pub struct ConsoleConnection {
    frames: FramedRead<ReadHalf<TokioIo<Upgraded>>, LengthDelimitedCodec>,
    input: WriteHalf<TokioIo<Upgraded>>,
}

impl ConsoleConnection {
    fn new(upgraded: Upgraded) -> Self {
        let (read, input) = tokio::io::split(TokioIo::new(upgraded));
        Self { frames: FramedRead::new(read, console::codec()), input }
    }

    /// Waits for the next frame; `None`: the connection is closed. Cancel-safe.
    pub async fn recv(&mut self) -> Option<ConsoleFrame> {
        let frame = self.frames.next().await?.ok()?;
        ConsoleFrame::decode(&frame).ok()
    }

    /// Sends input.
    ///
    /// # Errors
    /// The connection is closed.
    pub async fn send_input(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.input.write_all(bytes).await
    }
}

/// A request that got no complete response.
#[derive(Debug, thiserror::Error)]
enum HttpTransportError {
    #[error(transparent)]
    Connection(#[from] hyper::Error),
    #[error(transparent)]
    Body(axum::BoxError),
}

/// Sends an upgrade request. Returns the response if the server declines.
async fn upgrade(
    stream: Box<dyn Duplex>,
    request: Request<Body>,
) -> Result<Result<Upgraded, ApiResponse>, HttpTransportError> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let mut response = pin!(async move {
        let response = sender.send_request(request).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return hyper::upgrade::on(response).await.map(Ok).map_err(HttpTransportError::Connection);
        }
        let (head, body) = response.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(HttpTransportError::Body)?;
        Ok(Err(ApiResponse { status: head.status, headers: head.headers, body: body.to_bytes() }))
    });
    tokio::select! {
        biased;
        response = &mut response => response,
        _ = connection.with_upgrades() => response.await,
    }
}

/// Drives the connection and its request together, so that no task outlives the response.
async fn exchange(stream: Box<dyn Duplex>, request: Request<Body>) -> Result<ApiResponse, HttpTransportError> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let mut response = pin!(async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(HttpTransportError::Body)?;
        Ok(ApiResponse { status: head.status, headers: head.headers, body: body.to_bytes() })
    });
    tokio::select! {
        biased;
        reply = &mut response => reply,
        // The connection may finish before its last bytes are read; the response reports any error.
        _ = connection => response.await,
    }
}

fn parse<T: DeserializeOwned>(reply: &ApiResponse) -> Result<T, ApiError> {
    serde_json::from_slice(&reply.body).map_err(|error| malformed_response(&error.to_string()))
}

fn malformed_response(reason: &str) -> ApiError {
    ApiError::internal(format!("the daemon's response does not match this version of `pollux`: {reason}"))
        .hint("use the `pollux` of the same version as the daemon")
}
