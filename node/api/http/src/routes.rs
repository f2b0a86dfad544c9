//! The API's routes: those of the [verb table](crate::endpoint_table), and the special cases.

use std::sync::{Arc, LazyLock};

use axum::{
    Router,
    body::Bytes,
    extract::{DefaultBodyLimit, Path, Query, Request, State, rejection::QueryRejection},
    http::{HeaderName, HeaderValue, Method, StatusCode, header},
    response::IntoResponse,
    routing::{MethodFilter, delete, get, on, put},
};
use futures::{StreamExt, stream::BoxStream};
use pollux_api::{
    ApiError, BACKUP_DISK_PROTOCOL, BODY_BYTES_MAX, DeleteVm, DeleteVolume, ErrorCode, EventsQuery, EventsView,
    LOG_NEXT_HEADER, ListQuery, SCREEN_PROTOCOL, UserRole, VmSerialConsoleLog,
    console::PROTOCOL,
    request_codec::{ConsoleQuery, DeleteVolumeQuery, ReadQuery},
};
use serde_json::{Map, Value};
use tokio_util::sync::CancellationToken;

use super::{
    ApiBackend, METRICS_CONTENT_TYPE,
    connection_upgrade::attach,
    dispatch::{
        ApiCallSemantics, ApiRequestContext, ApiServerContext, ErrorResponse, HandlerResult, JsonRequestBody, encode,
        encode_large, json, json_response, read, write,
    },
    endpoint_table::{types::*, verbs},
    openapi::{self, ApiResponseFormat, ApiRoute, schema_of},
    request_threads::RequestSpawner,
    shared_limit::SharedLimit,
};

type ServerState = State<ApiServerContext>;
/// A query whose rejection the handler reports as an [`ApiError`].
type TryQuery<T> = Result<Query<T>, QueryRejection>;

/// The type of a name in a path.
macro_rules! text {
    ($name:ident) => {
        String
    };
}

/// Generates a [`ApiRoute`] for each row of the table.
macro_rules! routes {
    ($($about:literal $part:ident: $section:ident { $(
        $least:ident $role:ident $method:ident $path:literal $verb:ident $(/ $after:ident)?
        ($($name:ident),*) $(: $takes:ident)? -> $answer:ty, $what:literal;
    )* })*) => {
        &[$($(ApiRoute {
            method: stringify!($method),
            path: $path,
            min_role: UserRole::$least,
            summary: $what,
            status: openapi::status(ApiCallSemantics::$role),
            query: openapi::query(ApiCallSemantics::$role),
            body: &[$(schema_of::<$takes>)?],
            response: ApiResponseFormat::Json(schema_of::<$answer>),
            serve: || {
                async fn handler(
                    call: ApiRequestContext,
                    Path(($($name,)*)): Path<($(text!($name),)*)>,
                    $(JsonRequestBody(request): JsonRequestBody<$takes>,)?
                ) -> HandlerResult {
                    let backend = &call.context.backend;
                    call.respond(ApiCallSemantics::$role, &|| Box::pin(async {
                        encode(&backend.$verb($(&$name,)* $($takes::clone(&request))?).await?)
                    })).await
                }
                on(MethodFilter::$method, handler)
            },
        },)*)*]
    };
}

const VERBS: &[ApiRoute] = verbs!(routes);

