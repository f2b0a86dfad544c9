//! The answer to a verb: its role, deadlines, waiting, bodies.

use std::{
    collections::hash_map::DefaultHasher,
    convert::Infallible,
    future::Future,
    hash::{Hash, Hasher},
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
    request::{self, ReadQuery},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::Semaphore,
    time::{self, Instant},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{Backend, REREAD_MS};

/// The role of a verb for its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Shows the current state, for which it needs a quorum; or, if the client is content with that, the last that this node knew.
    Shows,
    /// The same. A client that has seen it can wait until it differs.
    Waits,
    /// Shows what this node knows, with or without a quorum.
    Tells,
    /// Shows work of one daemon, with or without a quorum. A client that has seen it can wait until it differs.
    Follows,
    /// Finds something out, and changes nothing.
    Asks,
    /// Changes something. Without an answer in time the outcome is unknown, because it may be committed later.
    Does,
    /// The same, and something new is there.
    Creates,
    /// The same, and the effect comes after the answer.
    Begins,
    /// Like [`Self::Creates`], with time to clone volumes.
    Clones,
    /// Like [`Self::Does`], with time to clone volumes.
    Restores,
}

impl Role {
    /// The time that it may take beyond [`REQUEST_MS_MAX`].
    pub(crate) const fn extra_time(self) -> Duration {
        Duration::from_millis(if matches!(self, Self::Clones | Self::Restores) { CLONE_MS_MAX } else { 0 })
    }

    /// True if it takes a [`ReadQuery`].
    pub(crate) const fn reads(self) -> bool {
        matches!(self, Self::Shows | Self::Waits | Self::Tells | Self::Follows)
    }
}

/// The common context of all requests.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) stop: CancellationToken,
    /// Consoles outlive the request that asked for them.
    pub(crate) tasks: TaskTracker,
    pub(crate) consoles: Arc<Semaphore>,
}

/// An error as an answer.
pub(crate) struct Refused(pub(crate) ApiError);

pub(crate) type Answer = Result<Response, Refused>;

/// A call of the backend, with what it returns as JSON.
pub(crate) type Call<'a> = dyn Fn() -> BoxFuture<'a, Result<Vec<u8>, ApiError>> + Sync + 'a;

/// A request, without its path and its body.
pub(crate) struct Asked {
    pub(crate) context: Context,
    headers: HeaderMap,
    query: Result<ReadQuery, ApiError>,
}

impl FromRequestParts<Context> for Asked {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, context: &Context) -> Result<Self, Infallible> {
        let query = Query::try_from_uri(&parts.uri).map(|Query(query)| query);
        let query = query.map_err(|error| ApiError::invalid(error.body_text()));
        Ok(Self { context: context.clone(), headers: parts.headers.clone(), query })
    }
}

impl Asked {
    /// The query of a read.
    pub(crate) fn query(&self) -> Result<&ReadQuery, ApiError> {
        self.query.as_ref().map_err(Clone::clone)
    }

    /// Answers with what `call` returns, in the way of this role.
    pub(crate) async fn answer(&self, role: Role, call: &Call<'_>) -> Answer {
        match role {
            Role::Tells | Role::Shows => {
                let query = self.query()?;
                if role == Role::Shows {
                    self.current(query).await?;
                }
                self.aged(query, in_json(StatusCode::OK, read(call()).await?))
            }
            Role::Waits => {
                let query = self.query()?;
                let look = || async {
                    self.current(query).await?;
                    call().await
                };
                self.aged(query, self.unless_same(query, look).await)
            }
            Role::Follows => self.unless_same(self.query()?, call).await,
            Role::Asks => in_json(StatusCode::OK, read(call()).await?),
            Role::Does | Role::Restores => in_json(StatusCode::OK, write(role, call()).await?),
            Role::Creates | Role::Clones => in_json(StatusCode::CREATED, write(role, call()).await?),
            Role::Begins => in_json(StatusCode::ACCEPTED, write(role, call()).await?),
        }
    }

    /// Makes sure that the next read is current, unless the client is content with less.
    async fn current(&self, query: &ReadQuery) -> Result<(), ApiError> {
        if query.stale { Ok(()) } else { read(self.context.backend.current()).await }
    }

    /// Says beside an answer that may be old how old it may be.
    fn aged(&self, query: &ReadQuery, answer: Answer) -> Answer {
        let mut answer = answer?;
        if query.stale {
            let age = self.context.backend.age_ms().map_or(HeaderValue::from_static(AGE_UNKNOWN), HeaderValue::from);
            answer.headers_mut().insert(AGE_HEADER, age);
        }
        Ok(answer)
    }

