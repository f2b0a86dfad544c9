//! The other end of the API's socket or port: typed calls for the CLI, the lab and tests.
//!
//! One connection per request, so that a daemon that was started again in between is nothing special. A call ends with an
//! answer, or with an [`ApiError`] that says whether the change can have happened.

use std::{
    io,
    path::{Path, PathBuf},
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use axum::body::{Body, Bytes};
use futures::{StreamExt, future::BoxFuture};
use http_body_util::{BodyExt, Limited};
use hyper::{
    HeaderMap, Method, Request, StatusCode, client::conn::http1, header, http::request::Builder, upgrade::Upgraded,
};
use hyper_util::rt::TokioIo;
use pollux_api::{
    AGE_HEADER, ANSWER_BYTES_MAX, ApiError, DeleteVolume, ErrorCode, ErrorKind, EventsView, LOG_NEXT_HEADER,
    REQUEST_MS_MAX, SCREEN_PROTOCOL, VmLog, WAIT_MS_MAX,
    console::{Heard, PROTOCOL, Start},
    request::segment,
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
    remote::Remote,
    verbs::{types::*, verbs},
};

/// Time beyond the server's own limit after which the client gives up on a request, in milliseconds.
const PATIENCE_MS: u64 = 5_000;
/// Advice for a user whom no daemon answers.
pub const START: &str = "start it with `systemctl start pollux` or `pollux node run`, or give another socket with --socket (or POLLUX_SOCKET)";
/// Name of the host in requests; a Unix socket has none.
const HOST: &str = "pollux";

/// Speaks to the daemon on one socket, or to a cluster from afar.
#[derive(Debug, Clone)]
pub struct Client {
    socket: PathBuf,
    /// If it is there, the socket is not used.
    remote: Option<Arc<Remote>>,
    /// Reads are content with what the node knew last.
    stale: bool,
    age: Arc<Mutex<Option<Age>>>,
    /// Says what to do where no daemon answers.
    advice: fn() -> String,
}

/// Greatest possible age of a node's answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Age {
    /// At most so many milliseconds.
    Ms(u64),
    /// The node has not been in touch with a leader since its daemon was started.
    Unknown,
}

/// A view and the tag by which the server recognises it.
#[derive(Debug, Clone, PartialEq)]
pub struct Tagged<T> {
    /// The view.
    pub view: T,
    tag: Option<header::HeaderValue>,
}

/// A request.
struct Ask {
    method: Method,
    path: String,
    body: Vec<u8>,
    tag: Option<header::HeaderValue>,
    /// Longest time for which the server waits for news.
    wait: Duration,
}

impl Ask {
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

struct Reply {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

/// Makes the second call of a verb that has one.
macro_rules! after {
    (($($name:ident),*) $path:literal -> $answer:ty) => {};
    ($after:ident ($($name:ident),*) $path:literal -> $answer:ty) => {
        /// The same, once it differs from `seen` or `wait` is over, whichever comes first.
        pub async fn $after(
            &self,
            $($name: &str,)*
            seen: Option<&Tagged<$answer>>,
            wait: Duration,
        ) -> Result<Tagged<$answer>, ApiError> {
            self.news(Ask::new(Method::GET, format!($path, $($name = segment($name)),*)), seen, wait).await
        }
    };
}

/// Makes a call of each line of the table.
macro_rules! calls {
    ($($about:literal $part:ident { $(
        $least:ident $role:ident $method:ident $path:literal $verb:ident $(/ $after:ident)? ($($name:ident),*) $(: $takes:ident)? -> $answer:ty, $what:literal;
    )* })*) => {
        /// The verbs of the table. A call fails with the daemon's error, or with one that says what became of the request.
        impl Client { $($(
            #[doc = $what]
            pub async fn $verb(&self, $($name: &str,)* $(request: &$takes)?) -> Result<$answer, ApiError> {
                let ask = Ask::new(Method::$method, format!($path, $($name = segment($name)),*));
                let ask = Ask { wait: crate::answering::Role::$role.extra_time(), ..ask };
                parse(&self.ask(ask$(.with::<$takes>(request)?)?).await?)
            }
            after! { $($after)? ($($name),*) $path -> $answer }
        )*)* }
    };
}

verbs!(calls);

impl Client {
    /// A client of the daemon that serves `socket`. Connects with each call, not now.
    #[must_use]
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into(), remote: None, stale: false, age: Arc::default(), advice: || START.to_owned() }
    }

    /// The same, which speaks to a cluster from afar instead.
    #[must_use]
    pub fn from_afar(self, remote: Remote) -> Self {
        Self { remote: Some(Arc::new(remote)), ..self }
    }

