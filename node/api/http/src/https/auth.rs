//! Authenticates and authorizes every HTTPS request (safety rule 28).

use std::{net::IpAddr, sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    extract::{MatchedPath, Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, header},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::post,
};
use pollux_api::{ApiError, ErrorCode, SSO_CALLBACK_PATH, SSO_START_PATH, UserRole, UserView};
use pollux_auth::ApiKeyWithCaPin;
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    audit::AuditRecord,
    cookies::{SESSION_COOKIE, new_secret},
    limits::{AuthFailures, UserRequestRateLimiter},
    sessions::{BrowserSessions, SESSION_TTL, SecretHash},
    single_sign_on,
};
use crate::{
    ApiBackend,
    caller::{self, UserRevocationCheck},
    dispatch::{ErrorResponse, HandlerResult, json, read},
    routes,
};

/// The route at which a browser exchanges a key for a session cookie, and signs out.
const SESSION: &str = "/v1/session";
/// Response delay for an address with many failed attempts.
const FAILURE_DELAY: Duration = Duration::from_secs(1);
/// How long a node without a leader trusts its user list, in milliseconds.
const NO_LEADER_MS_MAX: u64 = 60_000;
/// The guest controls its console log, so browsers must neither execute nor cache it. The web UI overrides these.
const HEADERS: [(header::HeaderName, &str); 3] = [
    (header::CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::CACHE_CONTROL, "no-store"),
];

/// The address of a connection's client.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClientAddress(pub(super) IpAddr);

/// The secret with which a request came.
#[derive(Debug, Clone, Copy)]
enum RequestCredential {
    Key(SecretHash),
    Cookie(SecretHash),
}

/// The web UI that is served beside the API.
#[derive(Debug, Clone, Copy)]
pub struct WebUi {
    /// Builds its routes, which require authentication.
    pub routes: fn(Arc<dyn ApiBackend>) -> Router,
    /// The route of its scripts and styles.
    pub assets_route: &'static str,
    /// True if the route is one of its pages.
    pub is_page: fn(&Method, &str) -> bool,
    /// The page for a client that has not signed in.
    pub sign_in: fn(SignInPage) -> Response,
    /// The file at a path, if it is served without authentication.
    pub public_file: fn(&str) -> Option<Response>,
}

/// The content of the sign-in page.
#[derive(Debug, Clone, Default)]
pub struct SignInPage {
    /// True if a link on another site led here. Browsers then omit the cookie, so the page retries once.
    pub by_link: bool,
    /// True if it offers single sign-on.
    pub has_provider: bool,
    /// The reason why single sign-on has failed.
    pub failure: Option<ApiError>,
}

struct HttpsAuthenticator {
    web_ui: WebUi,
    backend: Arc<dyn ApiBackend>,
    sessions: BrowserSessions,
    failures: AuthFailures,
    rate_limiter: UserRequestRateLimiter,
}

/// The facts about a request that decide who may make it.
struct RequestedAccess {
    /// The API route. `None` for what any user may reach: the web UI, the session route, or a 404.
    api_route: Option<String>,
    min_role: UserRole,
    is_page: bool,
    is_write: bool,
    /// True for a write, and for an upgrade to a console or screen.
    has_effects: bool,
}

impl RequestedAccess {
    fn of(request: &Request, web_ui: WebUi) -> Self {
        let is_page = is_for_page(web_ui, request);
        let is_api_route = |route: &str| !is_page && route != SESSION && route != web_ui.assets_route;
        let api_route = match request.extensions().get::<MatchedPath>() {
            Some(route) if is_api_route(route.as_str()) => Some(route.as_str().to_owned()),
            _ => None,
        };
        let min_role = match &api_route {
            Some(route) => routes::min_role(request.method(), route),
            None => UserRole::Viewer,
        };
        let is_write = ![Method::GET, Method::HEAD].contains(request.method());
        let has_effects = is_write || request.headers().contains_key(header::UPGRADE);
        Self { api_route, min_role, is_page, is_write, has_effects }
    }

    /// Checks the request's origin, then the user's role, then the limits of that role (safety rule 34).
    fn authorize(&self, user: &UserView, credential: RequestCredential, request: &Request) -> Result<(), ApiError> {
        // A link may lead here from anywhere: the other site cannot read the page, or put it into a frame.
        let is_link = self.is_page && request.headers().get("sec-fetch-dest").is_some_and(|into| into == "document");
        if !is_link {
            check_origin(request.headers(), credential, self.has_effects)?;
        }

        let what = format!("call {} {}", request.method(), self.api_route.as_deref().unwrap_or_default());
        caller::check_role(user, self.min_role, &what)?;

        let method = if request.method() == Method::HEAD { "GET" } else { request.method().as_str() };
        if let Some(route) = &self.api_route
            && !crate::is_open_to_limited_users(method, route)
        {
            caller::check_unlimited(user, &what)?;
        }
        Ok(())
    }
}

