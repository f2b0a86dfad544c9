//! The web UI's routes, behind authentication. They are read-only: the UI makes changes through the API.

use std::{num::NonZeroUsize, sync::Arc};

use axum::{
    Router,
    extract::{Path, Query, State},
    http::{HeaderMap, Method, StatusCode, Uri, header},
    response::{IntoResponse, Response},
    routing::{MethodRouter, get},
};
use maud::Markup;
use pollux_api::{ApiError, EventsQuery, UserRole, UserView};
use pollux_http::{
    ApiBackend, HandlerResult, blocking, caller,
    https::{SignInPage, WebUi},
};

use crate::{
    PageRenderContext, WebUiPage, assets, backup_lists,
    overview_cache::OverviewCache,
    paging::{PAGE_ROWS, PageQuery},
    search,
};

/// The web UI, for the HTTPS server.
pub const WEB_UI: WebUi = WebUi { routes, assets_route: FILES, is_page, sign_in, public_file };

/// The route of scripts and styles.
const FILES: &str = "/assets/{*path}";

/// Allows scripts from and requests to this node only. The terminal library needs inline styles, and the VNC library
/// data images.
const CSP: &str = "default-src 'none'; script-src 'self'; connect-src 'self'; style-src 'self' 'unsafe-inline'; \
                   img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
/// The header that marks an open page's background refresh.
const REFRESH_HEADER: &str = "pollux-renewal";
/// The events at the foot of a page.
const RECENT_EVENTS: NonZeroUsize = NonZeroUsize::new(10).expect("not zero");
type SharedCache = State<Arc<OverviewCache>>;

type Route = MethodRouter<Arc<OverviewCache>>;
type RouteBuilder = fn() -> Route;

/// The pages, and the parts of pages that their scripts load separately.
const ROUTES: [(&str, RouteBuilder); 15] = [
    ("/", || plain_page(WebUiPage::Home)),
    ("/vms", || plain_page(WebUiPage::Vms)),
    ("/vms/{name}", || get(vm)),
    ("/hosts/{name}", || named_page(WebUiPage::Host)),
    ("/storage", || plain_page(WebUiPage::Storage)),
    ("/volumes/{name}", || named_page(WebUiPage::Volume)),
    ("/backups", || plain_page(WebUiPage::Backups)),
    ("/backups/{name}", || named_page(WebUiPage::VmBackups)),
    ("/repositories/{name}", || named_page(WebUiPage::Repository)),
    ("/recycle-bin", || get(recycle_bin)),
    ("/users", || get(users)),
    ("/events", || plain_page(WebUiPage::Events)),
    ("/parts/search", || get(search_results)),
    ("/parts/repositories/{name}", || get(repository_content)),
    ("/parts/repositories/{name}/vms/{vm}", || get(vm_backups)),
];

/// The routes of the pages, for tests that cover them all.
pub fn page_routes() -> impl Iterator<Item = &'static str> {
    ROUTES.into_iter().map(|(path, _)| path)
}

fn routes(backend: Arc<dyn ApiBackend>) -> Router {
    ROUTES
        .iter()
        .fold(Router::new(), |router, (path, route)| router.route(path, route()))
        .route(FILES, get(async |uri: Uri| assets::lookup(uri.path()).map(file).ok_or(StatusCode::NOT_FOUND)))
        .with_state(Arc::new(OverviewCache::new(backend)))
}

