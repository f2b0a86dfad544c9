//! The routes of the API: those of the [table](crate::verbs), and those that are not like others.

use std::sync::{Arc, LazyLock};

use axum::{
    Router,
    extract::{DefaultBodyLimit, Path, Query, Request, State, rejection::QueryRejection},
    http::{HeaderName, HeaderValue, Method, StatusCode, header},
    response::IntoResponse,
    routing::{MethodFilter, delete, get, on, put},
};
use futures::StreamExt;
use pollux_api::{
    ApiError, BODY_BYTES_MAX, CONSOLES_MAX, DeleteVm, DeleteVolume, ErrorCode, EventsView, LOG_NEXT_HEADER,
    SCREEN_PROTOCOL, UserRole, VmLog,
    console::PROTOCOL,
    request::{ConsoleQuery, ReadQuery, SeenGeneration},
};
use serde_json::{Map, Value};
use tokio::sync::Semaphore;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Backend, METRICS_TYPE,
    answering::{Answer, Asked, Body, Context, Refused, Role, encode, json, read, write},
    attach::attach,
    openapi::{self, Answers, Route, of},
    verbs::{types::*, verbs},
};

/// The type of a name in a path.
macro_rules! text {
    ($name:ident) => {
        String
    };
}

/// Makes a [`Route`] of each line of the table.
macro_rules! routes {
    ($($about:literal $part:ident { $(
        $least:ident $role:ident $method:ident $path:literal $verb:ident $(/ $after:ident)? ($($name:ident),*) $(: $takes:ident)? -> $answer:ty, $what:literal;
    )* })*) => {
        &[$($(Route {
            method: stringify!($method),
            path: $path,
            least: UserRole::$least,
            what: $what,
            query: openapi::query(Role::$role),
            takes: &[$(of::<$takes>)?],
            answers: Answers::Json(of::<$answer>),
            serve: || {
                async fn handler(
                    asked: Asked,
                    Path(($($name,)*)): Path<($(text!($name),)*)>,
                    $(Body(request): Body<$takes>,)?
                ) -> Answer {
                    let backend = &asked.context.backend;
                    asked.answer(Role::$role, &|| Box::pin(async {
                        encode(&backend.$verb($(&$name,)* $($takes::clone(&request))?).await?)
                    })).await
                }
                on(MethodFilter::$method, handler)
            },
        },)*)*]
    };
}

const VERBS: &[Route] = verbs!(routes);

/// Those that do not answer with JSON, or take something in another way.
const OTHERS: &[Route] = &[
    Route {
        method: "GET",
        path: "/v1/events",
        least: UserRole::Viewer,
        what: "Events",
        query: Some(of::<ReadQuery>),
        takes: &[],
        answers: Answers::Json(of::<EventsView>),
        serve: || get(events),
    },
    Route {
        method: "DELETE",
        path: "/v1/vms/{name}",
        least: UserRole::Admin,
        what: "Delete a stopped VM, and its volumes if they are named",
        query: Some(of::<DeleteVm>),
        takes: &[],
        answers: Answers::Json(of::<VmView>),
        serve: || delete(delete_vm),
    },
    // It takes the same as a body, too, which strict clients do not send.
    Route {
        method: "DELETE",
        path: "/v1/volumes/{name}",
        least: UserRole::Admin,
        what: "Delete a volume and its data",
        query: Some(of::<DeleteVolume>),
        takes: &[],
        answers: Answers::Json(of::<VolumeView>),
        serve: || delete(delete_volume),
    },
    Route {
        method: "GET",
        path: "/v1/vms/{name}/log",
        least: UserRole::Operator,
        what: "Output of a guest on its serial console; the header `pollux-log-next` has the position for the next request",
        query: Some(of::<ReadQuery>),
        takes: &[],
        answers: Answers::Text,
        serve: || get(vm_log),
    },
    Route {
        method: "GET",
        path: "/v1/vms/{name}/console",
        least: UserRole::Operator,
        what: "Open a guest's serial console; needs `Upgrade: pollux-console`, or a WebSocket",
        query: Some(of::<ConsoleQuery>),
        takes: &[],
        answers: Answers::Console,
        serve: || get(console),
    },
    Route {
        method: "GET",
        path: "/v1/vms/{name}/screen",
        least: UserRole::Operator,
        what: "Open a guest's screen for a VNC viewer; needs `Upgrade: rfb`, or a WebSocket",
        query: None,
        takes: &[],
        answers: Answers::Console,
        serve: || get(screen),
    },
    Route {
        method: "PUT",
        path: "/v1/uploads/{id}",
        least: UserRole::Operator,
        what: "Send the content of an upload",
        query: None,
        takes: &[],
        answers: Answers::Json(of::<UploadView>),
        serve: || put(fill_upload),
    },
    Route {
        method: "GET",
        path: "/metrics",
        least: UserRole::Viewer,
        what: "The node's metrics in the Prometheus text format",
        query: None,
        takes: &[],
        answers: Answers::Text,
        serve: || get(metrics),
    },
    Route {
        method: "GET",
        path: "/v1/openapi.json",
        least: UserRole::Viewer,
        what: "This description",
        query: None,
        takes: &[],
        answers: Answers::Json(|_| schemars::json_schema!({ "type": "object" })),
        serve: || get(description),
    },
];

fn all() -> impl Iterator<Item = &'static Route> {
    VERBS.iter().chain(OTHERS)
}

/// All of the API.
pub(crate) fn router(backend: Arc<dyn Backend>, stop: CancellationToken, tasks: TaskTracker) -> Router {
    served().with_state(Context { backend, stop, tasks, consoles: Arc::new(Semaphore::new(CONSOLES_MAX)) })
}