    /// Read until `idle` says no or the query's time is over, and answer with the last that was read.
    pub(crate) async fn until<T, F>(
        &self,
        query: &ReadQuery,
        idle: impl Fn(&T) -> bool,
        look: impl Fn() -> F,
    ) -> Result<T, ApiError>
    where
        F: Future<Output = Result<T, ApiError>>,
    {
        let Context { backend, stop, .. } = &self.context;
        let end = Instant::now() + Duration::from_millis(query.wait_ms.min(WAIT_MS_MAX));
        // Taken before the first look, so that no change can fall between looking and waiting.
        let mut changes = backend.changes();
        loop {
            changes.borrow_and_update();
            let found = read(look()).await?;
            if !idle(&found) || Instant::now() >= end || stop.is_cancelled() {
                return Ok(found);
            }
            let again = end.min(Instant::now() + Duration::from_millis(REREAD_MS));
            tokio::select! {
                () = stop.cancelled() => {}
                Ok(()) = changes.changed() => {}
                () = time::sleep_until(again) => {}
            }
        }
    }

    /// Answer with what `look` finds, once it differs from what the client has seen; `304` if it does not in time.
    async fn unless_same<F>(&self, query: &ReadQuery, look: impl Fn() -> F) -> Answer
    where
        F: Future<Output = Result<Vec<u8>, ApiError>>,
    {
        let seen = self.headers.get(header::IF_NONE_MATCH);
        let look = || async {
            let body = look().await?;
            let tag = tag_of(&body)?;
            Ok((body, tag))
        };
        let same = |found: &(Vec<u8>, HeaderValue)| seen == Some(&found.1);
        let found = self.until(query, same, look).await?;
        if same(&found) {
            return Ok((StatusCode::NOT_MODIFIED, [(header::ETAG, found.1)]).into_response());
        }
        let headers = [(header::CONTENT_TYPE, HeaderValue::from_static("application/json")), (header::ETAG, found.1)];
        Ok((headers, found.0).into_response())
    }
}

/// A read that ends in time.
pub(crate) async fn read<T>(work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
    time::timeout(Duration::from_millis(REQUEST_MS_MAX), work).await.unwrap_or_else(|_| {
        Err(ApiError::new(ErrorCode::Timeout, format!("no answer within {} s", REQUEST_MS_MAX / 1000))
            .todo("see `pollux cluster status` for the cause"))
    })
}

/// A change that ends in time. One that does not has an unknown outcome: it may be committed later.
pub(crate) async fn write<T>(role: Role, work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
    let limit = Duration::from_millis(REQUEST_MS_MAX) + role.extra_time();
    time::timeout(limit, work).await.unwrap_or_else(|_| {
        Err(ApiError::unknown(format!(
            "no answer within {} s: the change may or may not have happened",
            limit.as_secs()
        ))
        .todo("check the state (`pollux vm show`, `pollux volume show`, `pollux op list`) before you try again"))
    })
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, ApiError> {
    serde_json::to_vec(value).map_err(|error| ApiError::internal(format!("the answer does not encode: {error}")))
}

fn tag_of(body: &[u8]) -> Result<HeaderValue, ApiError> {
    let mut hasher = DefaultHasher::new();
    body.hash(&mut hasher);
    HeaderValue::from_str(&format!("\"{:016x}\"", hasher.finish()))
        .map_err(|error| ApiError::internal(error.to_string()))
}

pub(crate) fn json<T: Serialize>(status: StatusCode, value: &T) -> Answer {
    in_json(status, encode(value)?)
}

fn in_json(status: StatusCode, body: Vec<u8>) -> Answer {
    Ok((status, [(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))], body).into_response())
}

impl From<ApiError> for Refused {
    fn from(error: ApiError) -> Self {
        Self(error)
    }
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.kind.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        json(status, &self.0).unwrap_or_else(|_| status.into_response())
    }
}

/// A JSON body, as [`request::body`] reads it.
pub(crate) struct Body<T>(pub(crate) T);

impl<T: DeserializeOwned> FromRequest<Context> for Body<T> {
    type Rejection = Refused;

    async fn from_request(request: Request, context: &Context) -> Result<Self, Refused> {
        let read = Bytes::from_request(request, context);
        let bytes = time::timeout(Duration::from_millis(REQUEST_MS_MAX), read)
            .await
            .map_err(|_| ApiError::invalid("the body of the request did not arrive in time"))?
            .map_err(|error| ApiError::invalid(format!("the request's body: {}", error.body_text())))?;
        Ok(Self(request::body(&bytes)?))
    }
}

#[cfg(test)]
mod tests {
    use pollux_api::ErrorKind;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_change_without_an_answer_has_an_unknown_outcome_and_a_read_none() {
        let silent = std::future::pending::<Result<(), ApiError>>;
        let change = write(Role::Does, silent()).await.unwrap_err();
        assert_eq!(change.kind, ErrorKind::Unknown);
        assert!(change.todo.contains("before you try again"), "{change:?}");
        assert_eq!(read(silent()).await.unwrap_err().kind, ErrorKind::Unavailable);
    }
}
