//! The limits on the size of a request and of each of its parts (safety rule 20, ADR 0086).
//!
//! The server checks them before it does anything else with a request, and the client before it sends one. They apply
//! by shape, not by field: every text, list and map has a limit, so a new field needs no entry here unless it must be
//! larger. The narrower rules of a field, such as the length of a name, are checked where it is used.

use serde_json::Value;

use crate::ApiError;

/// Largest request body, in bytes. Uploads and the disks of imports are streamed, and have no such limit.
pub const BODY_BYTES_MAX: usize = 1 << 20;
/// Largest request head, in bytes: the method, the path, the query and all headers.
pub const HEAD_BYTES_MAX: usize = 32 << 10;
/// Longest header, in bytes. Browsers also send the cookies of other services on the same host.
pub const HEADER_BYTES_MAX: usize = 16 << 10;
/// Longest text in a body, segment of a path or query parameter, in bytes: as long as a file's path.
pub const TEXT_BYTES_MAX: usize = 4 << 10;
/// Most items of a list or map in a body, segments of a path, or query parameters: as many as a cluster has nodes.
pub const ITEMS_MAX: usize = 256;

/// The fields of a body whose texts may be longer, with their limits in bytes.
pub const LONG_TEXTS: [(&str, usize); 2] = [("user_data", 512 << 10), ("ca_certificates", 32 << 10)];
/// The fields of a body that may have more items: all VMs of a cluster, or a year of incremental exports.
pub const LONG_LISTS: [(&str, usize); 3] = [("vms", 8192), ("names", 8192), ("changes", 1024)];

/// A part of a request exceeds its limit. The message never repeats that part.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestLimitError {
    /// A text, or the whole head or body, is too long.
    #[error("{part} has {bytes} bytes, and may have at most {max}")]
    TooLong {
        /// The part, in words.
        part: String,
        /// Its length.
        bytes: usize,
        /// Its limit.
        max: usize,
    },
    /// A list, a map, the path or the query has too many items.
    #[error("{part} has {items} items, and may have at most {max}")]
    TooMany {
        /// The part, in words.
        part: String,
        /// Its number of items.
        items: usize,
        /// Its limit.
        max: usize,
    },
}

impl From<RequestLimitError> for ApiError {
    fn from(error: RequestLimitError) -> Self {
        Self::invalid(format!("the request is too large: {error}"))
            .hint("nothing was done; check that no file's content was passed in place of a name or a path")
    }
}

/// Checks a request's head. `headers` has the name of each header, with the length of its value.
///
/// # Errors
/// The first part that exceeds its limit.
pub fn check_head<'a>(
    method: &str,
    target: &str,
    headers: impl IntoIterator<Item = (&'a str, usize)>,
) -> Result<(), RequestLimitError> {
    check_length(method.len(), TEXT_BYTES_MAX, || "the method".into())?;
    check_target(target)?;

    let mut head_bytes = method.len() + target.len();
    for (name, value_bytes) in headers {
        let bytes = name.len() + value_bytes;
        check_length(bytes, HEADER_BYTES_MAX, || format!("the header `{name:.40}`"))?;
        head_bytes += bytes;
    }
    check_length(head_bytes, HEAD_BYTES_MAX, || "its head".into())
}

/// Checks a request's path and query, as they are sent: percent-encoded.
///
/// # Errors
/// The first part that exceeds its limit.
pub fn check_target(target: &str) -> Result<(), RequestLimitError> {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    check_count(path.split('/').count(), ITEMS_MAX, || "the path".into())?;
    for segment in path.split('/') {
        check_length(segment.len(), TEXT_BYTES_MAX, || "a name in the path".into())?;
    }

    check_count(query.split('&').count(), ITEMS_MAX, || "the query".into())?;
    for parameter in query.split('&') {
        check_length(parameter.len(), TEXT_BYTES_MAX, || "a query parameter".into())?;
    }
    Ok(())
}

/// Checks the length of a whole body.
///
/// # Errors
/// It exceeds [`BODY_BYTES_MAX`].
pub fn check_body_length(bytes: usize) -> Result<(), RequestLimitError> {
    check_length(bytes, BODY_BYTES_MAX, || "its body".into())
}

/// Checks every text, list and map in a JSON body. The JSON parser has limited its depth.
///
/// # Errors
/// The first one that exceeds its limit.
pub fn check_body(body: &Value) -> Result<(), RequestLimitError> {
    check_field("body", body)
}

/// Checks the value of the field `name`. The items of a list count as that field, too.
fn check_field(name: &str, value: &Value) -> Result<(), RequestLimitError> {
    let part = || format!("`{name:.40}`");
    let limit_in = |exceptions: &[(&str, usize)], default| {
        exceptions.iter().find(|(field, _)| *field == name).map_or(default, |(_, max)| *max)
    };
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => Ok(()),
        Value::String(text) => check_length(text.len(), limit_in(&LONG_TEXTS, TEXT_BYTES_MAX), part),
        Value::Array(items) => {
            check_count(items.len(), limit_in(&LONG_LISTS, ITEMS_MAX), part)?;
            items.iter().try_for_each(|item| check_field(name, item))
        }
        Value::Object(fields) => {
            check_count(fields.len(), limit_in(&LONG_LISTS, ITEMS_MAX), part)?;
            for (key, value) in fields {
                check_length(key.len(), TEXT_BYTES_MAX, || format!("a key in {}", part()))?;
                check_field(key, value)?;
            }
            Ok(())
        }
    }
}

fn check_length(bytes: usize, max: usize, part: impl FnOnce() -> String) -> Result<(), RequestLimitError> {
    if bytes <= max { Ok(()) } else { Err(RequestLimitError::TooLong { part: part(), bytes, max }) }
}

fn check_count(items: usize, max: usize, part: impl FnOnce() -> String) -> Result<(), RequestLimitError> {
    if items <= max { Ok(()) } else { Err(RequestLimitError::TooMany { part: part(), items, max }) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_limit_of_a_body_is_exact_at_any_depth() {
        type BodyOfSize = fn(usize) -> Value;
        let bodies: [(usize, BodyOfSize); 6] = [
            (TEXT_BYTES_MAX, |bytes| json!({ "vm": { "nics": [{ "new_field": "x".repeat(bytes) }] } })),
            (TEXT_BYTES_MAX, |bytes| json!({ "vms": ["x".repeat(bytes)] })),
            (TEXT_BYTES_MAX, |bytes| json!({ "vms": { "x".repeat(bytes): 1 } })),
            (512 << 10, |bytes| json!({ "cloud_init": { "user_data": "x".repeat(bytes) } })),
            (ITEMS_MAX, |items| json!({ "vm": { "new_field": vec![1; items] } })),
            (8192, |items| json!({ "vms": vec!["web"; items] })),
        ];
        for (number, (max, body)) in bodies.into_iter().enumerate() {
            assert_eq!(check_body(&body(max)), Ok(()), "body {number}");
            assert!(check_body(&body(max + 1)).is_err(), "body {number}");
        }
    }

    #[test]
    fn head_is_limited_in_sum() {
        let check = |count| check_head("GET", "/v1/vms", vec![("cookie", 8_000); count]);
        assert_eq!(check(4), Ok(()));
        assert!(matches!(check(5), Err(RequestLimitError::TooLong { max: HEAD_BYTES_MAX, .. })));
    }
}
