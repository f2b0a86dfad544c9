//! Validates an ID token (OpenID Connect Core 1.0, section 3.1.3.7), and reads its claims.

use jsonwebtoken::{Algorithm, DecodingKey, Validation, errors::ErrorKind, jwk::Jwk};
use serde_json::{Map, Value};

use crate::OidcError;

/// The provider's claims about a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claims {
    pub(crate) values: Map<String, Value>,
}

/// The values that a token must contain.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Expected<'a> {
    pub(crate) issuer: &'a str,
    pub(crate) client_id: &'a str,
    pub(crate) nonce: &'a str,
}

/// `keys` are the provider's JSON Web Keys. Those of unknown types are skipped.
pub(crate) fn validate(token: &str, keys: Vec<Value>, expected: Expected<'_>) -> Result<Claims, OidcError> {
    let header = jsonwebtoken::decode_header(token).map_err(invalid)?;
    // The token names its own algorithm. With HMAC, anybody could sign one with the public key as the secret.
    if matches!(header.alg, Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512) {
        return Err(invalid("it is signed with a shared secret; set the provider to RS256 or ES256"));
    }

    let mut validation = Validation::new(header.alg);
    validation.set_issuer(&[expected.issuer]);
    validation.set_audience(&[expected.client_id]);
    validation.set_required_spec_claims(&["iss", "aud", "exp", "sub"]);
    validation.validate_nbf = true;

    // A token that names no key may be signed with any of them.
    let candidates = keys
        .into_iter()
        .filter_map(|key| serde_json::from_value::<Jwk>(key).ok())
        .filter(|key| header.kid.is_none() || key.common.key_id == header.kid)
        .filter_map(|key| DecodingKey::from_jwk(&key).ok());
    let claims = decode_with_any(token, candidates, &validation)?;

    if claims.text("nonce") != Some(expected.nonce) {
        return Err(OidcError::OtherAttempt);
    }
    if claims.text("azp").is_some_and(|party| party != expected.client_id) {
        return Err(invalid("it was issued to another client"));
    }
    Ok(claims)
}

/// Decodes the token with the first key that fits. If none does, the error is that of the last.
fn decode_with_any(
    token: &str,
    keys: impl Iterator<Item = DecodingKey>,
    validation: &Validation,
) -> Result<Claims, OidcError> {
    let mut last_error = invalid("the provider does not publish its key");
    for key in keys {
        let error = match jsonwebtoken::decode(token, &key, validation) {
            Ok(decoded) => return Ok(Claims { values: decoded.claims }),
            Err(error) => error,
        };
        // The signature is checked before the times, so an error about them means that this is the right key.
        if *error.kind() == ErrorKind::ImmatureSignature {
            return Err(OidcError::ClockSkew("is not valid yet"));
        }
        if *error.kind() == ErrorKind::ExpiredSignature {
            return Err(OidcError::ClockSkew("has expired"));
        }
        last_error = invalid(error);
    }
    Err(last_error)
}

fn invalid(reason: impl ToString) -> OidcError {
    OidcError::InvalidToken(reason.to_string())
}

impl Claims {
    /// A claim by its name, which may contain dots, or by its path.
    pub(crate) fn get(&self, claim: &str) -> Option<&Value> {
        if let Some(value) = self.values.get(claim) {
            return Some(value);
        }
        let mut path = claim.split('.');
        let outermost = self.values.get(path.next()?)?;
        path.try_fold(outermost, Value::get)
    }

    /// A claim that is a string.
    #[must_use]
    pub fn text(&self, claim: &str) -> Option<&str> {
        self.get(claim)?.as_str()
    }

    /// The user's mail address, if the provider says that nobody has verified it. Some send that flag as a string.
    #[must_use]
    pub fn unverified_email(&self) -> Option<&str> {
        let verified = self.get("email_verified")?;
        let is_unverified = *verified == false || *verified == "false";
        if is_unverified { self.text("email") } else { None }
    }

    /// A claim that is a list of strings. Some providers send a single one without the list.
    #[must_use]
    pub fn list(&self, claim: &str) -> Vec<&str> {
        let Some(value) = self.get(claim) else { return Vec::new() };
        let items = match value.as_array() {
            Some(items) => items.as_slice(),
            None => std::slice::from_ref(value),
        };
        items.iter().filter_map(Value::as_str).collect()
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
    use jsonwebtoken::{EncodingKey, Header};
    use serde_json::json;

    use super::*;

    const EXPECTED: Expected<'_> = Expected { issuer: "https://id.example", client_id: "pollux", nonce: "n" };

    fn new_key() -> EncodingKey {
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
        EncodingKey::from_ec_der(pair.to_pkcs8v1().unwrap().as_ref())
    }

    fn token(algorithm: Algorithm, key: &EncodingKey, changes: &Value) -> String {
        let expires = jsonwebtoken::get_current_timestamp() + 300;
        let mut claims = json!({ "iss": EXPECTED.issuer, "aud": "pollux", "sub": "7", "nonce": "n", "exp": expires });
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        claims.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        jsonwebtoken::encode(&Header::new(algorithm), &claims, key).unwrap()
    }

    #[test]
    fn only_a_current_token_of_the_provider_for_this_attempt_is_valid() {
        let key = new_key();
        let published = json!(Jwk::from_encoding_key(&key, Algorithm::ES256).unwrap());
        let check = |token: &str| validate(token, vec![json!({ "kty": "unknown" }), published.clone()], EXPECTED);
        let valid = token(Algorithm::ES256, &key, &json!({}));
        assert_eq!(check(&valid).unwrap().text("sub"), Some("7"));

        for change in [
            json!({ "iss": "https://other.example" }),
            json!({ "aud": "other" }),
            json!({ "aud": null }),
            json!({ "aud": ["pollux", "other"], "azp": "other" }),
            json!({ "exp": jsonwebtoken::get_current_timestamp() - 300 }),
            json!({ "nonce": "other" }),
            json!({ "nonce": null }),
            json!({ "sub": null }),
        ] {
            assert!(check(&token(Algorithm::ES256, &key, &change)).is_err(), "{change}");
        }
        let early = token(Algorithm::ES256, &key, &json!({ "nbf": jsonwebtoken::get_current_timestamp() + 120 }));
        assert!(matches!(check(&early), Err(OidcError::ClockSkew(_))));
        assert!(check(&token(Algorithm::ES256, &new_key(), &json!({}))).is_err(), "another key");
        let shared = EncodingKey::from_secret(published.to_string().as_bytes()).unwrap();
        assert!(check(&token(Algorithm::HS256, &shared, &json!({}))).is_err(), "the public key as a secret");
        let unsigned = format!("eyJhbGciOiJub25lIn0.{}.", valid.split('.').nth(1).unwrap());
        assert!(check(&unsigned).is_err(), "no signature");
    }

    #[test]
    fn groups_are_found_however_the_provider_sends_them() {
        let all = json!({ "one": "ops", "realm_access": { "roles": ["a", "b"] }, "https://id.example/groups": ["c"] });
        let claims = Claims { values: all.as_object().unwrap().clone() };
        assert_eq!(claims.list("one"), ["ops"]);
        assert_eq!(claims.list("realm_access.roles"), ["a", "b"]);
        assert_eq!(claims.list("https://id.example/groups"), ["c"]);
        assert!(claims.list("groups").is_empty());
    }
}
