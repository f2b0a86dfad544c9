//! The web UI's routes, behind authentication. They are read-only: the UI makes changes through the API.

use std::{collections::HashMap, num::NonZeroUsize, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{Path, Query, State},
    http::{HeaderMap, Method, StatusCode, Uri, header},
    response::{IntoResponse, Response},
    routing::{MethodRouter, get},
};
use pollux_api::{ApiError, EventsQuery, ListQuery, ResourceUsageSample, UserRole};
use pollux_display::units::now_ms;
use pollux_http::{
    ApiBackend, HandlerResult, blocking, caller,
    https::{SignInPage, WebUi},
    read,
};
use tokio::{sync::Mutex, time::Instant};

use crate::{
    ClusterOverview, History, PageRenderContext, WebUiPage, assets,
    paging::{PAGE_ROWS, PageQuery},
};

/// The web UI, for the HTTPS server.
pub const WEB_UI: WebUi = WebUi { routes, assets_route: FILES, is_page, sign_in, public_file };

const HOME: &str = "/";
const EVENTS: &str = "/events";
const STORAGE: &str = "/storage";
const BACKUPS: &str = "/backups";
const USERS: &str = "/users";
const VM: &str = "/vms/{name}";
const HOST: &str = "/hosts/{name}";
/// The route of scripts and styles.
const FILES: &str = "/assets/{*path}";

/// Allows scripts from and requests to this node only. The terminal library needs inline styles, and the VNC library
/// data images.
const CSP: &str = "default-src 'none'; script-src 'self'; connect-src 'self'; style-src 'self' 'unsafe-inline'; \
                   img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
/// The header that marks an open page's background refresh.
const REFRESH_HEADER: &str = "pollux-renewal";
/// An overview is cached for a second for each so many nodes, or VMs and volumes, whichever is longer. That limits the
/// RPCs and the CPU time that open pages cause.
const NODES_PER_S: usize = 50;
const OBJECTS_PER_S: usize = 5_000;
/// The events at the foot of a page.
const RECENT_EVENTS: NonZeroUsize = NonZeroUsize::new(10).expect("not zero");
/// Nodes sample their usage at this interval.
const HISTORY_TTL: Duration = Duration::from_secs(5);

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
        let accepts_older = is_refresh || !self.overview.cluster.quorum;
        self.began >= requested || (is_recent && accepts_older)
    }
}

/// Shared by all open pages, since an overview queries every node.
struct OverviewCache {
    backend: Arc<dyn ApiBackend>,
    /// By the tags to which their users are limited.
    last: Mutex<HashMap<Vec<String>, OverviewSlot>>,
    /// By page path, with their expiry. Each also costs an RPC to every node.
    histories: Mutex<HashMap<String, (Instant, History)>>,
}

type OverviewSlot = Arc<Mutex<Option<CachedOverview>>>;
type SharedCache = State<Arc<OverviewCache>>;

fn routes(backend: Arc<dyn ApiBackend>) -> Router {
    Router::new()
        .route(HOME, plain_page(WebUiPage::Home))
        .route(EVENTS, plain_page(WebUiPage::Events))
        .route(STORAGE, plain_page(WebUiPage::Storage))
        .route(BACKUPS, plain_page(WebUiPage::Backups))
        .route(USERS, get(users))
        .route(VM, get(vm))
        .route(HOST, get(host))
        .route(FILES, get(async |uri: Uri| assets::lookup(uri.path()).map(file).ok_or(StatusCode::NOT_FOUND)))
        .with_state(Arc::new(OverviewCache { backend, last: Mutex::default(), histories: Mutex::default() }))
}

/// True if the request is for one of the pages.
fn is_page(method: &Method, route: &str) -> bool {
    [Method::GET, Method::HEAD].contains(method) && [HOME, EVENTS, STORAGE, BACKUPS, USERS, VM, HOST].contains(&route)
}