/// Puts the routes behind authentication, and adds the session route.
pub(super) fn with_auth(routes: Router, backend: Arc<dyn ApiBackend>, web_ui: WebUi) -> Router {
    let auth = Arc::new(HttpsAuthenticator {
        web_ui,
        backend,
        sessions: BrowserSessions::default(),
        failures: AuthFailures::default(),
        rate_limiter: UserRequestRateLimiter::default(),
    });
    let session = post(sign_in).delete(sign_out).with_state(auth.clone());
    routes.route(SESSION, session).layer(from_fn_with_state(auth, admit))
}

async fn admit(
    State(auth): State<Arc<HttpsAuthenticator>>,
    Extension(ClientAddress(from)): Extension<ClientAddress>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = auth.handle(from, request, next).await;
    for (name, value) in HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    if response.status() == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        // An unauthenticated client must not hold a connection slot.
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

impl HttpsAuthenticator {
    fn user(&self, credential: RequestCredential) -> Option<UserView> {
        let key = match credential {
            RequestCredential::Key(key) => key,
            // A session is in the cluster state, or else only on this node.
            RequestCredential::Cookie(cookie) => {
                self.backend.key_of_session(&cookie).or_else(|| self.sessions.key_of(&cookie))?
            }
        };
        self.backend.user_by_key(&key)
    }

    /// A partitioned node cannot learn that a key was revoked, so after a while it allows only viewer access.
    fn check_leader_contact(&self, min_role: UserRole) -> Result<(), ApiError> {
        if min_role == UserRole::Viewer || self.backend.age_ms().is_some_and(|age| age <= NO_LEADER_MS_MAX) {
            return Ok(());
        }
        let message = "this node has no contact with the cluster, and cannot confirm that your key is still valid";
        Err(ApiError::new(ErrorCode::NoQuorum, message).hint("use another node, or the command line on this host"))
    }

    async fn handle(self: Arc<Self>, from: IpAddr, mut request: Request, next: Next) -> Response {
        // A client needs this before it can decide to send its key.
        if request.method() == Method::GET && request.uri().path() == crate::remote_cluster::REVOKED {
            let revocations = json(StatusCode::OK, &self.backend.revocations());
            return ([(header::CONNECTION, "close")], revocations).into_response();
        }
        if request.method() == Method::GET && [SSO_START_PATH, SSO_CALLBACK_PATH].contains(&request.uri().path()) {
            // Nobody has signed in yet, and each request costs one to the provider.
            if !self.failures.allow(from, Instant::now()) {
                sleep(FAILURE_DELAY).await;
            }
            return single_sign_on::serve(&*self.backend, self.web_ui, from, request).await;
        }

        let access = RequestedAccess::of(&request, self.web_ui);
        let Some(credential) = extract_credential(request.headers()) else {
            return self.reject_unauthenticated(from, request).await;
        };
        let Some(user) = self.user(credential) else { return self.reject_unauthenticated(from, request).await };
        sleep_until(self.rate_limiter.next(&user.name, Instant::now())).await;

        if let Err(error) = self.check_user_list_is_current(&access).await {
            return ErrorResponse(error).into_response();
        }
        // The user's removal may just have been applied.
        let Some(user) = self.user(credential) else { return self.reject_unauthenticated(from, request).await };

        let allowed = access.authorize(&user, credential, &request);
        // The record is made before the handler runs, so that it is logged even if the client disconnects.
        let is_audited = access.has_effects || allowed.is_err();
        let mut record = if is_audited { Some(AuditRecord::new(&user.name, from, &request)) } else { None };
        let response = match allowed {
            Ok(()) => {
                let revocation_check = self.revocation_check(credential, &user, access.min_role, request.uri().path());
                request.extensions_mut().insert(revocation_check);
                request.extensions_mut().insert(credential);
                caller::run_as(Some(user), next.run(request)).await
            }
            Err(error) => ErrorResponse(error).into_response(),
        };
        if let Some(record) = &mut record {
            record.status = Some(response.status());
        }
        response
    }

    /// A change waits until this node has applied every revocation. Other requests, such as a sign-in, must also work
    /// without a quorum.
    async fn check_user_list_is_current(&self, access: &RequestedAccess) -> Result<(), ApiError> {
        if access.is_write && access.api_route.is_some() {
            read(self.backend.ensure_current()).await
        } else {
            self.check_leader_contact(access.min_role)
        }
    }

    /// The check that closes a console or screen at `path` once its user could no longer reopen it.
    fn revocation_check(
        self: Arc<Self>,
        credential: RequestCredential,
        user: &UserView,
        min_role: UserRole,
        path: &str,
    ) -> UserRevocationCheck {
        let original_tags = user.tags.clone();
        let vm = vm_in_path(path).and_then(|name| self.backend.vm_id(&name));
        UserRevocationCheck::new(move || {
            if self.check_leader_contact(min_role).is_err() {
                return true;
            }
            let Some(user) = self.user(credential) else { return true };
            if user.role < min_role {
                return true;
            }
            match vm {
                Some(vm) => !self.backend.may_see_vm(&user, vm),
                // Without a VM to check, any change of the user's tags ends the connection.
                None => user.tags != original_tags,
            }
        })
    }

    /// Keys are too long to guess, so there is no lockout. Delaying and not logging repeated failures protects the log.
    async fn reject_unauthenticated(&self, from: IpAddr, request: Request) -> Response {
        if request.method() == Method::GET
            && let Some(file) = (self.web_ui.public_file)(request.uri().path())
        {
            return ([(header::CONNECTION, "close")], file).into_response();
        }

        if self.failures.allow(from, Instant::now()) {
            let mut record = AuditRecord::new("", from, &request);
            record.status = Some(StatusCode::UNAUTHORIZED);
            // Dropping the record logs it.
            drop(record);
        } else {
            sleep(FAILURE_DELAY).await;
        }

        if is_for_page(self.web_ui, &request) {
            let by_link = request.headers().get("sec-fetch-site").is_some_and(|site| site == "cross-site");
            let page = SignInPage { by_link, has_provider: self.backend.has_provider(), failure: None };
            return (self.web_ui.sign_in)(page);
        }

        let message = if request.headers().contains_key(header::AUTHORIZATION) {
            "the cluster does not know this key: it was replaced, its user was removed, or it belongs to another \
             cluster"
        } else {
            "the request has no key, and no valid session"
        };
        let error = ApiError::new(ErrorCode::Unauthenticated, message);
        ErrorResponse(error.hint("an admin creates a key with `pollux user add NAME` or `pollux user key NAME`"))
            .into_response()
    }
}

/// The VM whose console or screen a request opens.
fn vm_in_path(path: &str) -> Option<String> {
    let (name, _) = path.strip_prefix("/v1/vms/")?.split_once('/')?;
    Some(percent_encoding::percent_decode_str(name).decode_utf8_lossy().into_owned())
}

fn is_for_page(web_ui: WebUi, request: &Request) -> bool {
    request.extensions().get::<MatchedPath>().is_some_and(|route| (web_ui.is_page)(request.method(), route.as_str()))
}

/// A key, even an invalid one, takes precedence over a cookie.
fn extract_credential(headers: &HeaderMap) -> Option<RequestCredential> {
    if let Some(authorization) = headers.get(header::AUTHORIZATION) {
        let (scheme, key) = authorization.to_str().ok()?.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("bearer") {
            return None;
        }
        let key = key.parse::<ApiKeyWithCaPin>().ok()?;
        return Some(RequestCredential::Key(key.secret.hash()));
    }
    Some(RequestCredential::Cookie(SESSION_COOKIE.read(headers)?.hash()))
}

/// Rejects cross-origin requests: browsers also send the cookie from other ports of this host, and from sibling
/// domains.
fn check_origin(headers: &HeaderMap, credential: RequestCredential, has_effects: bool) -> Result<(), ApiError> {
    let own_origin = headers.get(header::HOST).map(|host| [b"https://", host.as_bytes()].concat());
    let is_origin_allowed = match headers.get(header::ORIGIN) {
        Some(origin) => own_origin.is_some_and(|own| own.eq_ignore_ascii_case(origin.as_bytes())),
        // A browser adds the cookie by itself, but never a key. So only a cookie needs the origin for its effects.
        None => !has_effects || matches!(credential, RequestCredential::Key(_)),
    };
    let is_site_allowed = headers.get("sec-fetch-site").is_none_or(|site| site == "same-origin" || site == "none");
    if is_origin_allowed && is_site_allowed {
        return Ok(());
    }
    Err(ApiError::new(ErrorCode::CrossOriginRequest, "the request comes from a page that this node has not served")
        .hint("programs send a key in the header `Authorization: Bearer KEY`, and no `Origin`"))
}

async fn sign_in(
    State(auth): State<Arc<HttpsAuthenticator>>,
    Extension(credential): Extension<RequestCredential>,
) -> HandlerResult {
    let RequestCredential::Key(key) = credential else {
        let message = "a session starts with a key, and cannot renew itself";
        return Err(ApiError::new(ErrorCode::Unauthenticated, message).into());
    };
    let secret = new_secret()?;
    // The web UI is most needed when the cluster is in trouble, so a session on this node is the fallback.
    if let Err(error) = auth.backend.begin_session(secret.hash(), key, SESSION_TTL).await {
        tracing::debug!(%error, "only this node accepts the session");
        auth.sessions.begin(&secret, key);
    }
    with_cookie(&secret.to_string(), SESSION_TTL, json(StatusCode::CREATED, &caller::current()))
}

async fn sign_out(
    State(auth): State<Arc<HttpsAuthenticator>>,
    Extension(credential): Extension<RequestCredential>,
) -> HandlerResult {
    if let RequestCredential::Cookie(cookie) = credential {
        auth.sessions.end(&cookie);
        if let Err(error) = auth.backend.end_session(cookie).await {
            tracing::warn!(%error, "the browser drops its cookie, but the cluster could not end the session");
        }
    }
    with_cookie("", Duration::ZERO, json(StatusCode::OK, &caller::current()))
}

fn with_cookie(value: &str, lifetime: Duration, response: HandlerResult) -> HandlerResult {
    Ok(([SESSION_COOKIE.set(value, lifetime)], response?).into_response())
}
