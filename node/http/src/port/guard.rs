//! Stands before every route of the port (safety rule 28).

use std::{net::IpAddr, sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    extract::{MatchedPath, Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, header},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::post,
};
use pollux_api::{ApiError, ErrorCode, UserRole, UserView};
use pollux_trust::{Key, Secret};
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    audit::Line,
    limits::{Refusals, Turns},
    page,
    sessions::{Hash, SESSION_FOR, Sessions},
};
use crate::{
    Backend,
    answering::{Answer, Refused, json, read},
    caller::{self, Revoked},
    routes,
};

/// The route by which a browser exchanges a key for a cookie, and gives that back.
const SESSION: &str = "/v1/session";
/// Browsers let only this host set a cookie with such a name, and send it over TLS only.
const COOKIE: &str = "__Host-pollux";
const COOKIE_TERMS: &str = "Path=/; Secure; HttpOnly; SameSite=Strict";
/// Time for which an address with many refusals waits for the next.
const PAUSE: Duration = Duration::from_secs(1);
/// Time for which a node without a leader goes by the users that it knows, in milliseconds.
const CUT_OFF_MS_MAX: u64 = 60_000;
/// A guest chooses what its console's log says: no browser may run that, or keep it. The page and its files say otherwise.
const HEADERS: [(header::HeaderName, &str); 3] = [
    (header::CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::CACHE_CONTROL, "no-store"),
];

/// The address of a connection's client.
#[derive(Debug, Clone, Copy)]
pub(super) struct Peer(pub(super) IpAddr);

/// The secret with which a request came.
#[derive(Debug, Clone, Copy)]
enum Proof {
    Key(Hash),
    Cookie(Hash),
}

struct Guard {
    backend: Arc<dyn Backend>,
    sessions: Sessions,
    refusals: Refusals,
    turns: Turns,
}

/// The same routes for users only, and those of sessions.
pub(super) fn guarded(routes: Router, backend: Arc<dyn Backend>) -> Router {
    let guard = Arc::new(Guard {
        backend,
        sessions: Sessions::default(),
        refusals: Refusals::default(),
        turns: Turns::default(),
    });
    routes
        .route(SESSION, post(sign_in).delete(sign_out).with_state(guard.clone()))
        .layer(from_fn_with_state(guard, admit))
}