/// The sign-in page for an unauthenticated client.
fn sign_in(page: SignInPage) -> Response {
    html(StatusCode::UNAUTHORIZED, crate::sign_in(&page))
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

/// A page that needs only the overview.
fn plain_page(page: WebUiPage) -> MethodRouter<Arc<OverviewCache>> {
    get(move |State(cache): SharedCache, uri: Uri, headers: HeaderMap| async move {
        let overview = cache.overview(&headers).await?;
        cache.show(page, &uri, overview).await
    })
}

async fn users(State(cache): SharedCache, uri: Uri, headers: HeaderMap) -> HandlerResult {
    let mut accounts = None;
    if caller::require_role(UserRole::Admin, "see the users").is_ok() {
        let users = cache.backend.users().await?;
        let single_sign_on = cache.backend.single_sign_on().await?;
        accounts = Some(Box::new((users, single_sign_on)));
    }
    let overview = cache.overview(&headers).await?;
    cache.show(WebUiPage::Users(accounts), &uri, overview).await
}

async fn vm(State(cache): SharedCache, Path(name): Path<String>, uri: Uri, headers: HeaderMap) -> HandlerResult {
    let history = cache.history(format!("vms/{name}"), cache.backend.vm_usage(&name));
    let (overview, hour) = tokio::join!(cache.overview(&headers), history);
    cache.show(WebUiPage::Vm(name, hour), &uri, overview?).await
}

async fn host(State(cache): SharedCache, Path(name): Path<String>, uri: Uri, headers: HeaderMap) -> HandlerResult {
    let history = cache.history(format!("hosts/{name}"), cache.backend.node_usage(&name));
    let (overview, hour) = tokio::join!(cache.overview(&headers), history);
    cache.show(WebUiPage::Host(name, hour), &uri, overview?).await
}

fn events_of(page: &WebUiPage, query: &PageQuery) -> EventsQuery {
    let recent = EventsQuery { limit: Some(RECENT_EVENTS), search: Some(query.q.clone()), ..EventsQuery::default() };
    match page {
        WebUiPage::Home | WebUiPage::Storage | WebUiPage::Backups | WebUiPage::Users(_) => recent,
        WebUiPage::Events => {
            let filter = |name: &str| (!name.is_empty()).then(|| name.to_owned());
            let vm = filter(&query.vm);
            let node = filter(&query.host);
            EventsQuery { limit: Some(PAGE_ROWS), before: query.before, vm, node, ..recent }
        }
        WebUiPage::Vm(name, _) => EventsQuery { vm: Some(name.clone()), ..recent },
        WebUiPage::Host(name, _) => EventsQuery { node: Some(name.clone()), ..recent },
    }
}

/// How long an overview of so many nodes, and VMs and volumes, is cached.
fn overview_ttl_ms(nodes: usize, objects: usize) -> u64 {
    let seconds = nodes.div_ceil(NODES_PER_S).max(objects.div_ceil(OBJECTS_PER_S));
    seconds.max(1) as u64 * 1_000
}

impl OverviewCache {
    async fn show(&self, page: WebUiPage, uri: &Uri, overview: Arc<ClusterOverview>) -> HandlerResult {
        let user = caller::current().ok_or_else(|| ApiError::internal("a page was requested without a user"))?;
        // A mistyped address shows the first page.
        let query: PageQuery = Query::try_from_uri(uri).map(|Query(query)| query).unwrap_or_default();
        // This fails only if the VM or host does not exist, which the page reports.
        let events = self.backend.events(&events_of(&page, &query)).await.map(|found| found.events).unwrap_or_default();
        let render = move || {
            crate::render(&page, PageRenderContext { overview: &overview, user: &user, query: &query, events: &events })
        };
        Ok(match blocking(render).await? {
            Ok(text) => html(StatusCode::OK, text),
            Err(crate::NotFoundPage(text)) => html(StatusCode::NOT_FOUND, text),
        })
    }

    async fn overview(&self, headers: &HeaderMap) -> Result<Arc<ClusterOverview>, ApiError> {
        let requested = Instant::now();
        let is_refresh = headers.contains_key(REFRESH_HEADER);
        read(async {
            let tags = caller::current().map(|user| user.tags).unwrap_or_default();
            let slot = self.last.lock().await.entry(tags).or_default().clone();
            // The slot stays locked during the read, so that concurrent requests wait for it and can share its result.
            let mut last = slot.lock().await;
            if let Some(cached) = &*last
                && cached.is_fresh(requested, is_refresh)
            {
                return Ok(cached.overview.clone());
            }

            let began = Instant::now();
            let overview = Arc::new(self.read_all().await?);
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
        // Other pages must not wait for this host.
        drop(known);

        let Ok(hour) = read(requested).await.map(History::from) else { return Arc::default() };
        let until = Instant::now() + HISTORY_TTL;
        self.histories.lock().await.insert(path, (until, hour.clone()));
        hour
    }

    /// It needs no quorum; the cluster's view has the age.
    async fn read_all(&self) -> Result<ClusterOverview, ApiError> {
        let backend = &self.backend;
        let all = ListQuery::default();
        let (
            cluster,
            vms,
            pools,
            volumes,
            snapshots,
            backup_jobs,
            operations,
            usage,
            access,
            images,
            repositories,
            backup_tasks,
        ) = tokio::try_join!(
            backend.cluster(),
            backend.vms(&all),
            backend.pools(),
            backend.volumes(&all),
            backend.snapshots(),
            // A job names VMs of all teams, so it is only for users who may see an object without tags.
            async { if caller::may_see(|_| false) { backend.backup_jobs().await } else { Ok(Vec::new()) } },
            backend.operations(),
            backend.usage(),
            backend.access(),
            backend.images(),
            backend.repositories(),
            backend.backup_tasks(),
        )?;
        Ok(ClusterOverview {
            now: now_ms(),
            ttl_ms: overview_ttl_ms(cluster.nodes.len(), vms.len() + volumes.len()),
            cluster,
            vms,
            pools,
            volumes,
            snapshots,
            backup_jobs,
            operations,
            usage,
            ports: access.ports,
            images,
            repositories,
            backup_tasks,
        })
    }
}
