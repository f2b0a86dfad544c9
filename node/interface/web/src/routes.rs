//! The web UI's routes, behind authentication. They are read-only: the UI makes changes through the API.

use std::{collections::HashMap, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{Path, State},
    http::{HeaderMap, Method, StatusCode, Uri, header},
    response::{IntoResponse, Response},
    routing::get,
};
use pollux_api::{ApiError, ResourceUsageSample};
use pollux_display::units::now_ms;
use pollux_http::{ApiBackend, HandlerResult, caller, https::WebUi, read};
use tokio::{sync::Mutex, time::Instant};

use crate::{ClusterOverview, WebUiPage, assets};

/// The web UI, for the HTTPS server.
pub const WEB_UI: WebUi = WebUi { routes, assets_route: FILES, is_page, sign_in, public_file };

const HOME: &str = "/";
const EVENTS: &str = "/events";
const VM: &str = "/vms/{name}";
const HOST: &str = "/hosts/{name}";
/// The route of scripts and styles.
const FILES: &str = "/assets/{*path}";

/// Allows scripts from and requests to this node only. The terminal library needs inline styles, and the VNC library
/// data images.
const CSP: &str = "default-src 'none'; script-src 'self'; connect-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
/// The header that marks an open page's background refresh.
const REFRESH_HEADER: &str = "pollux-renewal";
/// An overview costs one RPC per VM and volume, and about this many per node. It is cached for at least a second, and
/// long enough that open pages cause at most `RPCS_PER_S`.
const RPCS_PER_NODE: usize = 8;
const RPCS_PER_S: usize = 500;
/// Nodes sample their usage at this interval.
const HISTORY_TTL: Duration = Duration::from_secs(5);

/// The usage of a VM or a host in the last hour.
type History = Arc<[ResourceUsageSample]>;

struct CachedOverview {
    began: Instant,
    ended: Instant,
    overview: Arc<ClusterOverview>,
}

impl CachedOverview {
    /// A page that was just opened, or has just made a change, needs a read that began after its request. Without a
    /// quorum nothing changes, and each read takes seconds.
    fn is_fresh(&self, requested: Instant, is_refresh: bool) -> bool {
        let is_recent = self.ended + Duration::from_millis(self.overview.ttl_ms) > requested;
        self.began >= requested || is_recent && (is_refresh || !self.overview.cluster.quorum)
    }
}

/// Shared by all open pages, since an overview queries every node.
struct OverviewCache {
    backend: Arc<dyn ApiBackend>,
    last: Mutex<Option<CachedOverview>>,
    /// By page path, with their expiry. Each also costs an RPC to every node.
    histories: Mutex<HashMap<String, (Instant, History)>>,
}

type SharedCache = State<Arc<OverviewCache>>;

fn routes(backend: Arc<dyn ApiBackend>) -> Router {
    Router::new()
        .route(HOME, get(async |State(cache): SharedCache, headers| cache.show(WebUiPage::Home, &headers).await))
        .route(EVENTS, get(async |State(cache): SharedCache, headers| cache.show(WebUiPage::Events, &headers).await))
        .route(VM, get(vm))
        .route(HOST, get(host))
        .route(FILES, get(async |uri: Uri| assets::lookup(uri.path()).map(file).ok_or(StatusCode::NOT_FOUND)))
        .with_state(Arc::new(OverviewCache { backend, last: Mutex::default(), histories: Mutex::default() }))
}

/// True if the request is for one of the pages.
fn is_page(method: &Method, route: &str) -> bool {
    [Method::GET, Method::HEAD].contains(method) && [HOME, EVENTS, VM, HOST].contains(&route)
}

/// The sign-in page for an unauthenticated client.
fn sign_in(headers: &HeaderMap) -> Response {
    let by_link = headers.get("sec-fetch-site").is_some_and(|site| site == "cross-site");
    html(StatusCode::UNAUTHORIZED, crate::sign_in(by_link))
}

/// The file at this path, if it is public.
fn public_file(path: &str) -> Option<Response> {
    assets::lookup(path).filter(|found| found.is_public).map(file)
}

