//! Verifies an ID token, and reads its claims.

use base::{Millis, Timestamp};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{DecodingKey, Validation};
use serde_json::{Map, Value};
use types::sign_in::Claims;

use crate::{OpenIdError, ring_backend};

/// Allows for the provider's clock.
const LEEWAY: Millis = Millis::from_secs(60);

type Object = Map<String, Value>;

#[derive(Debug)]
pub struct IdToken {
    pub claims: Claims,
    /// The last moment at which it is accepted.
    pub expires: Timestamp,
    /// The part that the signature covers. One token can have several valid signatures.
    pub signed: String,
}

/// The issuer that a token claims to be from, which only says whose keys to try.
#[must_use]
pub fn unverified_issuer(token: &str) -> Option<String> {
    let claims: Object = jsonwebtoken::dangerous::insecure_decode_claims(token).ok()?;
    Some(claims.get("iss")?.as_str()?.to_owned())
}

/// Returns `None` if none of the keys has signed the token.
pub(crate) fn verify(
    token: &str,
    keys: &[Jwk],
    issuer: &str,
    audience: &str,
) -> Result<Option<IdToken>, OpenIdError> {
    ring_backend::install();
    let rejected = |error: Error| {
        let problem = match error.kind() {
            ErrorKind::ExpiredSignature => "has expired, by its claim exp".to_owned(),
            ErrorKind::ImmatureSignature => "isn't valid yet, by its claim nbf".to_owned(),
            ErrorKind::InvalidIssuer => format!("must have {issuer} as its claim iss"),
            ErrorKind::InvalidAudience => format!("must have {audience} as its claim aud"),
            ErrorKind::MissingRequiredClaim(claim) => format!("lacks the claim {claim}"),
            _ => "is malformed, or uses an unsupported algorithm".to_owned(),
        };
        OpenIdError::Rejected(format!("the ID token {problem}"))
    };
    let header = jsonwebtoken::decode_header(token).map_err(rejected)?;
    let mut validation = Validation::new(header.alg);
    validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
    validation.set_issuer(&[issuer]);
    validation.set_audience(&[audience]);
    validation.validate_nbf = true;
    validation.leeway = LEEWAY.as_duration().as_secs();

    let may_have_signed = |key: &&Jwk| {
        key.common.public_key_use != Some(PublicKeyUse::Encryption)
            && (header.kid.is_none() || key.common.key_id == header.kid)
    };
    let keys = keys.iter().filter(may_have_signed).flat_map(DecodingKey::from_jwk);
    for key in keys.filter(|key| key.family() == header.alg.family()) {
        let claims = match jsonwebtoken::decode::<Object>(token, &key, &validation) {
            Err(error) if *error.kind() == ErrorKind::InvalidSignature => continue,
            decoded => decoded.map_err(rejected)?.claims,
        };
        let seconds = claims.get("exp").and_then(Value::as_f64).unwrap_or_default();
        return Ok(Some(IdToken {
            expires: Timestamp((seconds * 1e3) as u64) + LEEWAY,
            signed: token.rsplit_once('.').unwrap_or_default().0.to_owned(),
            claims: claims_of(claims),
        }));
    }
    Ok(None)
}

/// Leaves out an address that isn't verified, because anyone could have typed it in.
pub(crate) fn claims_of(object: Object) -> Claims {
    let text = |value: Value| match value {
        Value::String(text) => Some(text),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    };
    let values = |value: Value| match value {
        Value::Array(all) => all.into_iter().filter_map(text).collect(),
        other => Vec::from_iter(text(other)),
    };

    let mut claims: Claims = object.into_iter().map(|(name, it)| (name, values(it))).collect();
    if claims.get("email_verified").is_none_or(|all| *all != ["true"]) {
        claims.remove("email");
    }
    claims
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_published_secret_or_no_signature_proves_nothing() {
        let secret = b"published";
        let key = json!({"kty": "oct", "k": URL_SAFE_NO_PAD.encode(secret)});
        let keys = [serde_json::from_value(key).unwrap()];
        let claims = json!({"iss": "i", "aud": "a", "sub": "s", "exp": u32::MAX});

        for algorithm in ["HS256", "none"] {
            let parts = [&json!({"alg": algorithm}), &claims];
            let signed = parts.map(|it| URL_SAFE_NO_PAD.encode(it.to_string())).join(".");
            let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, secret);
            let tag = URL_SAFE_NO_PAD.encode(ring::hmac::sign(&key, signed.as_bytes()));
            for token in [format!("{signed}.{tag}"), format!("{signed}.")] {
                assert!(verify(&token, &keys, "i", "a").is_err(), "{algorithm}");
            }
        }
    }

    #[test]
    fn only_a_verified_address_is_a_claim() {
        for (verified, is_kept) in
            [(json!(true), true), (json!(false), false), (json!(null), false)]
        {
            let object = json!({"email": "a@b", "email_verified": verified, "groups": ["x", 1]});
            let claims = claims_of(serde_json::from_value(object).unwrap());
            assert_eq!(claims.contains_key("email"), is_kept);
            assert_eq!(claims["groups"], ["x", "1"]);
        }
    }
}