/// The least user who may call a route. One that says nothing is for admins.
pub(crate) fn least_user(method: &Method, path: &str) -> UserRole {
    let method = if method == Method::HEAD { "GET" } else { method.as_str() };
    all().find(|route| route.method == method && route.path == path).map_or(UserRole::Admin, |route| route.least)
}

/// Each route, with the least user who may call it.
#[must_use]
pub fn rights() -> Vec<(&'static str, &'static str, UserRole)> {
    all().map(|route| (route.method, route.path, route.least)).collect()
}

/// The table of routes, as a debugger shows it: the record of promises is compared with it.
#[must_use]
pub fn table() -> String {
    format!("{:?}", served())
}

/// Methods and paths that the OpenAPI document describes.
#[must_use]
pub fn described() -> Vec<String> {
    all().map(|route| format!("{} {}", route.method, route.path)).collect()
}

fn served() -> Router<Context> {
    all()
        .fold(Router::new(), |router, route| router.route(route.path, (route.serve)()))
        .fallback(no_such_path)
        .method_not_allowed_fallback(no_such_method)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

/// The one part of the API that may be served to strangers.
pub(crate) fn metrics_only(backend: Arc<dyn Backend>, stop: CancellationToken, tasks: TaskTracker) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .fallback(async || Refused(ApiError::new(ErrorCode::RouteNotFound, "only /metrics is served here")))
        .method_not_allowed_fallback(no_such_method)
        .with_state(Context { backend, stop, tasks, consoles: Arc::new(Semaphore::new(0)) })
}

/// Answers every request with `why`.
pub(crate) fn refusing(why: ApiError) -> Router {
    Router::new().fallback(move || std::future::ready(Refused(why.clone())))
}

/// The OpenAPI document.
pub(crate) fn document() -> &'static Value {
    static DOCUMENT: LazyLock<Value> = LazyLock::new(|| openapi::document(all()));
    &DOCUMENT
}

async fn description() -> Answer {
    json(StatusCode::OK, document())
}

async fn metrics(State(context): State<Context>) -> Answer {
    let text = read(context.backend.metrics()).await?;
    Ok(([(header::CONTENT_TYPE, HeaderValue::from_static(METRICS_TYPE))], text).into_response())
}

async fn events(asked: Asked) -> Answer {
    let query = asked.query()?;
    let nothing_new = |found: &EventsView| found.events.is_empty();
    let found = asked.until(query, nothing_new, || asked.context.backend.events(query.after)).await?;
    json(StatusCode::OK, &found)
}

async fn delete_vm(
    State(context): State<Context>,
    Path(name): Path<String>,
    query: Result<Query<DeleteVm>, QueryRejection>,
) -> Answer {
    let Query(request) = query.map_err(|error| ApiError::invalid(error.body_text()))?;
    json(StatusCode::OK, &write(Role::Does, context.backend.delete_vm(&name, request)).await?)
}

async fn delete_volume(
    State(context): State<Context>,
    Path(name): Path<String>,
    query: Result<Query<SeenGeneration>, QueryRejection>,
    Body(body): Body<Map<String, Value>>,
) -> Answer {
    let query = query.map(|Query(seen)| seen).map_err(|error| ApiError::invalid(error.body_text()));
    let request = SeenGeneration::request(query, body)?;
    json(StatusCode::OK, &write(Role::Does, context.backend.delete_volume(&name, request)).await?)
}

async fn fill_upload(State(context): State<Context>, Path(id): Path<String>, request: Request) -> Answer {
    let content = request.into_body().into_data_stream().map(|piece| piece.map_err(std::io::Error::other));
    let filled = context.stop.run_until_cancelled(context.backend.fill_upload(&id, content.boxed())).await;
    json(
        StatusCode::OK,
        &filled.unwrap_or_else(|| Err(ApiError::new(ErrorCode::DaemonNotReady, "the daemon is stopping")))?,
    )
}

async fn vm_log(asked: Asked, Path(name): Path<String>) -> Answer {
    let query = asked.query()?;
    let nothing_new = |log: &VmLog| log.bytes.is_empty();
    let log = asked.until(query, nothing_new, || asked.context.backend.vm_log(&name, query.from)).await?;
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static("text/plain")),
        (HeaderName::from_static(LOG_NEXT_HEADER), HeaderValue::from(log.next)),
    ];
    Ok((headers, log.bytes).into_response())
}

async fn console(
    State(context): State<Context>,
    Path(name): Path<String>,
    query: Result<Query<ConsoleQuery>, QueryRejection>,
    request: Request,
) -> Answer {
    let Query(query) = query.map_err(|error| ApiError::invalid(error.body_text()))?;
    let backend = Arc::clone(&context.backend);
    attach(context, request, ("console", PROTOCOL), backend.console(&name, query.start())).await
}

async fn screen(State(context): State<Context>, Path(name): Path<String>, request: Request) -> Answer {
    let backend = Arc::clone(&context.backend);
    attach(context, request, ("screen", SCREEN_PROTOCOL), backend.screen(&name)).await
}

async fn no_such_path(request: Request) -> Refused {
    let path = request.uri().path();
    Refused(if path.starts_with("/v1/") {
        ApiError::new(ErrorCode::RouteNotFound, format!("the API has no path {path}"))
    } else {
        ApiError::new(
            ErrorCode::RouteNotFound,
            format!("this daemon serves version 1 of the API (/v1/...), not {path}"),
        )
        .todo("use the `pollux` of the same version as the daemon")
    })
}

async fn no_such_method(method: Method, request: Request) -> Refused {
    Refused(ApiError::invalid(format!("{} does not support {method}", request.uri().path())))
}
