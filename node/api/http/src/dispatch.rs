//! Request handling shared by all verbs: consistency, timeouts, long polls and bodies.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    time::Duration,
};

use axum::{
    body::Bytes,
    extract::{FromRequest, FromRequestParts, Query, Request},
    http::{HeaderMap, HeaderValue, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
};
use futures::future::BoxFuture;
use pollux_api::{
    AGE_HEADER, AGE_UNKNOWN, ApiError, CLONE_MS_MAX, ErrorCode, REQUEST_MS_MAX, WAIT_MS_MAX,
    request_codec::{self, ReadQuery},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{self, Instant};
use tokio_util::sync::CancellationToken;

use super::{ApiBackend, REREAD_MS, request_threads::RequestSpawner};

/// The semantics of a verb.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApiCallSemantics {
    /// Reads the current state, which needs a quorum; or the node's last known state if the client allows stale
    /// reads.
    Read,
    /// The same, with long polling.
    Watch,
    /// Reads this node's state, with or without a quorum.
    LocalRead,
    /// Reads one daemon's job, with or without a quorum, and with long polling.
    LocalWatch,
    /// A query without side effects.
    Query,
    /// A write. After a timeout its outcome is unknown, because it may still commit.
    Write,
    /// A write that creates an object.
    Create,
    /// A write that takes effect after the response.
    Start,
    /// Like [`Self::Create`], with time to clone volumes or to use a backup repository.
    SlowCreate,
    /// Like [`Self::Write`], with that time.
    SlowWrite,
    /// Like [`Self::Query`], with that time.
    SlowQuery,
}

impl ApiCallSemantics {
    /// The time that it may take beyond [`REQUEST_MS_MAX`].
    pub(crate) const fn extra_time(self) -> Duration {
        let is_slow = matches!(self, Self::SlowCreate | Self::SlowWrite | Self::SlowQuery);
        if is_slow { Duration::from_millis(CLONE_MS_MAX) } else { Duration::ZERO }
    }

    fn time_limit(self) -> Duration {
        Duration::from_millis(REQUEST_MS_MAX) + self.extra_time()
    }

    /// True if it takes a [`ReadQuery`].
    pub(crate) const fn reads(self) -> bool {
        matches!(self, Self::Read | Self::Watch | Self::LocalRead | Self::LocalWatch)
    }
}

/// The common context of all requests.
#[derive(Clone)]
pub(crate) struct ApiServerContext {
    pub(crate) backend: Arc<dyn ApiBackend>,
    pub(crate) stop: CancellationToken,
    /// Consoles outlive the request that asked for them.
    pub(crate) spawner: RequestSpawner,
    pub(crate) consoles: crate::shared_limit::SharedLimit,
}

/// An API error as an HTTP response.
pub struct ErrorResponse(pub(crate) ApiError);

/// The result of a request handler.
pub type HandlerResult = Result<Response, ErrorResponse>;

/// A call of the backend, with what it returns as JSON.
pub(crate) type BackendCall<'a> = dyn Fn() -> BoxFuture<'a, Result<Vec<u8>, ApiError>> + Sync + 'a;

/// A request, without its path and its body.
pub(crate) struct ApiRequestContext {
    pub(crate) context: ApiServerContext,
    headers: HeaderMap,
    query: Result<ReadQuery, ApiError>,
}

impl FromRequestParts<ApiServerContext> for ApiRequestContext {
    type Rejection = !;

    async fn from_request_parts(parts: &mut Parts, context: &ApiServerContext) -> Result<Self, !> {
        // Only reads use this query, so an invalid one must not reject other requests.
        let query = match Query::try_from_uri(&parts.uri) {
            Ok(Query(query)) => Ok(query),
            Err(error) => Err(ApiError::invalid(error.body_text())),
        };
        Ok(Self { context: context.clone(), headers: parts.headers.clone(), query })
    }
}

impl ApiRequestContext {
    /// The query of a read.
    pub(crate) fn query(&self) -> Result<&ReadQuery, ApiError> {
        self.query.as_ref().map_err(ApiError::clone)
    }

    /// This request with another query, for routes that take more parameters.
    pub(crate) fn with_query(self, query: ReadQuery) -> Self {
        Self { query: Ok(query), ..self }
    }

    /// Responds with the result of `call`, according to the verb's kind.
    pub(crate) async fn respond(&self, kind: ApiCallSemantics, call: &BackendCall<'_>) -> HandlerResult {
        match kind {
            ApiCallSemantics::LocalRead | ApiCallSemantics::Read => {
                let query = self.query()?;
                if kind == ApiCallSemantics::Read {
                    self.ensure_current(query).await?;
                }
                let body = read(call()).await?;
                self.with_age(query, json_response(StatusCode::OK, body))
            }
            ApiCallSemantics::Watch => {
                let query = self.query()?;
                let fetch = || async {
                    self.ensure_current(query).await?;
                    call().await
                };
                let response = self.respond_if_changed(query, fetch).await;
                self.with_age(query, response)
            }
            ApiCallSemantics::LocalWatch => self.respond_if_changed(self.query()?, call).await,
            ApiCallSemantics::Query | ApiCallSemantics::SlowQuery => {
                json_response(StatusCode::OK, read_within(kind.time_limit(), call()).await?)
            }
            ApiCallSemantics::Write | ApiCallSemantics::SlowWrite => {
                json_response(StatusCode::OK, write(kind, call()).await?)
            }
            ApiCallSemantics::Create | ApiCallSemantics::SlowCreate => {
                json_response(StatusCode::CREATED, write(kind, call()).await?)
            }
            ApiCallSemantics::Start => json_response(StatusCode::ACCEPTED, write(kind, call()).await?),
        }
    }

    /// Ensures that the next read is current, unless the client allows stale reads.
    async fn ensure_current(&self, query: &ReadQuery) -> Result<(), ApiError> {
        if query.stale { Ok(()) } else { read(self.context.backend.ensure_current()).await }
    }

    /// Adds the age header to the response of a stale read.
    fn with_age(&self, query: &ReadQuery, response: HandlerResult) -> HandlerResult {
        let mut response = response?;
        if query.stale {
            let age = self.context.backend.age_ms().map_or(HeaderValue::from_static(AGE_UNKNOWN), HeaderValue::from);
            response.headers_mut().insert(AGE_HEADER, age);
        }
        Ok(response)
    }

    /// Rereads until `idle` is false or the query's wait expires, and returns the last value.
    pub(crate) async fn long_poll<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        query: &ReadQuery,
        idle: impl Fn(&T) -> bool,
        fetch: impl Fn() -> F,
    ) -> Result<T, ApiError> {
        let ApiServerContext { backend, stop, .. } = &self.context;
        let end = Instant::now() + Duration::from_millis(query.wait_ms.min(WAIT_MS_MAX));
        // Subscribe before the first read, so that no change is missed.
        let mut changes = backend.changes();
        loop {
            changes.borrow_and_update();
            let found = read(fetch()).await?;
            if !idle(&found) || Instant::now() >= end || stop.is_cancelled() {
                return Ok(found);
            }

            // Changes on other nodes do not fire `changes`, so the timer rereads for them.
            let next_poll = end.min(Instant::now() + Duration::from_millis(REREAD_MS));
            tokio::select! {
                () = stop.cancelled() => {}
                Ok(()) = changes.changed() => {}
                () = time::sleep_until(next_poll) => {}
            }
        }
    }

    /// Responds once the result of `fetch` differs from the client's `ETag`, or with `304` when the wait expires.
    async fn respond_if_changed<F>(&self, query: &ReadQuery, fetch: impl Fn() -> F) -> HandlerResult
    where
        F: Future<Output = Result<Vec<u8>, ApiError>>,
    {
        let client_tag = self.headers.get(header::IF_NONE_MATCH);
        let fetch = || async {
            let body = fetch().await?;
            let tag = etag(&body)?;
            Ok((body, tag))
        };
        let is_unchanged = |(_, tag): &(Vec<u8>, HeaderValue)| client_tag == Some(tag);
        let (body, tag) = self.long_poll(query, is_unchanged, fetch).await?;

        if client_tag == Some(&tag) {
            return Ok((StatusCode::NOT_MODIFIED, [(header::ETAG, tag)]).into_response());
        }
        Ok(([(header::ETAG, tag)], json_response(StatusCode::OK, body)?).into_response())
    }
}