/// True if the request is for one of the pages.
fn is_page(method: &Method, route: &str) -> bool {
    [Method::GET, Method::HEAD].contains(method) && ROUTES.iter().any(|(path, _)| *path == route)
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
fn plain_page(page: WebUiPage) -> Route {
    get(move |State(cache): SharedCache, uri: Uri, headers: HeaderMap| async move {
        show(&cache, page, &uri, &headers).await
    })
}

/// The same for a page about one object.
fn named_page(page: fn(String) -> WebUiPage) -> Route {
    get(move |State(cache): SharedCache, Path(name): Path<String>, uri: Uri, headers: HeaderMap| async move {
        show(&cache, page(name), &uri, &headers).await
    })
}

async fn users(State(cache): SharedCache, uri: Uri, headers: HeaderMap) -> HandlerResult {
    let mut accounts = None;
    if caller::require_role(UserRole::Admin, "see the users").is_ok() {
        let users = cache.backend.users().await?;
        let single_sign_on = cache.backend.single_sign_on().await?;
        accounts = Some(Box::new((users, single_sign_on)));
    }
    show(&cache, WebUiPage::Users(accounts), &uri, &headers).await
}

async fn recycle_bin(State(cache): SharedCache, uri: Uri, headers: HeaderMap) -> HandlerResult {
    let deleted = if current_user()?.is_limited() { None } else { Some(cache.backend.deleted().await?) };
    show(&cache, WebUiPage::RecycleBin(deleted), &uri, &headers).await
}

async fn vm(State(cache): SharedCache, Path(name): Path<String>, uri: Uri, headers: HeaderMap) -> HandlerResult {
    // This fails only if the VM does not exist, which the page reports.
    let next = cache.backend.vm_definition(&name).await.ok().map(|definition| Box::new(definition.spec));
    show(&cache, WebUiPage::Vm(name, next), &uri, &headers).await
}

async fn search_results(State(cache): SharedCache, uri: Uri) -> HandlerResult {
    show_part(&cache, &uri, search::results).await
}

async fn repository_content(State(cache): SharedCache, Path(name): Path<String>, uri: Uri) -> HandlerResult {
    let backups = cache.backend.backups(&name).await;
    show_part(&cache, &uri, move |ctx| backup_lists::by_vm(ctx, backups)).await
}

async fn vm_backups(State(cache): SharedCache, Path((name, vm)): Path<(String, String)>, uri: Uri) -> HandlerResult {
    // All of them, since the VM may have had other names.
    let backups = cache.backend.backups(&name).await;
    show_part(&cache, &uri, move |ctx| backup_lists::of_vm(ctx, &vm, backups)).await
}

fn current_user() -> Result<UserView, ApiError> {
    caller::current().ok_or_else(|| ApiError::internal("a page was requested without a user"))
}

/// A mistyped address shows the first page.
fn page_query(uri: &Uri) -> PageQuery {
    Query::try_from_uri(uri).map(|Query(query)| query).unwrap_or_default()
}

async fn show(cache: &OverviewCache, page: WebUiPage, uri: &Uri, headers: &HeaderMap) -> HandlerResult {
    let overview = cache.overview(headers.contains_key(REFRESH_HEADER)).await?;
    let user = current_user()?;
    let query = page_query(uri);
    // This fails only if the VM or host does not exist, which the page reports.
    let events = cache.backend.events(&events_of(&page, &query)).await.map(|found| found.events).unwrap_or_default();
    let render = move || {
        crate::render(&page, PageRenderContext { overview: &overview, user: &user, query: &query, events: &events })
    };
    Ok(match blocking(render).await? {
        Ok(text) => html(StatusCode::OK, text),
        Err(crate::NotFoundPage(text)) => html(StatusCode::NOT_FOUND, text),
    })
}

async fn show_part(
    cache: &OverviewCache,
    uri: &Uri,
    render: impl FnOnce(PageRenderContext<'_>) -> Markup + Send + 'static,
) -> HandlerResult {
    let overview = cache.overview(true).await?;
    let user = current_user()?;
    let query = page_query(uri);
    let render = move || render(PageRenderContext { overview: &overview, user: &user, query: &query, events: &[] });
    Ok(html(StatusCode::OK, blocking(render).await?.into_string()))
}

fn events_of(page: &WebUiPage, query: &PageQuery) -> EventsQuery {
    let recent = EventsQuery { limit: Some(RECENT_EVENTS), with_volumes: true, ..EventsQuery::default() };
    match page {
        WebUiPage::Home
        | WebUiPage::Vms
        | WebUiPage::Storage
        | WebUiPage::Volume(_)
        | WebUiPage::Backups
        | WebUiPage::VmBackups(_)
        | WebUiPage::Repository(_)
        | WebUiPage::RecycleBin(_)
        | WebUiPage::Users(_) => recent,
        WebUiPage::Events => {
            let filter = |name: &str| (!name.is_empty()).then(|| name.to_owned());
            let vm = filter(&query.vm);
            let node = filter(&query.host);
            EventsQuery {
                limit: Some(PAGE_ROWS),
                before: query.before,
                vm,
                node,
                search: Some(query.q.clone()),
                ..recent
            }
        }
        WebUiPage::Vm(name, _) => EventsQuery { vm: Some(name.clone()), ..recent },
        WebUiPage::Host(name) => EventsQuery { node: Some(name.clone()), ..recent },
    }
}
