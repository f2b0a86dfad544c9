//! The web UI's cookies. Browsers let only this host set cookies with such names, and send them over TLS only.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, header};
use pollux_api::ApiError;
use pollux_auth::ApiKeySecret;

/// A cookie whose value is a secret.
#[derive(Debug, Clone, Copy)]
pub(super) struct SecretCookie {
    name: &'static str,
    same_site: &'static str,
}

pub(super) const SESSION_COOKIE: SecretCookie = SecretCookie { name: "__Host-pollux", same_site: "Strict" };
/// An attempt to sign in at the OpenID provider. The browser must send it when it returns from there.
pub(super) const ATTEMPT_COOKIE: SecretCookie = SecretCookie { name: "__Host-pollux-sso", same_site: "Lax" };

impl SecretCookie {
    pub(super) fn read(self, headers: &HeaderMap) -> Option<ApiKeySecret> {
        let lines = headers.get_all(header::COOKIE);
        let mut pairs = lines.iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let value = pairs.find_map(|pair| self.value_in(pair))?;
        value.parse().ok()
    }

    /// The value of a `name=value` pair. `None`: it is another cookie.
    fn value_in(self, pair: &[u8]) -> Option<&str> {
        let pair = str::from_utf8(pair).ok()?;
        pair.trim().strip_prefix(self.name)?.strip_prefix('=')
    }

    pub(super) fn set(self, value: &str, lifetime: Duration) -> (HeaderName, String) {
        let Self { name, same_site } = self;
        let seconds = lifetime.as_secs();
        let cookie = format!("{name}={value}; Max-Age={seconds}; Path=/; Secure; HttpOnly; SameSite={same_site}");
        (header::SET_COOKIE, cookie)
    }
}

pub(super) fn new_secret() -> Result<ApiKeySecret, ApiError> {
    ApiKeySecret::random().ok_or_else(|| ApiError::internal("this host cannot generate random numbers"))
}
