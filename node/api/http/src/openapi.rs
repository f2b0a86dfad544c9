//! Generates the OpenAPI 3.0 document from the API's request and response types.

use axum::routing::MethodRouter;
use pollux_api::{ApiError, UserRole, request_codec::ReadQuery};
use schemars::{JsonSchema, Schema, SchemaGenerator, generate::SchemaSettings};
use serde_json::{Map, Value, json};

use super::dispatch::{ApiCallSemantics, ApiServerContext};

/// Generates and registers a type's schema.
type SchemaFn = fn(&mut SchemaGenerator) -> Schema;
type HandlerFn = fn() -> MethodRouter<ApiServerContext>;

/// A verb as it is served and described.
pub(crate) struct ApiRoute {
    pub(crate) method: &'static str,
    pub(crate) path: &'static str,
    /// The minimum role of a remote caller.
    pub(crate) min_role: UserRole,
    pub(crate) summary: &'static str,
    /// The status of a success.
    pub(crate) status: &'static str,
    pub(crate) query: Option<SchemaFn>,
    /// The type of its body, if it has one.
    pub(crate) body: &'static [SchemaFn],
    pub(crate) response: ApiResponseFormat,
    pub(crate) serve: HandlerFn,
}

impl ApiRoute {
    /// The base for a route without a query or body, which responds with text.
    pub(crate) const fn new(method: &'static str, path: &'static str, min_role: UserRole, serve: HandlerFn) -> Self {
        Self {
            method,
            path,
            min_role,
            summary: "",
            status: "200",
            query: None,
            body: &[],
            response: ApiResponseFormat::Text,
            serve,
        }
    }
}

pub(crate) enum ApiResponseFormat {
    Json(SchemaFn),
    Text,
    /// A bidirectional stream: a screen, or a [`pollux_api::console`].
    Console,
}

pub(crate) fn schema_of<T: JsonSchema>(generator: &mut SchemaGenerator) -> Schema {
    generator.subschema_for::<T>()
}

/// The query type for this kind of verb.
pub(crate) const fn query(kind: ApiCallSemantics) -> Option<SchemaFn> {
    if kind.reads() { Some(schema_of::<ReadQuery>) } else { None }
}

/// The status with which this kind of verb succeeds.
pub(crate) const fn status(kind: ApiCallSemantics) -> &'static str {
    if matches!(kind, ApiCallSemantics::Create | ApiCallSemantics::SlowCreate) {
        "201"
    } else if matches!(kind, ApiCallSemantics::Start) {
        "202"
    } else {
        "200"
    }
}

/// The whole document.
pub(crate) fn document<'a>(routes: impl Iterator<Item = &'a ApiRoute>) -> Value {
    let mut generator = SchemaSettings::openapi3().into_generator();
    let mut paths = Map::new();
    for route in routes {
        let operation = operation(route, &mut generator);
        let of_path = paths.entry(route.path).or_insert_with(|| json!({}));
        of_path[route.method.to_ascii_lowercase()] = operation;
    }
    let schemas = generator.take_definitions(true);
    json!({
        "openapi": "3.0.3",
        "info": {
            "title": "Pollux",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Served by each node on its socket, /run/pollux/api.sock, and to users with a key on port 7443; `x-pollux-role` has the role that each call needs there. A change that fails with the code `protection_at_risk` is made if the request has the header `pollux-allow-unprotected: true`. Within /v1 fields are only added; clients ignore those they do not know.",
            "license": { "name": "Apache-2.0" },
        },
        "servers": [{ "url": "/", "description": "The node that serves this document" }],
        "paths": paths,
        "components": { "schemas": schemas, "securitySchemes": { "key": { "type": "http", "scheme": "bearer" } } },
        "security": [{}, { "key": [] }],
    })
}

