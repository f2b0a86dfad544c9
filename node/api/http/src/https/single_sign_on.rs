//! The two steps with which a browser signs in at the OpenID provider. Different nodes may serve them.

use std::{net::IpAddr, time::Duration};

use axum::{
    extract::Request,
    http::{HeaderValue, header, request::Parts},
    response::{AppendHeaders, Html, IntoResponse, Redirect, Response},
};
use pollux_api::{ApiError, ErrorCode, SSO_CALLBACK_PATH, SSO_START_PATH};

use super::{
    SignInPage, WebUi,
    audit::AuditRecord,
    cookies::{ATTEMPT_COOKIE, SESSION_COOKIE, new_secret},
    sessions::SESSION_TTL,
};
use crate::ApiBackend;

/// Time for a user to sign in at the provider.
const ATTEMPT_TTL: Duration = Duration::from_secs(15 * 60);
/// A redirect would still count as coming from the provider's site, so the browser would omit the new cookie.
const CONTINUE_PAGE: &str = concat!(
    r#"<!DOCTYPE html><html lang="en"><title>Signed in</title>"#,
    r#"<meta http-equiv="refresh" content="0; url=/"><a href="/">Continue</a>"#
);

pub(super) async fn serve(backend: &dyn ApiBackend, web_ui: WebUi, from: IpAddr, request: Request) -> Response {
    let (request, _) = request.into_parts();
    let host = request.headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let callback = format!("https://{host}{SSO_CALLBACK_PATH}");
    let result = if request.uri.path() == SSO_START_PATH {
        redirect_to_provider(backend, callback).await
    } else {
        finish_sign_in(backend, from, &request, callback).await
    };
    let mut response = result.unwrap_or_else(|failure| {
        (web_ui.sign_in)(SignInPage { by_link: false, has_provider: backend.has_provider(), failure: Some(failure) })
    });

    // The address has the authorization code.
    response.headers_mut().insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Begins an attempt. Only the browser keeps its secret, so any node can finish it.
async fn redirect_to_provider(backend: &dyn ApiBackend, callback: String) -> Result<Response, ApiError> {
    let attempt = new_secret()?;
    let cookie = ATTEMPT_COOKIE.set(&attempt.to_string(), ATTEMPT_TTL);
    let address = backend.provider_address(attempt, callback).await?;
    Ok(([cookie], Redirect::to(&address)).into_response())
}

/// Gives a browser that returns from the provider a session in place of its attempt.
async fn finish_sign_in(
    backend: &dyn ApiBackend,
    from: IpAddr,
    request: &Parts,
    callback: String,
) -> Result<Response, ApiError> {
    let Some(attempt) = ATTEMPT_COOKIE.read(&request.headers) else {
        let message = "this attempt to sign in has expired, or began in another browser";
        return Err(ApiError::new(ErrorCode::Unauthenticated, message).hint("try again"));
    };

    let session = new_secret()?;
    let query = request.uri.query().unwrap_or_default().to_owned();
    let signed_in = backend.begin_provider_session(attempt, callback, query, session.hash(), SESSION_TTL).await;
    AuditRecord::sign_in(from, signed_in.as_deref());
    signed_in?;

    let cookies = [SESSION_COOKIE.set(&session.to_string(), SESSION_TTL), ATTEMPT_COOKIE.set("", Duration::ZERO)];
    Ok((AppendHeaders(cookies), Html(CONTINUE_PAGE)).into_response())
}
