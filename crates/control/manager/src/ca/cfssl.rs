//! Requests a node certificate from a server that speaks cfssl's API, as Swarm does.

use std::sync::Arc;

use pki::{CertificateSubject, NodeTls};
use serde_json::{Value, json};

/// A certificate with its chain has a few kilobytes.
const RESPONSE_BYTES_MAX: usize = 256 * 1024;
/// How much of a server's error message is passed on.
const MESSAGE_CHARS_MAX: usize = 300;

#[derive(Debug, thiserror::Error)]
pub(super) enum CfsslError {
    #[error(transparent)]
    Tls(#[from] pki::TlsError),
    #[error("{0}")]
    Request(String),
    #[error("its response is larger than {} KiB", RESPONSE_BYTES_MAX / 1024)]
    TooLarge,
    #[error("it responded with status {status}: {message}")]
    Refused { status: u16, message: String },
}

/// Returns the certificate as the server sent it, unchecked. The caller must limit the time.
pub(super) async fn sign(
    url: &str,
    (roots, own): (&str, Option<&Arc<NodeTls>>),
    csr: &str,
    subject: &CertificateSubject,
) -> Result<String, CfsslError> {
    let names =
        json!({ "O": subject.cluster.to_string(), "OU": subject.role.organizational_unit() });
    let body = json!({
        "certificate_request": csr,
        "subject": { "CN": subject.node.to_string(), "names": [names] },
        "hosts": subject.names(),
    });

    let client = http_client::direct(pki::external_ca_config(roots, own)?).map_err(failed)?;
    let mut response = client.post(url).json(&body).send().await.map_err(failed)?;

    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(failed)? {
        if bytes.len() + chunk.len() > RESPONSE_BYTES_MAX {
            return Err(CfsslError::TooLarge);
        }
        bytes.extend_from_slice(&chunk);
    }
    parse_response(response.status().as_u16(), &bytes)
}

/// Keeps only the innermost cause, since the others just repeat the URL.
fn failed(error: impl std::error::Error + 'static) -> CfsslError {
    let cause = base::chain::sources(&error).last().map(ToString::to_string);
    CfsslError::Request(cause.unwrap_or_else(|| error.to_string()))
}

fn parse_response(status: u16, bytes: &[u8]) -> Result<String, CfsslError> {
    let response: Value = serde_json::from_slice(bytes).unwrap_or_default();
    let is_success = status == 200 && response["success"] == true;
    if let Some(certificate) = response["result"]["certificate"].as_str().filter(|_| is_success) {
        return Ok(certificate.to_owned());
    }

    let message = response["errors"][0]["message"].as_str();
    let message = message.unwrap_or("no certificate; the URL usually ends in /api/v1/cfssl/sign");
    let message = message.chars().filter(|it| !it.is_control()).take(MESSAGE_CHARS_MAX).collect();
    Err(CfsslError::Refused { status, message })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_successful_response_has_a_certificate() {
        let signed = r#"{"success":true,"result":{"certificate":"pem"}}"#;
        assert_eq!(parse_response(200, signed.as_bytes()).unwrap(), "pem");

        for (status, body, expected) in [
            (302, signed, "status 302"),
            (200, r#"{"success":false,"result":{"certificate":"pem"}}"#, "no certificate"),
            (200, r#"{"success":true,"result":[]}"#, "no certificate"),
            (404, "<html>", "/api/v1/cfssl/sign"),
            (400, r#"{"errors":[{"message":"bad\u001b policy"}]}"#, "status 400: bad policy"),
        ] {
            let error = parse_response(status, body.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