/// Runs a read with a timeout.
pub async fn read<T>(work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
    read_within(ApiCallSemantics::Read.time_limit(), work).await
}

async fn read_within<T>(limit: Duration, work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
    time::timeout(limit, work).await.unwrap_or_else(|_| {
        Err(ApiError::new(ErrorCode::Timeout, format!("no response within {} s", limit.as_secs()))
            .hint("see `pollux cluster status` for the cause"))
    })
}

/// Runs a write with a timeout, after which its outcome is unknown: it may still commit.
pub(crate) async fn write<T>(
    kind: ApiCallSemantics,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let limit = kind.time_limit();
    time::timeout(limit, work).await.unwrap_or_else(|_| {
        let message = format!("no response within {} s: the change may or may not have happened", limit.as_secs());
        Err(ApiError::unknown(message)
            .hint("check the state (`pollux vm show`, `pollux volume show`, `pollux op list`) before you try again"))
    })
}

/// Runs `work` on a thread of its own, so that it holds up no other task. For work that grows with the cluster.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    pollux_panics::spawn_blocking(crate::caller::bind(work))
        .await
        .map_err(|error| ApiError::internal(error.to_string()))
}

/// [`encode`] for a value that grows with the cluster.
pub(crate) async fn encode_large<T: Serialize + Send + 'static>(value: T) -> Result<Vec<u8>, ApiError> {
    blocking(move || encode(&value)).await?
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, ApiError> {
    serde_json::to_vec(value).map_err(|error| ApiError::internal(format!("cannot encode the response: {error}")))
}