async fn admit(
    State(guard): State<Arc<Guard>>,
    Extension(Peer(from)): Extension<Peer>,
    request: Request,
    next: Next,
) -> Response {
    let mut answer = guard.answer(from, request, next).await;
    for (name, value) in HEADERS {
        answer.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    if answer.status() == StatusCode::UNAUTHORIZED {
        answer.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        // A stranger keeps no place.
        answer.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    answer
}

impl Guard {
    fn user(&self, proof: Proof) -> Option<UserView> {
        match proof {
            Proof::Key(key) => self.backend.user_with(&key),
            Proof::Cookie(cookie) => self.backend.user_with(&self.sessions.key_of(&cookie)?),
        }
    }

    /// A node that is cut off cannot hear that a key was withdrawn. After a while it shows no more than viewers see.
    fn is_in_touch(&self, least: UserRole) -> Result<(), ApiError> {
        if least == UserRole::Viewer || self.backend.age_ms().is_some_and(|age| age <= CUT_OFF_MS_MAX) {
            return Ok(());
        }
        Err(ApiError::new(
            ErrorCode::NoQuorum,
            "this node has no contact with the cluster, and cannot know whether your key still counts",
        )
        .todo("use another node, or the command line on this host"))
    }

    async fn answer(self: Arc<Self>, from: IpAddr, mut request: Request, next: Next) -> Response {
        // A client needs this before it can decide to send its key.
        if request.method() == Method::GET && request.uri().path() == crate::remote::REVOKED {
            return ([(header::CONNECTION, "close")], json(StatusCode::OK, &self.backend.revocations()))
                .into_response();
        }
        let is_page = is_for_page(&request);
        let path = request.extensions().get::<MatchedPath>().map(|path| path.as_str().to_owned());
        // Each user gets the pages, and the answer that there is no such route.
        let route = path.filter(|path| path != SESSION && path != page::FILES && !is_page);
        let least = route.as_ref().map_or(UserRole::Viewer, |path| routes::least_user(request.method(), path));
        let changes = ![Method::GET, Method::HEAD].contains(request.method());
        let known = proof(request.headers()).and_then(|proof| Some((proof, self.user(proof)?)));
        let Some((proof, user)) = known else { return self.turn_away(from, request).await };
        sleep_until(self.turns.next(&user.name, Instant::now())).await;
        let is_current = match route {
            Some(_) if changes => read(self.backend.current()).await,
            _ => self.is_in_touch(least),
        };
        if let Err(error) = is_current {
            return Refused(error).into_response();
        }
        // This node may have just heard that the user is gone.
        let Some(user) = self.user(proof) else { return self.turn_away(from, request).await };
        let acts = changes || request.headers().contains_key(header::UPGRADE);
        let what = format!("call {} {}", request.method(), route.unwrap_or_default());
        // A link may lead here from anywhere: the other site cannot read the page, or put it into a frame.
        let is_link = is_page && request.headers().get("sec-fetch-dest").is_some_and(|into| into == "document");
        let origin = if is_link { Ok(()) } else { is_own_page(request.headers(), proof, acts) };
        let allowed = origin.and_then(|()| caller::may(&user, least, &what));
        let mut line = (acts || allowed.is_err()).then(|| Line::of(&user.name, from, &request));
        let answer = match allowed {
            Ok(()) => {
                let is_revoked =
                    move || self.is_in_touch(least).is_err() || self.user(proof).is_none_or(|user| user.role < least);
                request.extensions_mut().insert(Revoked(Some(Arc::new(is_revoked))));
                request.extensions_mut().insert(proof);
                caller::work_for(Some(user), next.run(request)).await
            }
            Err(error) => Refused(error).into_response(),
        };
        line.iter_mut().for_each(|line| line.status = Some(answer.status()));
        answer
    }

    /// A key is too long to be guessed, so nobody is locked out. The pause and the silence protect the log.
    async fn turn_away(&self, from: IpAddr, request: Request) -> Response {
        if let Some(file) = page::public_file(request.uri().path()).filter(|_| request.method() == Method::GET) {
            return ([(header::CONNECTION, "close")], file).into_response();
        }
        let why = if request.headers().contains_key(header::AUTHORIZATION) {
            "the cluster does not know this key: it was replaced, its user was removed, or it is of another cluster"
        } else {
            "the request has no key, and no session that lasts"
        };
        if self.refusals.are_few(from, Instant::now()) {
            Line::of("", from, &request).status = Some(StatusCode::UNAUTHORIZED);
        } else {
            sleep(PAUSE).await;
        }
        if is_for_page(&request) {
            return page::sign_in(request.headers());
        }
        let error = ApiError::new(ErrorCode::Unauthenticated, why);
        Refused(error.todo("an admin makes a key with `pollux user add NAME` or `pollux user key NAME`"))
            .into_response()
    }
}

fn is_for_page(request: &Request) -> bool {
    request.extensions().get::<MatchedPath>().is_some_and(|route| page::is_page(request.method(), route.as_str()))
}

/// A key counts before a cookie, also a wrong one.
fn proof(headers: &HeaderMap) -> Option<Proof> {
    if let Some(authorization) = headers.get(header::AUTHORIZATION) {
        let (scheme, key) = authorization.to_str().ok()?.split_once(' ')?;
        let key = key.parse::<Key>().ok().filter(|_| scheme.eq_ignore_ascii_case("bearer"))?;
        return Some(Proof::Key(key.secret.hash()));
    }
    let cookies = headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let ours = cookies
        .filter_map(|cookie| str::from_utf8(cookie).ok()?.trim().strip_prefix(COOKIE)?.strip_prefix('='))
        .next()?;
    Some(Proof::Cookie(ours.parse::<Secret>().ok()?.hash()))
}

/// Refuses what a page of another origin has a browser send. That adds the cookie for any port of this host, and for pages next door.
fn is_own_page(headers: &HeaderMap, proof: Proof, acts: bool) -> Result<(), ApiError> {
    let own = headers.get(header::HOST).map(|host| [b"https://", host.as_bytes()].concat());
    let is_own = match headers.get(header::ORIGIN) {
        Some(origin) => own.is_some_and(|own| own.eq_ignore_ascii_case(origin.as_bytes())),
        None => !acts || matches!(proof, Proof::Key(_)),
    };
    if is_own && headers.get("sec-fetch-site").is_none_or(|site| site == "same-origin" || site == "none") {
        return Ok(());
    }
    Err(ApiError::new(ErrorCode::CrossOriginRequest, "the request comes from a page that this node has not served")
        .todo("programs send a key in the header `Authorization: Bearer KEY`, and no `Origin`"))
}

async fn sign_in(State(guard): State<Arc<Guard>>, Extension(proof): Extension<Proof>) -> Answer {
    let Proof::Key(key) = proof else {
        return Err(ApiError::new(
            ErrorCode::Unauthenticated,
            "a session begins with a key, and cannot prolong itself",
        )
        .into());
    };
    let secret = Secret::random().ok_or_else(|| ApiError::internal("this host has no random numbers"))?;
    guard.sessions.begin(&secret, key);
    with_cookie(&secret.to_string(), SESSION_FOR, json(StatusCode::CREATED, &caller::current()))
}

async fn sign_out(State(guard): State<Arc<Guard>>, Extension(proof): Extension<Proof>) -> Answer {
    if let Proof::Cookie(cookie) = proof {
        guard.sessions.end(&cookie);
    }
    with_cookie("", Duration::ZERO, json(StatusCode::OK, &caller::current()))
}

fn with_cookie(value: &str, time: Duration, answer: Answer) -> Answer {
    let cookie = format!("{COOKIE}={value}; Max-Age={}; {COOKIE_TERMS}", time.as_secs());
    Ok(([(header::SET_COOKIE, cookie)], answer?).into_response())
}
