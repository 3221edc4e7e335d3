//! Shoal's own objects for signing in, and for the audit trail.

use std::collections::{BTreeMap, BTreeSet};

use base::Timestamp;
use serde::{Deserialize, Serialize};
use types::audit::AuditRecord;
use types::sign_in::ProviderKind;

use super::Grant;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ProviderObject {
    pub name: String,
    pub r#type: ProviderKind,
    pub issuer: String,
    #[serde(rename = "ClientID")]
    pub client_id: String,
    /// It is never returned.
    pub client_secret: String,
    pub scopes: BTreeSet<String>,
    pub session_lifetime_ms: u64,
    /// The address to register with a provider for people. It is only returned.
    #[serde(rename = "RedirectURI")]
    pub redirect_uri: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SignInRuleObject {
    pub name: String,
    pub provider: String,
    pub claims: BTreeMap<String, String>,
    pub grants: Vec<Grant>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SessionSummary {
    pub name: String,
    pub person: String,
    pub rules: BTreeSet<String>,
    pub grants: Vec<Grant>,
    pub created: Timestamp,
    pub expires: Timestamp,
}

/// The body of `POST /shoal/sign-in/begin`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SignInStart {
    pub provider: String,
    /// The client's random text, which comes back with the code.
    pub state: String,
    /// The SHA-256 of the verifier, in Base64 for URLs.
    pub challenge: String,
    /// The port on 127.0.0.1 at which the CLI waits for the code, or 0 for the dashboard.
    pub port: u16,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SignInPage {
    #[serde(rename = "URL")]
    pub url: String,
}

/// The body of `POST /shoal/sign-in/finish`: a person's code, or a job's ID token.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SignInProof {
    pub provider: String,
    pub code: String,
    pub verifier: String,
    #[serde(rename = "IDToken")]
    pub id_token: String,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreatedSession {
    pub token: String,
    pub person: String,
    /// As the option `--grant` takes them.
    pub grants: String,
    pub expires: Timestamp,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AuditResponse {
    /// The oldest comes first.
    pub records: Vec<AuditRecord>,
    /// Earlier records match too.
    pub has_more: bool,
    /// Why records may be missing.
    pub warnings: Vec<String>,
}