    /// True if it does that: the daemon then has other files than this program.
    #[must_use]
    pub fn is_afar(&self) -> bool {
        self.remote.is_some()
    }

    /// The same, with other advice than [`START`] where no daemon answers.
    #[must_use]
    pub fn advising(mut self, advice: fn() -> String) -> Self {
        self.advice = advice;
        self
    }

    /// The same, whose reads show what the node knew last, also without a quorum. [`Self::age`] says how old that may be.
    #[must_use]
    pub fn stale(mut self) -> Self {
        self.stale = true;
        // How old its answers are is no news of the client that it was made of.
        self.age = Arc::default();
        self
    }

    /// The greatest possible age of the last answer to a read of a [stale](Self::stale) client.
    #[must_use]
    pub fn age(&self) -> Option<Age> {
        *self.age.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The socket it speaks to.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Events after number `after`, or all that are kept, waiting up to `wait` for the first.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn events(&self, after: Option<u64>, wait: Duration) -> Result<EventsView, ApiError> {
        let path = after.map_or_else(|| "/v1/events".to_owned(), |after| format!("/v1/events?after={after}"));
        parse(&self.ask(Ask::new(Method::GET, path).waiting(wait)).await?)
    }

    /// Forget a stopped VM.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn delete_vm(&self, name: &str) -> Result<VmView, ApiError> {
        parse(&self.ask(Ask::new(Method::DELETE, format!("/v1/vms/{}", segment(name)))).await?)
    }