fn file(file: assets::StaticWebAsset) -> Response {
    let headers =
        [(header::CONTENT_TYPE, file.content_type), (header::CACHE_CONTROL, "private, max-age=31536000, immutable")];
    (headers, file.content).into_response()
}

fn html(status: StatusCode, text: String) -> Response {
    let headers = [(header::CONTENT_TYPE, "text/html; charset=utf-8"), (header::CONTENT_SECURITY_POLICY, CSP)];
    (status, headers, text).into_response()
}

async fn vm(State(cache): SharedCache, Path(name): Path<String>, headers: HeaderMap) -> HandlerResult {
    let history = cache.history(format!("vms/{name}"), cache.backend.vm_usage(&name));
    let (overview, hour) = tokio::join!(cache.overview(&headers), history);
    render(WebUiPage::Vm(&name, &hour), &*overview?)
}

async fn host(State(cache): SharedCache, Path(name): Path<String>, headers: HeaderMap) -> HandlerResult {
    let history = cache.history(format!("hosts/{name}"), cache.backend.node_usage(&name));
    let (overview, hour) = tokio::join!(cache.overview(&headers), history);
    render(WebUiPage::Host(&name, &hour), &*overview?)
}

fn render(page: WebUiPage<'_>, overview: &ClusterOverview) -> HandlerResult {
    let user = caller::current().ok_or_else(|| ApiError::internal("a page was requested without a user"))?;
    Ok(match crate::render(page, overview, &user) {
        Ok(text) => html(StatusCode::OK, text),
        Err(crate::NotFoundPage(text)) => html(StatusCode::NOT_FOUND, text),
    })
}

impl OverviewCache {
    async fn show(&self, page: WebUiPage<'_>, headers: &HeaderMap) -> HandlerResult {
        render(page, &*self.overview(headers).await?)
    }

    async fn overview(&self, headers: &HeaderMap) -> Result<Arc<ClusterOverview>, ApiError> {
        let requested = Instant::now();
        read(async {
            let mut last = self.last.lock().await;
            if let Some(last) =
                last.as_ref().filter(|last| last.is_fresh(requested, headers.contains_key(REFRESH_HEADER)))
            {
                return Ok(last.overview.clone());
            }
            let (began, overview) = (Instant::now(), Arc::new(self.read_all().await?));
            *last = Some(CachedOverview { began, ended: Instant::now(), overview: overview.clone() });
            Ok(overview)
        })
        .await
    }

    /// An unresponsive host only leaves the charts empty.
    async fn history(
        &self,
        path: String,
        requested: impl Future<Output = Result<Vec<ResourceUsageSample>, ApiError>>,
    ) -> History {
        let mut known = self.histories.lock().await;
        known.retain(|_, (until, _)| *until > Instant::now());
        if let Some((_, hour)) = known.get(&path) {
            return hour.clone();
        }
        drop(known);
        let Ok(hour) = read(requested).await.map(History::from) else { return Arc::default() };
        let until = Instant::now() + HISTORY_TTL;
        self.histories.lock().await.insert(path, (until, hour.clone()));
        hour
    }

    /// It needs no quorum; the cluster's view has the age.
    async fn read_all(&self) -> Result<ClusterOverview, ApiError> {
        let backend = &self.backend;
        let (cluster, vms, pools, volumes, snapshots, operations, events, usage, access) = tokio::try_join!(
            backend.cluster(),
            backend.vms(),
            backend.pools(),
            backend.volumes(),
            backend.snapshots(),
            backend.operations(),
            backend.events(None),
            backend.usage(),
            backend.access(),
        )?;
        let (now, events, ports) = (now_ms(), events.events, access.ports);
        let rpcs = vms.len() + volumes.len() + cluster.nodes.len() * RPCS_PER_NODE;
        let ttl_ms = rpcs.div_ceil(RPCS_PER_S) as u64 * 1_000;
        Ok(ClusterOverview { now, ttl_ms, cluster, vms, pools, volumes, snapshots, operations, events, usage, ports })
    }
}