fn etag(body: &[u8]) -> Result<HeaderValue, ApiError> {
    let mut hasher = DefaultHasher::new();
    body.hash(&mut hasher);
    HeaderValue::from_str(&format!("\"{:016x}\"", hasher.finish()))
        .map_err(|error| ApiError::internal(error.to_string()))
}

pub(crate) fn json<T: Serialize>(status: StatusCode, value: &T) -> HandlerResult {
    json_response(status, encode(value)?)
}

pub(crate) fn json_response(status: StatusCode, body: Vec<u8>) -> HandlerResult {
    Ok((status, [(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))], body).into_response())
}

impl From<ApiError> for ErrorResponse {
    fn from(error: ApiError) -> Self {
        Self(error)
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        let Self(error) = self;
        let status = StatusCode::from_u16(error.kind.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        json(status, &error).unwrap_or_else(|_| status.into_response())
    }
}

/// A JSON body, as [`request_codec::body`] reads it.
pub(crate) struct JsonRequestBody<T>(pub(crate) T);

impl<T: DeserializeOwned> FromRequest<ApiServerContext> for JsonRequestBody<T> {
    type Rejection = ErrorResponse;

    async fn from_request(request: Request, context: &ApiServerContext) -> Result<Self, ErrorResponse> {
        let read = Bytes::from_request(request, context);
        let bytes = time::timeout(Duration::from_millis(REQUEST_MS_MAX), read)
            .await
            .map_err(|_| ApiError::invalid("the body of the request did not arrive in time"))?
            .map_err(|error| ApiError::invalid(format!("the request's body: {}", error.body_text())))?;
        Ok(Self(request_codec::body(&bytes)?))
    }
}

#[cfg(test)]
mod tests {
    use pollux_api::ErrorKind;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_timed_out_write_has_an_unknown_outcome() {
        let hanging = std::future::pending::<Result<(), ApiError>>;
        let change = write(ApiCallSemantics::Write, hanging()).await.unwrap_err();
        assert_eq!(change.kind, ErrorKind::Unknown);
        assert!(change.todo.contains("before you try again"), "{change:?}");
        assert_eq!(read(hanging()).await.unwrap_err().kind, ErrorKind::Unavailable);
    }
}