    /// Forget a stopped VM, and delete its volumes with all their data. They must be exactly these.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn delete_vm_and_volumes(&self, name: &str, volumes: &[String]) -> Result<VmView, ApiError> {
        let volumes: Vec<String> = volumes.iter().map(|volume| segment(volume)).collect();
        let path = format!("/v1/vms/{}?volumes={}", segment(name), volumes.join(","));
        parse(&self.ask(Ask::new(Method::DELETE, path)).await?)
    }

    /// Forget a volume.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn delete_volume(&self, name: &str, request: &DeleteVolume) -> Result<VolumeView, ApiError> {
        let ask = Ask::new(Method::DELETE, format!("/v1/volumes/{}", segment(name))).with(request)?;
        parse(&self.ask(ask).await?)
    }

    /// The output of a VM on its console from position `from` on, waiting up to `wait` for something to be there.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn vm_log(&self, name: &str, from: u64, wait: Duration) -> Result<VmLog, ApiError> {
        let ask = Ask::new(Method::GET, format!("/v1/vms/{}/log?from={from}", segment(name)));
        let reply = self.ask(ask.waiting(wait)).await?;
        let next = reply.headers.get(LOG_NEXT_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
        let next = next.ok_or_else(|| not_ours(&format!("no {LOG_NEXT_HEADER} header")))?;
        Ok(VmLog { next, bytes: reply.body.to_vec() })
    }

    /// Attaches to a VM's serial console.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn console(&self, name: &str, start: Start) -> Result<Attachment, ApiError> {
        let from = match start {
            Start::Last(bytes) => format!("last={bytes}"),
            Start::At(place) => format!("at={place}"),
        };
        let path = format!("/v1/vms/{}/console?{from}", segment(name));
        self.attach(&path, PROTOCOL).await.map(Attachment::new)
    }

    /// Attaches to a VM's screen, which speaks RFB.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn screen(&self, name: &str) -> Result<Box<dyn Duplex>, ApiError> {
        let upgraded = self.attach(&format!("/v1/vms/{}/screen", segment(name)), SCREEN_PROTOCOL).await?;
        Ok(Box::new(TokioIo::new(upgraded)))
    }

    async fn attach(&self, path: &str, protocol: &str) -> Result<Upgraded, ApiError> {
        let stream = self.connect().await?;
        let request = self
            .request(Method::GET, path)
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, protocol)
            .body(Body::empty())
            .map_err(|error| ApiError::invalid(format!("the request {path} cannot be made: {error}")))?;
        let patience = Duration::from_millis(REQUEST_MS_MAX + PATIENCE_MS);
        let upgraded = time::timeout(patience, upgrade(stream, request))
            .await
            .map_err(|_| self.no_answer(false, "no answer in time"))?
            .map_err(|error| self.no_answer(false, error))?;
        upgraded.map_err(|reply| self.refusal(path, &reply))
    }

    /// Sends the content of an upload, however long that takes.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn fill_upload(
        &self,
        upload: &UploadView,
        content: impl AsyncRead + Send + 'static,
    ) -> Result<UploadView, ApiError> {
        let (path, stream) = (format!("/v1/uploads/{}", segment(&upload.id)), self.connect().await?);
        let request = self.request(Method::PUT, &path).header(header::CONTENT_LENGTH, upload.size_bytes);
        let request = request.body(Body::from_stream(ReaderStream::with_capacity(content, 256 << 10)));
        let request =
            request.map_err(|error| ApiError::invalid(format!("the request {path} cannot be made: {error}")))?;
        let reply = Box::pin(exchange(stream, request)).await.map_err(|error| self.no_answer(false, error))?;
        if reply.status.is_success() { parse(&reply) } else { Err(self.refusal(&path, &reply)) }
    }

    /// The node's metrics, in the text form of Prometheus.
    ///
    /// # Errors
    /// As [`Self::cluster`].
    pub async fn metrics(&self) -> Result<String, ApiError> {
        let reply = self.ask(Ask::new(Method::GET, "/metrics")).await?;
        String::from_utf8(reply.body.to_vec()).map_err(|error| not_ours(&error.to_string()))
    }

    /// The view that `ask` reads, once it differs from `seen` or `wait` is over.
    async fn news<T: DeserializeOwned + Clone>(
        &self,
        ask: Ask,
        seen: Option<&Tagged<T>>,
        wait: Duration,
    ) -> Result<Tagged<T>, ApiError> {
        let tag = seen.and_then(|seen| seen.tag.clone());
        let reply = self.ask(Ask { tag, ..ask.waiting(wait) }).await?;
        match seen {
            Some(seen) if reply.status == StatusCode::NOT_MODIFIED => Ok(seen.clone()),
            _ => Ok(Tagged { view: parse(&reply)?, tag: reply.headers.get(header::ETAG).cloned() }),
        }
    }

    /// One request, one answer. Boxed, because the future of each call would otherwise contain a whole HTTP connection.
    fn ask(&self, ask: Ask) -> BoxFuture<'_, Result<Reply, ApiError>> {
        Box::pin(self.send(ask))
    }

    /// Sends a request, and turns an answer that is not a success into the error in its body.
    async fn send(&self, ask: Ask) -> Result<Reply, ApiError> {
        let Ask { method, path, body, tag, wait } = ask;
        let changes = method != Method::GET;
        let content = self.stale && !changes;
        let path = if content { with_query(&path, "stale=true") } else { path };
        let stream = self.connect().await?;
        let mut request = self.request(method, &path);
        if !body.is_empty() {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        if let Some(tag) = tag {
            request = request.header(header::IF_NONE_MATCH, tag);
        }
        let request = request
            .body(Body::from(body))
            .map_err(|error| ApiError::invalid(format!("the request {path} cannot be made: {error}")))?;

        let patience = wait + Duration::from_millis(REQUEST_MS_MAX + PATIENCE_MS);
        let reply = time::timeout(patience, exchange(stream, request))
            .await
            .map_err(|_| self.no_answer(changes, "no answer in time"))?
            .map_err(|error| self.no_answer(changes, error))?;
        if content {
            *self.age.lock().unwrap_or_else(PoisonError::into_inner) = age_of(&reply.headers);
        }
        if reply.status.is_success() || reply.status == StatusCode::NOT_MODIFIED {
            return Ok(reply);
        }
        Err(self.refusal(&path, &reply))
    }

    async fn connect(&self) -> Result<Box<dyn Duplex>, ApiError> {
        match &self.remote {
            Some(remote) => remote.connect(has_quorum).await,
            None => Ok(Box::new(UnixStream::connect(&self.socket).await.map_err(|error| self.no_daemon(&error))?)),
        }
    }

    /// The head of a request to the daemon that was connected last.
    fn request(&self, method: Method, path: &str) -> Builder {
        let request =
            self.remote.as_ref().map_or_else(|| Builder::new().header(header::HOST, HOST), |remote| remote.request());
        request.method(method).uri(path)
    }

    /// That daemon, for people.
    fn place(&self) -> String {
        self.remote.as_ref().map_or_else(|| self.socket.display().to_string(), |remote| remote.address().to_string())
    }

    fn refusal(&self, path: &str, reply: &Reply) -> ApiError {
        if let Some(remote) = self.remote.as_ref().filter(|_| reply.status.is_server_error()) {
            remote.probe_again();
        }
        serde_json::from_slice(&reply.body).unwrap_or_else(|_| {
            let kind = ErrorKind::from_status(reply.status.as_u16());
            let message = format!("{} answered {path} with {}", self.place(), reply.status);
            ApiError { kind, ..ApiError::new(ErrorCode::Unknown, message) }.todo(if self.is_afar() {
                proxy_advice(reply.status)
            } else {
                ""
            })
        })
    }

    fn no_daemon(&self, error: &io::Error) -> ApiError {
        let socket = self.socket.display();
        if error.kind() == io::ErrorKind::PermissionDenied {
            return ApiError::new(
                ErrorCode::DaemonUnreachable,
                format!("no permission to use the daemon's socket {socket}"),
            )
            .todo("run this as root, or as a member of the group `pollux`");
        }
        ApiError::new(ErrorCode::DaemonUnreachable, format!("no daemon answers on {socket}: {error}"))
            .todo((self.advice)())
    }

    /// The request went out, the answer did not come.
    fn no_answer(&self, changes: bool, why: impl std::fmt::Display) -> ApiError {
        let message = format!("the daemon on {} accepted the request, but did not respond: {why}", self.place());
        if changes {
            ApiError::unknown(format!("{message}; the change may or may not have happened"))
                .todo("check the state (`pollux vm show`, `pollux op list`) before you try again")
        } else {
            ApiError::new(ErrorCode::DaemonUnreachable, message)
                .todo("check that the daemon runs, and read its log; then try again")
        }
    }
}

