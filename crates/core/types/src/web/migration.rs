//! The reports of `shoal web preview` and `shoal web import`.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WebPreview {
    pub routers: Vec<RouterOutlook>,
    pub certificates: Vec<CertificateOutlook>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RouterOutlook {
    pub service: String,
    pub router: String,
    /// Its host names, each with its path.
    pub names: Vec<String>,
    pub is_served: bool,
    pub reason: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CertificateOutlook {
    pub name: String,
    pub needs_order: bool,
    /// Where the certificate would come from, meant for people.
    pub source: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImportedName {
    pub name: String,
    pub outcome: ImportOutcome,
    pub detail: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ImportOutcome {
    Imported,
    /// The name has a certificate that is at least as good.
    Kept,
    /// The certificate is intact, but clients wouldn't accept it.
    Skipped,
    #[default]
    Invalid,
}
