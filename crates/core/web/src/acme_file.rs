//! Reads the certificates in the `acme.json` of Traefik 2 or 3.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value as Json;

/// Keeps a batch of certificates within one Raft proposal.
const FIELD_BYTES_MAX: usize = 32 << 10;

pub struct AcmeFileEntry {
    /// Only for messages, because the certificate itself says which names it is valid for.
    pub domain: String,
    /// The chain and the key. A part that can't be decoded is left out.
    pub pem: String,
    /// It comes from the staging CA of Let's Encrypt, which no client trusts.
    pub is_staging: bool,
}

/// # Errors
/// Fails if the text is not such a file, or has no certificates.
pub fn parse_acme_file(text: &str) -> Result<Vec<AcmeFileEntry>, String> {
    let file: Json =
        serde_json::from_str(text).map_err(|error| format!("it is not valid JSON: {error}"))?;

    let mut entries = Vec::new();
    for resolver in file.as_object().into_iter().flat_map(serde_json::Map::values) {
        let account = resolver["Account"]["Registration"]["uri"].as_str().unwrap_or_default();
        for entry in resolver["Certificates"].as_array().into_iter().flatten() {
            let domain = entry["domain"]["main"].as_str().unwrap_or("(no name)");
            let parts = ["certificate", "key"].map(|it| decode(&entry[it]).unwrap_or_default());
            entries.push(AcmeFileEntry {
                domain: domain.escape_debug().to_string(),
                pem: parts.join("\n"),
                is_staging: account.starts_with("https://acme-staging"),
            });
        }
    }

    if entries.is_empty() {
        return Err("it has no certificates: use the acme.json of Traefik 2 or 3".to_owned());
    }
    Ok(entries)
}

fn decode(field: &Json) -> Option<String> {
    let encoded = field.as_str().filter(|it| it.len() <= FIELD_BYTES_MAX)?;
    String::from_utf8(STANDARD.decode(encoded).ok()?).ok()
}
