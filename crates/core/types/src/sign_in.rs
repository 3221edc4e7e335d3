//! The records for signing in with OpenID Connect: providers, the rules that map their claims to
//! grants, and sessions. They are stored from format level 8 on.

use std::collections::{BTreeMap, BTreeSet};

use base::{Millis, Timestamp};
use serde::{Deserialize, Serialize};

use crate::{Grants, RedactedString};

/// The values of each claim, as text. A list such as `groups` has several.
pub type Claims = BTreeMap<String, Vec<String>>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProviderKind {
    /// People sign in with a browser.
    #[default]
    Oidc,
    /// Jobs of GitHub Actions exchange their ID token.
    Github,
    /// Jobs of GitLab exchange their ID token.
    Gitlab,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Provider {
    pub name: String,
    pub kind: ProviderKind,
    pub issuer: String,
    /// The client's ID and secret, and the scopes, are only for [`ProviderKind::Oidc`].
    pub client_id: String,
    pub client_secret: RedactedString,
    pub scopes: BTreeSet<String>,
    pub session_lifetime: Millis,
}

/// Gives its grants to everybody from the provider who has all of its claims.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignInRule {
    pub name: String,
    pub provider: String,
    /// A value may begin or end with `*`.
    pub claims: BTreeMap<String, String>,
    pub grants: Grants,
}

/// Marks an API token that a sign-in has created. Its name is `PERSON#ID`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// The provider's name and the person's or repository's, as in `corp/ann@example.com`.
    pub person: String,
    /// The session ends with any of these.
    pub rules: BTreeSet<String>,
}

/// A job's ID token that has been exchanged, and so is refused from then on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpentIdToken {
    pub digest: String,
    /// By then, every manager rejects the token as expired.
    pub expires: Timestamp,
}

impl ProviderKind {
    pub const ALL: [Self; 3] = [Self::Oidc, Self::Github, Self::Gitlab];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Oidc => "oidc",
            Self::Github => "github",
            Self::Gitlab => "gitlab",
        }
    }

    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// The claims with a repository's numeric ID and with its name, which can pass to a stranger.
    #[must_use]
    pub const fn repository_claims(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Oidc => None,
            Self::Github => Some(("repository_id", "repository")),
            Self::Gitlab => Some(("project_id", "project_path")),
        }
    }
}
