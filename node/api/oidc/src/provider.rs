//! Discovery, and the two steps of the authorization code flow.

use std::collections::HashMap;

use aws_lc_rs::digest::{SHA256, digest};
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use serde::Deserialize;
use serde_json::{Map, Value};
use url::{Url, form_urlencoded};

use crate::{
    Claims, OidcError,
    https_client::{HttpsClient, refused},
    id_token::{self, Expected},
};

const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";

/// A provider, and the client's registration there.
#[derive(Clone, Copy)]
#[expect(missing_debug_implementations, reason = "it has a secret")]
pub struct ProviderSettings<'a> {
    /// Its issuer URL, or the address of its discovery document.
    pub issuer: &'a str,
    /// The client's ID.
    pub client_id: &'a str,
    /// `None` for a public client.
    pub client_secret: Option<&'a str>,
    /// PEM certificates of its CA. Empty: those that the host trusts.
    pub ca_certificates: &'a str,
}

/// One browser's attempt to sign in.
#[derive(Clone, Copy)]
#[expect(missing_debug_implementations, reason = "it has a secret")]
pub struct Attempt<'a> {
    /// A random text that only this browser has. The state, the nonce and the PKCE verifier are derived from it.
    pub secret: &'a str,
    /// The address to which the provider sends the browser back.
    pub callback: &'a str,
}

impl Attempt<'_> {
    fn derive(self, purpose: &str) -> String {
        hash(&format!("{purpose} {}", self.secret))
    }
}

fn hash(text: &str) -> String {
    URL_SAFE_NO_PAD.encode(digest(&SHA256, text.as_bytes()))
}

#[derive(Deserialize)]
struct Metadata {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    #[serde(default)]
    scopes_supported: Vec<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct Tokens {
    id_token: String,
    access_token: String,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

/// A provider that has responded.
#[expect(missing_debug_implementations, reason = "it has a secret")]
pub struct Provider<'a> {
    settings: ProviderSettings<'a>,
    client: HttpsClient,
    metadata: Metadata,
}

impl<'a> Provider<'a> {
    /// Reads the provider's discovery document.
    ///
    /// # Errors
    /// If it is unreachable, or belongs to another issuer.
    pub fn discover(settings: ProviderSettings<'a>) -> Result<Self, OidcError> {
        let issuer = settings.issuer.trim_end_matches(DISCOVERY_PATH).trim_end_matches('/');
        https_url(issuer)?;
        let client = HttpsClient::new(settings.ca_certificates)?;
        let metadata: Metadata = client.get(&format!("{issuer}{DISCOVERY_PATH}"), None)?;
        if metadata.issuer.trim_end_matches('/') != issuer {
            return Err(OidcError::OtherIssuer(metadata.issuer));
        }
        Ok(Self { settings, client, metadata })
    }

    /// The issuer, as the provider spells it.
    #[must_use]
    pub fn issuer(&self) -> &str {
        &self.metadata.issuer
    }

    /// True if the provider lists this OAuth scope.
    #[must_use]
    pub fn offers_scope(&self, scope: &str) -> bool {
        self.metadata.scopes_supported.iter().any(|offered| offered == scope)
    }

    /// The page at which the user signs in. `scopes` are requested besides `openid`.
    ///
    /// # Errors
    /// If that page does not use TLS.
    pub fn sign_in_address(&self, attempt: Attempt<'_>, scopes: &str) -> Result<String, OidcError> {
        let mut url = https_url(&self.metadata.authorization_endpoint)?;
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", self.settings.client_id),
            ("redirect_uri", attempt.callback),
            ("scope", format!("openid {scopes}").trim_end()),
            ("state", &attempt.derive("state")),
            ("nonce", &attempt.derive("nonce")),
            ("code_challenge", &hash(&attempt.derive("verifier"))),
            ("code_challenge_method", "S256"),
        ]);
        Ok(url.into())
    }

    /// The user whom the provider has sent back with this query. If the ID token lacks one of the `wanted` claims, the
    /// UserInfo endpoint is asked for them.
    ///
    /// # Errors
    /// If nobody has signed in during this attempt.
    pub fn finish(&self, attempt: Attempt<'_>, query: &str, wanted: &[&str]) -> Result<Claims, OidcError> {
        let query: HashMap<_, _> = form_urlencoded::parse(query.as_bytes()).collect();
        let parameter = |name: &str| query.get(name).map(AsRef::as_ref);
        // The state ties the response to the browser that began the attempt.
        if parameter("state") != Some(attempt.derive("state").as_str()) {
            return Err(OidcError::OtherAttempt);
        }
        let Some(code) = parameter("code") else {
            let error = parameter("error").unwrap_or("it has sent no code");
            return Err(refused(error, parameter("error_description")));
        };

        let tokens = self.redeem(attempt, code)?;
        let KeySet { keys } = self.client.get(&self.metadata.jwks_uri, None)?;
        let expected =
            Expected { issuer: self.issuer(), client_id: self.settings.client_id, nonce: &attempt.derive("nonce") };
        let claims = id_token::validate(&tokens.id_token, keys, expected)?;

        let is_complete = wanted.iter().all(|claim| claims.get(claim).is_some());
        match &self.metadata.userinfo_endpoint {
            Some(url) if !is_complete => self.add_user_info(claims, url, &tokens.access_token),
            _ => Ok(claims),
        }
    }

    /// Adds the claims of the UserInfo endpoint at `url`. Those of the signed token take precedence.
    fn add_user_info(&self, claims: Claims, url: &str, access_token: &str) -> Result<Claims, OidcError> {
        let mut values: Map<String, Value> = self.client.get(url, Some(&format!("Bearer {access_token}")))?;
        if values.get("sub") != claims.get("sub") {
            return Err(OidcError::BadResponse { url: url.to_owned(), why: "it describes another user".into() });
        }
        values.extend(claims.values);
        Ok(Claims { values })
    }

    /// Exchanges the authorization code for tokens.
    fn redeem(&self, attempt: Attempt<'_>, code: &str) -> Result<Tokens, OidcError> {
        let ProviderSettings { client_id, client_secret, .. } = self.settings;
        let verifier = attempt.derive("verifier");
        let mut form = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", attempt.callback),
            ("code_verifier", &verifier),
        ];

        // The client's credentials go either into the header or into the form.
        let authorization = match client_secret {
            Some(secret) if self.accepts_basic_auth() => Some(basic_authorization(client_id, secret)),
            _ => None,
        };
        if authorization.is_none() {
            form.push(("client_id", client_id));
            if let Some(secret) = client_secret {
                form.push(("client_secret", secret));
            }
        }
        self.client.post(&self.metadata.token_endpoint, authorization.as_deref(), form)
    }

    /// HTTP Basic is the default of a provider that lists no methods.
    fn accepts_basic_auth(&self) -> bool {
        let methods = self.metadata.token_endpoint_auth_methods_supported.as_ref();
        methods.is_none_or(|methods| methods.iter().any(|method| method == "client_secret_basic"))
    }
}

/// OAuth form-encodes both parts before it joins them.
fn basic_authorization(client_id: &str, secret: &str) -> String {
    let form_encode = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
    let credentials = format!("{}:{}", form_encode(client_id), form_encode(secret));
    format!("Basic {}", STANDARD.encode(credentials))
}

fn https_url(text: &str) -> Result<Url, OidcError> {
    match Url::parse(text) {
        Ok(url) if url.scheme() == "https" => Ok(url),
        Ok(_) | Err(_) => Err(OidcError::NotHttps(text.to_owned())),
    }
}