fn operation(route: &ApiRoute, generator: &mut SchemaGenerator) -> Value {
    let in_path = route.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let parameter = |name| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } });
    let mut parameters: Vec<Value> = in_path.map(parameter).collect();
    parameters.extend(route.query.into_iter().flat_map(query_parameters));
    let failure = json!({
        "description": "The request failed: cause and next step",
        "content": { "application/json": { "schema": schema_of::<ApiError>(generator) } },
    });
    let (status, good) = match route.response {
        ApiResponseFormat::Json(describe) => {
            (route.status, json!({ "application/json": { "schema": describe(generator) } }))
        }
        ApiResponseFormat::Text => (route.status, json!({ "text/plain": { "schema": { "type": "string" } } })),
        ApiResponseFormat::Console => ("101", json!({})),
    };
    let mut operation = json!({
        "operationId": operation_id(route.method, route.path),
        "summary": route.summary,
        "x-pollux-role": route.min_role,
        "x-pollux-limited-users": crate::is_open_to_limited_users(route.method, route.path),
        "parameters": parameters,
        "responses": { status: { "description": "Done, or accepted", "content": good }, "4XX": failure, "5XX": failure },
    });
    for body in route.body {
        operation["requestBody"] =
            json!({ "required": true, "content": { "application/json": { "schema": body(generator) } } });
    }
    if route.method == "PUT" {
        let bytes = json!({ "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } });
        operation["requestBody"] = json!({ "required": true, "content": bytes });
    }
    operation
}

/// The fields of a type, each as a parameter of its own.
fn query_parameters(describe: SchemaFn) -> Vec<Value> {
    // A separate generator, or the type would become an unreferenced schema.
    let mut scratch = SchemaSettings::openapi3().into_generator();
    let _ = describe(&mut scratch);
    let types = scratch.take_definitions(true);
    let is_required = |name: &str| {
        let mut required = types.values().filter_map(|schema| schema.get("required")?.as_array()).flatten();
        required.any(|required| required.as_str() == Some(name))
    };
    let fields = types.values().filter_map(|schema| schema.get("properties")?.as_object()).flatten();
    let parameter = |(name, schema): (&String, &Value)| {
        let mut schema = schema.clone();
        let what = schema.as_object_mut().and_then(|schema| schema.remove("description"));
        json!({ "name": name, "in": "query", "required": is_required(name), "description": what, "schema": schema })
    };
    fields.map(parameter).collect()
}

/// An ID such as `post_vms_name_start`, which generators use as a function name.
fn operation_id(method: &str, path: &str) -> String {
    let words =
        path.split(['/', '{', '}', '.', '-']).filter(|word| !word.is_empty() && *word != "v1" && *word != "json");
    words.fold(method.to_ascii_lowercase(), |id, word| format!("{id}_{word}"))
}

#[cfg(test)]
mod tests {
    use std::{env, fs, path::Path};

    use serde_json::Value;

    use crate::routes::openapi_document;

    #[test]
    fn the_manual_has_the_served_document() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/openapi.json");
        if env::var_os("POLLUX_WRITE_MANUAL").is_some() {
            fs::write(&path, format!("{:#}\n", openapi_document())).unwrap();
        }
        let committed: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        assert!(
            committed == *openapi_document(),
            "docs/openapi.json is out of date; regenerate it: POLLUX_WRITE_MANUAL=1 cargo test -p pollux-http --lib the_manual"
        );
    }

    #[test]
    fn fields_have_their_descriptions() {
        let vcpus = &openapi_document()["components"]["schemas"]["CreateVm"]["properties"]["vcpus"];
        assert_eq!(vcpus["description"], "Number of vCPUs; by default 1, with `windows` 2.");
        let parameters = openapi_document()["paths"]["/v1/vms/{name}"]["get"]["parameters"].as_array().unwrap();
        assert!(parameters.iter().any(|parameter| parameter["name"] == "wait_ms" && parameter["in"] == "query"));
    }

    #[test]
    fn no_body_comes_with_a_get_or_a_delete() {
        for (path, methods) in openapi_document()["paths"].as_object().unwrap() {
            for method in ["get", "delete"] {
                assert!(methods[method]["requestBody"].is_null(), "strict clients do not send it: {method} {path}");
            }
        }
        let parameters = openapi_document()["paths"]["/v1/volumes/{name}"]["delete"]["parameters"].as_array().unwrap();
        let seen = parameters.iter().find(|parameter| parameter["name"] == "generation").unwrap();
        assert!(seen["in"] == "query" && seen["required"] == true, "{seen}");
    }
}