/// Routes that do not return JSON, or take their input differently.
const SPECIAL_ROUTES: &[ApiRoute] = &[
    ApiRoute {
        summary: "All VMs, or a filtered page of them",
        query: Some(schema_of::<ListQuery>),
        response: ApiResponseFormat::Json(schema_of::<Vec<VmView>>),
        ..ApiRoute::new("GET", "/v1/vms", UserRole::Viewer, || get(vms))
    },
    ApiRoute {
        summary: "All volumes, or a filtered page of them",
        query: Some(schema_of::<ListQuery>),
        response: ApiResponseFormat::Json(schema_of::<Vec<VolumeView>>),
        ..ApiRoute::new("GET", "/v1/volumes", UserRole::Viewer, || get(volumes))
    },
    ApiRoute {
        summary: "Events",
        query: Some(schema_of::<EventsQuery>),
        response: ApiResponseFormat::Json(schema_of::<EventsView>),
        ..ApiRoute::new("GET", "/v1/events", UserRole::Viewer, || get(events))
    },
    ApiRoute {
        summary: "Delete a stopped VM, and its volumes if they are named",
        query: Some(schema_of::<DeleteVm>),
        response: ApiResponseFormat::Json(schema_of::<VmView>),
        ..ApiRoute::new("DELETE", "/v1/vms/{name}", UserRole::Admin, || delete(delete_vm))
    },
    // It takes the same as a body, too, which strict clients do not send.
    ApiRoute {
        summary: "Delete a volume and its data",
        query: Some(schema_of::<DeleteVolume>),
        response: ApiResponseFormat::Json(schema_of::<VolumeView>),
        ..ApiRoute::new("DELETE", "/v1/volumes/{name}", UserRole::Admin, || delete(delete_volume))
    },
    ApiRoute {
        summary: "Output of a guest on its serial console; the header `pollux-log-next` has the position for the \
                  next request",
        query: Some(schema_of::<ReadQuery>),
        ..ApiRoute::new("GET", "/v1/vms/{name}/log", UserRole::Operator, || get(vm_log))
    },
    ApiRoute {
        summary: "Open a guest's serial console; needs `Upgrade: pollux-console`, or a WebSocket",
        query: Some(schema_of::<ConsoleQuery>),
        response: ApiResponseFormat::Console,
        ..ApiRoute::new("GET", "/v1/vms/{name}/console", UserRole::Operator, || get(console))
    },
    ApiRoute {
        summary: "Open a guest's screen for a VNC viewer; needs `Upgrade: rfb`, or a WebSocket",
        response: ApiResponseFormat::Console,
        ..ApiRoute::new("GET", "/v1/vms/{name}/screen", UserRole::Operator, || get(screen))
    },
    ApiRoute {
        summary: "Open a disk of a backup for an NBD client, read-only; needs `Upgrade: nbd`, or a WebSocket",
        response: ApiResponseFormat::Console,
        ..ApiRoute::new("GET", "/v1/repositories/{name}/backups/{id}/disks/{disk}", UserRole::Admin, || {
            get(backup_disk)
        })
    },
    ApiRoute {
        summary: "Send the content of an upload",
        response: ApiResponseFormat::Json(schema_of::<UploadedFileView>),
        ..ApiRoute::new("PUT", "/v1/uploads/{id}", UserRole::Operator, || put(fill_upload))
    },
    ApiRoute {
        summary: "Send the disks of an import, in the format that docs/import.md describes",
        response: ApiResponseFormat::Json(schema_of::<ImportExportJobView>),
        ..ApiRoute::new("PUT", "/v1/transfers/{id}/content", UserRole::Operator, || put(fill_transfer))
    },
    ApiRoute {
        summary: "The node's metrics in the Prometheus text format",
        ..ApiRoute::new("GET", "/metrics", UserRole::Viewer, || get(metrics))
    },
    ApiRoute {
        summary: "This description",
        response: ApiResponseFormat::Json(|_| schemars::json_schema!({ "type": "object" })),
        ..ApiRoute::new("GET", "/v1/openapi.json", UserRole::Viewer, || get(description))
    },
];

fn all() -> impl Iterator<Item = &'static ApiRoute> {
    VERBS.iter().chain(SPECIAL_ROUTES)
}

/// All of the API.
pub(crate) fn router(backend: Arc<dyn ApiBackend>, stop: CancellationToken, spawner: RequestSpawner) -> Router {
    let router = api_router().layer(axum::middleware::from_fn(crate::protection_override::read_header));
    router.with_state(ApiServerContext { backend, stop, spawner, consoles: SharedLimit::default() })
}

