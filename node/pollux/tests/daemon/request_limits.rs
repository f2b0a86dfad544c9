//! Every part of every request has a limit, which is checked before anything else (safety rule 20).

use pollux_api::request_limits::{HEADER_BYTES_MAX, ITEMS_MAX, LONG_LISTS, LONG_TEXTS, TEXT_BYTES_MAX};
use pollux_http::openapi_document;
use serde_json::{Map, Value, json};

use crate::harness::{TestCluster, assert_response};

/// The routes of the HTTPS port that the OpenAPI document does not describe, apart from the web UI's pages.
const OTHER_ROUTES: [&str; 5] =
    ["POST /v1/session", "GET /assets/{*path}", "GET /v1/revoked", "GET /sso/start", "GET /sso/callback"];

/// Each operation of the OpenAPI document: its method and path, and the schema of its JSON body or else null.
fn operations() -> Vec<(String, &'static Value)> {
    let mut operations = Vec::new();
    for (path, methods) in openapi_document()["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let body = &operation["requestBody"]["content"]["application/json"]["schema"];
            operations.push((format!("{} {path}", method.to_uppercase()), body));
        }
    }
    operations
}

/// The route with `name` for the parameter at this position, and `web` for the others.
fn fill(route: &str, position: Option<usize>, name: &str) -> String {
    let segments = route.split('/').enumerate().map(|(at, segment)| match segment {
        _ if Some(at) == position => name,
        _ if segment.starts_with('{') => "web",
        _ => segment,
    });
    segments.collect::<Vec<_>>().join("/")
}

/// Request lines for a route that each exceed one limit.
fn oversized_request_lines(route: &str) -> Vec<String> {
    let long = "x".repeat(TEXT_BYTES_MAX + 1);
    let plain = fill(route, None, "");
    let mut lines = vec![format!("{plain}?name={long}"), format!("{plain}?{}", "a=1&".repeat(ITEMS_MAX))];
    for (position, segment) in route.split('/').enumerate() {
        if segment.starts_with('{') {
            lines.push(fill(route, Some(position), &long));
        }
    }
    lines
}

/// Values for the field `name` with this schema. Each has one text, list or map that is just too large.
fn oversized_values(name: &str, schema: &Value) -> Vec<Value> {
    if let Some(reference) = schema["$ref"].as_str() {
        return oversized_values(name, openapi_document().pointer(&reference[1..]).unwrap());
    }
    let beyond = |exceptions: &[(&str, usize)], default| {
        exceptions.iter().find(|(field, _)| *field == name).map_or(default, |(_, max)| *max) + 1
    };

    let mut values = Vec::new();
    for variant in ["allOf", "anyOf", "oneOf"].iter().filter_map(|key| schema[key].as_array()).flatten() {
        values.extend(oversized_values(name, variant));
    }
    for (field, schema) in schema["properties"].as_object().into_iter().flatten() {
        values.extend(oversized_values(field, schema).into_iter().map(|value| json!({ field: value })));
    }
    if schema["type"] == "string" {
        values.push(json!("x".repeat(beyond(&LONG_TEXTS, TEXT_BYTES_MAX))));
    }
    if schema["type"] == "array" {
        values.push(json!(vec![0; beyond(&LONG_LISTS, ITEMS_MAX)]));
        values.extend(oversized_values(name, &schema["items"]).into_iter().map(|item| json!([item])));
    }
    if schema["additionalProperties"].is_object() {
        let entries = (0..beyond(&LONG_LISTS, ITEMS_MAX)).map(|number| (number.to_string(), json!(0)));
        values.push(Map::from_iter(entries).into());
        values.push(json!({ "x".repeat(TEXT_BYTES_MAX + 1): 0 }));
    }
    values
}

#[track_caller]
fn assert_too_large(route: &str, response: &str) {
    let is_refused = response.starts_with("HTTP/1.1 400") && response.contains("the request is too large");
    assert!(is_refused && response.len() < 1_000, "{route}: {response:.1000}");
}

#[test]
fn every_text_and_list_of_every_route_has_a_limit() {
    let cluster = TestCluster::new(1);
    let mut bodies = 0;

    for (route, schema) in operations() {
        for line in oversized_request_lines(&route) {
            assert_too_large(&route, &cluster.raw(&line, ""));
        }
        for body in oversized_values("", schema) {
            assert_too_large(&route, &cluster.raw(&fill(&route, None, ""), &body.to_string()));
            bodies += 1;
        }
    }
    assert!(bodies > 500, "only {bodies} fields were found");
    assert_too_large("the metrics port", &cluster.scrape(&oversized_request_lines("GET /metrics")[0]));

    // The control: at the limit, a request reaches its handler.
    let name = "x".repeat(TEXT_BYTES_MAX);
    assert_response(&cluster.raw(&format!("GET /v1/vms/{name}"), ""), 404, &["vm_not_found"]);
    let bulk = json!({ "action": { "start": {} }, "vms": [name] });
    assert_response(&cluster.raw("POST /v1/vm-actions", &bulk.to_string()), 200, &["vm_not_found"]);

    // The CLI refuses a name that is too long even for HTTP.
    let refused = cluster.pollux(&["vm", "show", &"x".repeat(100_000)]).failed(2, &["the request is too large"]);
    assert!(refused.err.len() < 1_000, "the name is not repeated");
}

#[test]
fn limits_come_before_sign_in() {
    let cluster = TestCluster::new(1);
    let admin = cluster.add_user("ann", "admin");
    let long_cookie = format!("cookie: {}", "x".repeat(HEADER_BYTES_MAX));
    let api = operations().into_iter().map(|(route, _)| route);
    let pages = pollux_web::page_routes().map(|path| format!("GET {path}"));

    for route in api.chain(pages).chain(OTHER_ROUTES.map(str::to_owned)) {
        for line in oversized_request_lines(&route) {
            assert_too_large(&route, &admin.response(&line, &[]));
        }
        assert_too_large(&route, &admin.response(&fill(&route, None, ""), &[&long_cookie]));
    }
    assert_eq!(admin.status("GET /v1/vms/web", &[]), 401, "the control");

    // A body is read only after sign-in.
    let body = json!({ "action": { "start": {} }, "vms": ["x".repeat(900_000)] });
    assert_too_large("a bulk action", &admin.call("POST /v1/vm-actions", &body));
}

#[test]
fn larger_limits_are_for_existing_fields() {
    let schemas = openapi_document()["components"]["schemas"].to_string();
    for (field, _) in LONG_TEXTS.into_iter().chain(LONG_LISTS) {
        assert!(schemas.contains(&format!("\"{field}\":{{")), "no request has the field {field}");
    }
}