/// Asks all nodes of `remote` which nodes were removed, so that none of those gets the key. Returns all that it knows of then.
pub async fn update_revocations(remote: &mut Remote) -> &pollux_trust::Revocations {
    let fetch = |stream, request: Builder| async {
        let reply = exchange(stream, request.body(Body::empty()).ok()?).await.ok();
        parse(&reply.filter(|reply| reply.status.is_success())?).ok()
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
            "a proxy got no answer from the node, which needs TLS 1.3; for nginx set `proxy_ssl_protocols TLSv1.3` (docs/users.md, \
             \"Behind a reverse proxy\"). Check the state before you repeat a change"
        }
        _ => "",
    }
}

fn with_query(path: &str, more: &str) -> String {
    let joint = if path.contains('?') { '&' } else { '?' };
    format!("{path}{joint}{more}")
}

fn age_of(headers: &HeaderMap) -> Option<Age> {
    let text = headers.get(AGE_HEADER)?.to_str().ok()?;
    Some(text.parse().map_or(Age::Unknown, Age::Ms))
}

/// A console that is attached.
pub struct Attachment {
    heard: FramedRead<ReadHalf<TokioIo<Upgraded>>, LengthDelimitedCodec>,
    typed: WriteHalf<TokioIo<Upgraded>>,
}

impl Attachment {
    fn new(upgraded: Upgraded) -> Self {
        let (read, typed) = tokio::io::split(TokioIo::new(upgraded));
        Self { heard: FramedRead::new(read, console::codec()), typed }
    }

    /// Waits for the next message; `None`: the connection is gone. Nothing is lost when this is given up half-way.
    pub async fn hear(&mut self) -> Option<Heard> {
        let frame = self.heard.next().await?.ok()?;
        Heard::decode(&frame).ok()
    }

    /// Type.
    ///
    /// # Errors
    /// The connection is gone.
    pub async fn type_in(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.typed.write_all(bytes).await
    }
}

/// A request that got no complete response.
#[derive(Debug, thiserror::Error)]
enum HttpError {
    #[error(transparent)]
    Connection(#[from] hyper::Error),
    #[error(transparent)]
    Body(axum::BoxError),
}

/// A request that turns the connection into something else; the answer if the server would not.
async fn upgrade(stream: Box<dyn Duplex>, request: Request<Body>) -> Result<Result<Upgraded, Reply>, HttpError> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let mut answer = pin!(async move {
        let answer = sender.send_request(request).await?;
        if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
            return hyper::upgrade::on(answer).await.map(Ok).map_err(HttpError::Connection);
        }
        let (head, body) = answer.into_parts();
        let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(HttpError::Body)?;
        Ok(Err(Reply { status: head.status, headers: head.headers, body: body.to_bytes() }))
    });
    tokio::select! {
        biased;
        answer = &mut answer => answer,
        _ = connection.with_upgrades() => answer.await,
    }
}

/// Drive the connection and the request on it together: there is nothing to leave behind when the answer is there.
async fn exchange(stream: Box<dyn Duplex>, request: Request<Body>) -> Result<Reply, HttpError> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let mut answer = pin!(async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(HttpError::Body)?;
        Ok(Reply { status: head.status, headers: head.headers, body: body.to_bytes() })
    });
    tokio::select! {
        biased;
        reply = &mut answer => reply,
        // The connection may end before its last bytes are taken out of it; what it ended with, the answer tells.
        _ = connection => answer.await,
    }
}

fn parse<T: DeserializeOwned>(reply: &Reply) -> Result<T, ApiError> {
    serde_json::from_slice(&reply.body).map_err(|error| not_ours(&error.to_string()))
}

fn not_ours(why: &str) -> ApiError {
    ApiError::internal(format!("the daemon's answer does not match this version of `pollux`: {why}"))
        .todo("use the `pollux` of the same version as the daemon")
}
