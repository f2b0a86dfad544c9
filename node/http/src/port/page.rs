//! The routes of the web page, behind the guard. They only read: the page changes things through the API.

use std::{collections::HashMap, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{Path, State},
    http::{HeaderMap, Method, StatusCode, Uri, header},
    response::{IntoResponse, Response},
    routing::get,
};
use pollux_api::{ApiError, Usage};
use pollux_page::{Overview, Page, files};
use pollux_words::units::now_ms;
use tokio::{sync::Mutex, time::Instant};

use crate::{
    Backend,
    answering::{Answer, read},
    caller,
};

const HOME: &str = "/";
const EVENTS: &str = "/events";
const VM: &str = "/vms/{name}";
const HOST: &str = "/hosts/{name}";
/// The route of scripts and styles.
pub(super) const FILES: &str = "/assets/{*path}";

/// Scripts only of this node, and no request to any other. The terminal's library writes styles, and the screen's makes pictures.
const POLICY: &str = "default-src 'none'; script-src 'self'; connect-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
/// The header of a request by which an open page renews itself.
const RENEWAL: &str = "pollux-renewal";
/// An overview takes a question for each VM and volume, and about this many for each node. It lasts so long that open pages cause at most
/// `QUESTIONS_PER_S`, and at least a second.
const QUESTIONS_PER_NODE: usize = 8;
const QUESTIONS_PER_S: usize = 500;
/// Nodes note their usage at this interval.
const HISTORY_LASTS: Duration = Duration::from_secs(5);

/// The usage of a VM or a host in the last hour.
type History = Arc<[Usage]>;

struct Reading {
    began: Instant,
    ended: Instant,
    overview: Arc<Overview>,
}

impl Reading {
    /// A page that is opened, or that has just changed something, needs one that began after its request. Without a quorum nothing changes, and
    /// each reading takes seconds.
    fn will_do(&self, asked: Instant, is_renewal: bool) -> bool {
        let is_recent = self.ended + Duration::from_millis(self.overview.lasts_ms) > asked;
        self.began >= asked || is_recent && (is_renewal || !self.overview.cluster.quorum)
    }
}

/// Reads for all open pages together: an overview asks every node.
struct Reader {
    backend: Arc<dyn Backend>,
    last: Mutex<Option<Reading>>,
    /// By the path of their page, with the time until which they last. Each takes a question to each node, too.
    histories: Mutex<HashMap<String, (Instant, History)>>,
}

pub(super) fn routes(backend: Arc<dyn Backend>) -> Router {
    Router::new()
        .route(HOME, get(async |State(reader): State<Arc<Reader>>, headers| reader.show(Page::Home, &headers).await))
        .route(
            EVENTS,
            get(async |State(reader): State<Arc<Reader>>, headers| reader.show(Page::Events, &headers).await),
        )
        .route(VM, get(vm))
        .route(HOST, get(host))
        .route(FILES, get(async |uri: Uri| files::at(uri.path()).map_or(StatusCode::NOT_FOUND.into_response(), file)))
        .with_state(Arc::new(Reader { backend, last: Mutex::default(), histories: Mutex::default() }))
}

/// True if the request is for one of the pages.
pub(super) fn is_page(method: &Method, route: &str) -> bool {
    [Method::GET, Method::HEAD].contains(method) && [HOME, EVENTS, VM, HOST].contains(&route)
}

/// The answer to a stranger who asks for a page.
pub(super) fn sign_in(headers: &HeaderMap) -> Response {
    let by_link = headers.get("sec-fetch-site").is_some_and(|site| site == "cross-site");
    html(StatusCode::UNAUTHORIZED, pollux_page::sign_in(by_link))
}

/// The file at this path, if strangers may have it.
pub(super) fn public_file(path: &str) -> Option<Response> {
    files::at(path).filter(|found| found.is_public).map(file)
}

fn file(file: files::File) -> Response {
    let headers = [(header::CONTENT_TYPE, file.kind), (header::CACHE_CONTROL, "private, max-age=31536000, immutable")];
    (headers, file.content).into_response()
}

fn html(status: StatusCode, text: String) -> Response {
    let headers = [(header::CONTENT_TYPE, "text/html; charset=utf-8"), (header::CONTENT_SECURITY_POLICY, POLICY)];
    (status, headers, text).into_response()
}

async fn vm(State(reader): State<Arc<Reader>>, Path(name): Path<String>, headers: HeaderMap) -> Answer {
    let history = reader.history(format!("vms/{name}"), reader.backend.vm_usage(&name));
    let (overview, hour) = tokio::join!(reader.overview(&headers), history);
    render(Page::Vm(&name, &hour), &*overview?)
}

async fn host(State(reader): State<Arc<Reader>>, Path(name): Path<String>, headers: HeaderMap) -> Answer {
    let history = reader.history(format!("hosts/{name}"), reader.backend.node_usage(&name));
    let (overview, hour) = tokio::join!(reader.overview(&headers), history);
    render(Page::Host(&name, &hour), &*overview?)
}

fn render(page: Page<'_>, overview: &Overview) -> Answer {
    let user = caller::current().ok_or_else(|| ApiError::internal("a page was asked for without a user"))?;
    Ok(match pollux_page::render(page, overview, &user) {
        Ok(text) => html(StatusCode::OK, text),
        Err(pollux_page::NotFound(text)) => html(StatusCode::NOT_FOUND, text),
    })
}

impl Reader {
    async fn show(&self, page: Page<'_>, headers: &HeaderMap) -> Answer {
        render(page, &*self.overview(headers).await?)
    }

    async fn overview(&self, headers: &HeaderMap) -> Result<Arc<Overview>, ApiError> {
        let asked = Instant::now();
        read(async {
            let mut last = self.last.lock().await;
            if let Some(last) = last.as_ref().filter(|last| last.will_do(asked, headers.contains_key(RENEWAL))) {
                return Ok(last.overview.clone());
            }
            let (began, overview) = (Instant::now(), Arc::new(self.read_all().await?));
            *last = Some(Reading { began, ended: Instant::now(), overview: overview.clone() });
            Ok(overview)
        })
        .await
    }

    /// A host that does not answer costs the page its charts, and no more.
    async fn history(&self, path: String, asked: impl Future<Output = Result<Vec<Usage>, ApiError>>) -> History {
        let mut known = self.histories.lock().await;
        known.retain(|_, (until, _)| *until > Instant::now());
        if let Some((_, hour)) = known.get(&path) {
            return hour.clone();
        }
        drop(known);
        let Ok(hour) = read(asked).await.map(History::from) else { return Arc::default() };
        let until = Instant::now() + HISTORY_LASTS;
        self.histories.lock().await.insert(path, (until, hour.clone()));
        hour
    }

    /// It needs no quorum; the cluster's view has the age.
    async fn read_all(&self) -> Result<Overview, ApiError> {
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
        let questions = vms.len() + volumes.len() + cluster.nodes.len() * QUESTIONS_PER_NODE;
        let lasts_ms = questions.div_ceil(QUESTIONS_PER_S) as u64 * 1_000;
        Ok(Overview { now, lasts_ms, cluster, vms, pools, volumes, snapshots, operations, events, usage, ports })
    }
}