/// The minimum role for a route. Unlisted routes require an admin.
pub(crate) fn min_role(method: &Method, path: &str) -> UserRole {
    let method = if method == Method::HEAD { "GET" } else { method.as_str() };
    all().find(|route| route.method == method && route.path == path).map_or(UserRole::Admin, |route| route.min_role)
}

/// Each route with its minimum role.
#[must_use]
pub fn required_roles() -> Vec<(&'static str, &'static str, UserRole)> {
    all().map(|route| (route.method, route.path, route.min_role)).collect()
}

/// The router's `Debug` output, which the compatibility tests check.
#[must_use]
pub fn table() -> String {
    format!("{:?}", api_router())
}

/// Methods and paths that the OpenAPI document describes.
#[must_use]
pub fn documented_routes() -> Vec<String> {
    all().map(|route| format!("{} {}", route.method, route.path)).collect()
}

fn api_router() -> Router<ApiServerContext> {
    all()
        .fold(Router::new(), |router, route| router.route(route.path, (route.serve)()))
        .fallback(no_such_path)
        .method_not_allowed_fallback(no_such_method)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

/// The only part of the API that may be served without authentication.
pub(crate) fn metrics_only(backend: Arc<dyn ApiBackend>, stop: CancellationToken, spawner: RequestSpawner) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .fallback(async || ErrorResponse(ApiError::new(ErrorCode::RouteNotFound, "only /metrics is served here")))
        .method_not_allowed_fallback(no_such_method)
        .with_state(ApiServerContext { backend, stop, spawner, consoles: SharedLimit::default() })
}

/// Fails every request with `error`.
pub(crate) fn error_router(error: ApiError) -> Router {
    Router::new().fallback(move || std::future::ready(ErrorResponse(error.clone())))
}

/// Describes all routes, as served at `/v1/openapi.json`. Built on first use.
pub fn openapi_document() -> &'static Value {
    static DOCUMENT: LazyLock<Value> = LazyLock::new(|| openapi::document(all()));
    &DOCUMENT
}

async fn description() -> HandlerResult {
    json(StatusCode::OK, openapi_document())
}

async fn metrics(State(context): ServerState) -> HandlerResult {
    let text = read(context.backend.metrics()).await?;
    Ok(([(header::CONTENT_TYPE, HeaderValue::from_static(METRICS_CONTENT_TYPE))], text).into_response())
}

async fn vms(ctx: ApiRequestContext, query: TryQuery<ListQuery>) -> HandlerResult {
    let query = parsed(query)?;
    let ctx = ctx.with_query((&query).into());
    let list = || async {
        let vms = ctx.context.backend.vms(&query).await?;
        encode_large(vms).await
    };
    ctx.respond(ApiCallSemantics::Read, &|| Box::pin(list())).await
}

async fn volumes(ctx: ApiRequestContext, query: TryQuery<ListQuery>) -> HandlerResult {
    let query = parsed(query)?;
    let ctx = ctx.with_query((&query).into());
    let list = || async {
        let volumes = ctx.context.backend.volumes(&query).await?;
        encode_large(volumes).await
    };
    ctx.respond(ApiCallSemantics::Read, &|| Box::pin(list())).await
}

async fn events(ctx: ApiRequestContext, query: TryQuery<EventsQuery>) -> HandlerResult {
    let query = parsed(query)?;
    let wait = ReadQuery { wait_ms: query.wait_ms, ..ReadQuery::default() };
    let nothing_new = |found: &EventsView| found.events.is_empty();
    let found = ctx.long_poll(&wait, nothing_new, || ctx.context.backend.events(&query)).await?;
    json_response(StatusCode::OK, encode_large(found).await?)
}

fn parsed<T>(query: TryQuery<T>) -> Result<T, ApiError> {
    query.map(|Query(query)| query).map_err(|error| ApiError::invalid(error.body_text()))
}

