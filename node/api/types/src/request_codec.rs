//! Decoding of requests, and encoding of their paths.

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Map, Value};

use crate::{ApiError, DeleteVolume, console::ConsoleStartPosition, request_limits};

/// Query parameters of a read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ReadQuery {
    /// Longest wait for a change, in milliseconds.
    pub wait_ms: u64,
    /// For events: only those after this number.
    pub after: Option<u64>,
    /// For a log: only output from this position on.
    pub from: u64,
    /// Return the last state that this node knew, instead of failing without a quorum.
    pub stale: bool,
}

/// The content of [`DeleteVolume`], in the query: many clients send no body with `DELETE`. Other parameters are
/// ignored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct DeleteVolumeQuery {
    /// Generation that the user saw.
    pub generation: Option<u64>,
    /// Delete permanently.
    pub now: bool,
}

impl DeleteVolumeQuery {
    /// Builds the request. A body takes precedence over the query.
    ///
    /// # Errors
    /// Neither has the generation, or the one that is used is invalid.
    pub fn request(query: Result<Self, ApiError>, body: Map<String, Value>) -> Result<DeleteVolume, ApiError> {
        if !body.is_empty() {
            return serde_json::from_value(Value::Object(body)).map_err(|error| invalid_body(&error));
        }
        let Self { generation, now } = query?;
        let Some(generation) = generation else {
            return Err(ApiError::invalid("the request lacks the volume's expected generation")
                .hint("read the volume, and add ?generation=N"));
        };
        Ok(DeleteVolume { generation, now })
    }
}

/// Position at which the output of a console begins; by default its end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ConsoleQuery {
    /// This many bytes before the end.
    pub last: u64,
    /// This absolute position.
    pub at: Option<u64>,
}

impl ConsoleQuery {
    /// The position as a [`ConsoleStartPosition`].
    #[must_use]
    pub fn start(&self) -> ConsoleStartPosition {
        self.at.map_or(ConsoleStartPosition::Last(self.last), ConsoleStartPosition::At)
    }
}

/// A JSON body. Empty stands for `{}`, so that verbs without options need no body.
///
/// # Errors
/// The body exceeds one of the [`request_limits`], or does not match the type.
pub fn body<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    let text: &[u8] = if bytes.is_empty() { b"{}" } else { bytes };
    // The limits come first: the type's own parsers already work on the texts, and their errors quote them.
    request_limits::check_body(&serde_json::from_slice(text).map_err(|error| invalid_body(&error))?)?;
    serde_json::from_slice(text).map_err(|error| invalid_body(&error))
}

fn invalid_body(error: &serde_json::Error) -> ApiError {
    ApiError::invalid(format!("the body of the request is invalid: {error}"))
}

/// Percent-encodes a name as one path segment, so that user input cannot become another path or a query.
#[must_use]
pub fn segment(name: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let encode = |byte| if is_plain(byte) { String::from(char::from(byte)) } else { format!("%{byte:02X}") };
    name.bytes().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{JoinTokenRequest, StopVm};

    #[test]
    fn generation_comes_from_query_or_body() {
        let request = |query: Option<u64>, json: &str| {
            DeleteVolumeQuery::request(
                Ok(DeleteVolumeQuery { generation: query, now: false }),
                body(json.as_bytes()).unwrap(),
            )
        };
        for (query, json) in [(Some(7), ""), (None, r#"{"generation":7}"#), (Some(8), r#"{"generation":7}"#)] {
            assert_eq!(request(query, json), Ok(DeleteVolume { generation: 7, now: false }), "{json}");
        }
        assert!(request(None, "").unwrap_err().message.contains("generation"));
        assert!(request(Some(7), r#"{"generatoin":7}"#).unwrap_err().message.contains("generatoin"));

        let wrong = || Err(ApiError::invalid("?generation=x"));
        assert!(DeleteVolumeQuery::request(wrong(), Map::new()).is_err());
        let body = body(br#"{"generation":7}"#).unwrap();
        assert_eq!(DeleteVolumeQuery::request(wrong(), body), Ok(DeleteVolume { generation: 7, now: false }));
    }

    #[test]
    fn an_empty_body_is_an_empty_object() {
        assert_eq!(body::<StopVm>(b""), Ok(StopVm { force: false }));
        assert_eq!(body::<StopVm>(br#"{"force":true}"#), Ok(StopVm { force: true }));
        let missing = body::<JoinTokenRequest>(b"").unwrap_err();
        assert!(missing.message.contains("node"), "{missing}");
        let unknown = body::<StopVm>(br#"{"farce":true}"#).unwrap_err();
        assert!(unknown.message.contains("farce"), "{unknown}");
    }

    #[test]
    fn a_name_stays_one_segment() {
        assert_eq!(segment("web-1_a"), "web-1_a");
        assert_eq!(segment("../v1?x=ü"), "%2E%2E%2Fv1%3Fx%3D%C3%BC");
    }
}
