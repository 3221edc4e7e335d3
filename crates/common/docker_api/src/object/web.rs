//! Shoal's own objects for host names and API tokens.

use std::collections::BTreeMap;

use base::Timestamp;
use serde::{Deserialize, Serialize};

use super::time;

/// One host name and path that the proxy serves.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WebRouteSummary {
    pub host: String,
    pub path: String,
    /// Empty for the API's name.
    pub service: String,
    /// Such as `port 8000`, `redirect to shop.example.com`, `API` or `blocked`.
    pub target: String,
    /// The name whose certificate is renewed for this host, which may be a wildcard.
    pub certificate: String,
    /// `cluster`, `secret`, `imported`, an ACME directory, or empty without a certificate.
    pub issuer: String,
    #[serde(with = "time")]
    pub expires_at: Timestamp,
    /// A certificate is being issued.
    pub is_pending: bool,
    /// Why the last attempt to get a certificate has failed, if it has.
    pub error: String,
}

/// The body of `POST /shoal/web/import`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WebImport {
    /// The text of Traefik's `acme.json`.
    pub content: String,
    pub dry_run: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WebPorts {
    /// The nodes whose proxy has port 80 or 443.
    pub listening: Vec<String>,
    /// The nodes that haven't responded, each with the reason.
    pub missing: Vec<String>,
}

/// The proxy's private keys, and whether the nodes have switched to them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WebKeys {
    /// The ID of each name's current key.
    pub keys: BTreeMap<String, String>,
    /// The nodes that may be using other keys, each with the reason.
    pub unconfirmed: Vec<String>,
}

/// The CA that signs the certificates of private names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WebCa {
    /// In PEM format.
    pub certificate: String,
}

/// The proxy's counters, added up over all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WebStats {
    pub names: BTreeMap<String, NameTraffic>,
    /// The nodes that haven't responded, each with the reason.
    pub missing: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NameTraffic {
    pub requests: u64,
    pub errors: u64,
    /// The upper bound of a latency bucket. The last bucket has none.
    pub median_ms: Option<u64>,
    pub p99_ms: Option<u64>,
}

/// The only response that contains a token.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CreatedToken {
    pub token: String,
}

/// A role on some stacks, or on all if it lists none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Grant {
    pub role: String,
    pub stacks: Vec<String>,
}

/// The body of `POST /shoal/tokens/create`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TokenRequest {
    pub name: String,
    pub role: String,
    pub stacks: Vec<String>,
    /// These add to `role` and `stacks`, which may then be empty.
    pub grants: Vec<Grant>,
    pub hosts: Vec<String>,
    pub lifetime_ms: u64,
    pub quota: types::stack::StackQuota,
}

/// A token's settings. The token itself is only returned when it is created.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TokenSummary {
    pub name: String,
    /// The highest of its roles.
    pub role: String,
    pub stacks: Vec<String>,
    pub grants: Vec<Grant>,
    pub hosts: Vec<String>,
    pub quota: types::stack::StackQuota,
    pub created_by: String,
    #[serde(with = "time")]
    pub created_at: Timestamp,
    #[serde(with = "time")]
    pub expires_at: Timestamp,
}