async fn delete_vm(State(context): ServerState, Path(name): Path<String>, query: TryQuery<DeleteVm>) -> HandlerResult {
    let request = parsed(query)?;
    let deleted = write(ApiCallSemantics::Write, context.backend.delete_vm(&name, request)).await?;
    json(StatusCode::OK, &deleted)
}

async fn delete_volume(
    State(context): ServerState,
    Path(name): Path<String>,
    query: TryQuery<DeleteVolumeQuery>,
    JsonRequestBody(body): JsonRequestBody<Map<String, Value>>,
) -> HandlerResult {
    let request = DeleteVolumeQuery::request(parsed(query), body)?;
    let deleted = write(ApiCallSemantics::Write, context.backend.delete_volume(&name, request)).await?;
    json(StatusCode::OK, &deleted)
}

async fn fill_upload(State(context): ServerState, Path(id): Path<String>, request: Request) -> HandlerResult {
    receive(&context, context.backend.fill_upload(&id, content_of(request))).await
}

async fn fill_transfer(State(context): ServerState, Path(id): Path<String>, request: Request) -> HandlerResult {
    receive(&context, context.backend.fill_transfer(&id, content_of(request))).await
}

fn content_of(request: Request) -> BoxStream<'static, std::io::Result<Bytes>> {
    request.into_body().into_data_stream().map(|chunk| chunk.map_err(std::io::Error::other)).boxed()
}

/// Runs `work` without a timeout, since an upload may take any time. Only a shutdown interrupts it.
async fn receive<T: serde::Serialize>(
    context: &ApiServerContext,
    work: impl Future<Output = Result<T, ApiError>>,
) -> HandlerResult {
    let Some(received) = context.stop.run_until_cancelled(work).await else {
        return Err(ApiError::new(ErrorCode::DaemonNotReady, "the daemon is stopping").into());
    };
    json(StatusCode::OK, &received?)
}

async fn vm_log(ctx: ApiRequestContext, Path(name): Path<String>) -> HandlerResult {
    let query = ctx.query()?;
    let nothing_new = |log: &VmSerialConsoleLog| log.bytes.is_empty();
    let log = ctx.long_poll(query, nothing_new, || ctx.context.backend.vm_log(&name, query.from)).await?;
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static("text/plain")),
        (HeaderName::from_static(LOG_NEXT_HEADER), HeaderValue::from(log.next)),
    ];
    Ok((headers, log.bytes).into_response())
}

async fn console(
    State(context): ServerState,
    Path(name): Path<String>,
    query: TryQuery<ConsoleQuery>,
    request: Request,
) -> HandlerResult {
    let query = parsed(query)?;
    let backend = Arc::clone(&context.backend);
    attach(context, request, "console", PROTOCOL, backend.console(&name, query.start())).await
}

async fn screen(State(context): ServerState, Path(name): Path<String>, request: Request) -> HandlerResult {
    let backend = Arc::clone(&context.backend);
    attach(context, request, "screen", SCREEN_PROTOCOL, backend.screen(&name)).await
}

async fn backup_disk(
    State(context): ServerState,
    Path((repository, id, disk)): Path<(String, String, String)>,
    request: Request,
) -> HandlerResult {
    let backend = Arc::clone(&context.backend);
    attach(context, request, "backup's disk", BACKUP_DISK_PROTOCOL, backend.backup_disk(&repository, &id, &disk)).await
}

async fn no_such_path(request: Request) -> ErrorResponse {
    let path = request.uri().path();
    if path.starts_with("/v1/") {
        return ErrorResponse(ApiError::new(ErrorCode::RouteNotFound, format!("the API has no path {path}")));
    }
    let message = format!("this daemon serves version 1 of the API (/v1/...), not {path}");
    let error = ApiError::new(ErrorCode::RouteNotFound, message);
    ErrorResponse(error.hint("use the `pollux` of the same version as the daemon"))
}

async fn no_such_method(method: Method, request: Request) -> ErrorResponse {
    ErrorResponse(ApiError::invalid(format!("{} does not support {method}", request.uri().path())))
}
