//! The rotation of the cluster's CA, and the external CAs that sign for it.
//!
//! A rotation between two generated CAs is cross-signed, and has one step. Any other is staged,
//! because a user's CA may not be allowed to sign CAs, and an external one may be gone. In a staged
//! rotation, [`Cluster::ca_certificate`] is always the CA that signs, and every node trusts it.

use std::fmt::{self, Debug, Formatter};

use serde::{Deserialize, Serialize};

use crate::{Cluster, Labels, RedactedString};

/// A server that signs node certificates, with the field names of Docker's API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExternalCa {
    pub protocol: String,
    #[serde(rename = "URL")]
    pub url: String,
    /// Stored, but not used, as in Swarm.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub options: Labels,
    /// The CA that it signs for. If empty, that is any CA whose key the cluster doesn't have.
    #[serde(rename = "CACert")]
    pub ca_certificate: String,
}

impl ExternalCa {
    /// The only protocol.
    pub const CFSSL: &str = "cfssl";

    /// Returns the warning for a server that can't sign for the cluster's CA.
    #[must_use]
    pub fn unused_warning(&self) -> String {
        format!(
            "WARNING: the root CA is unchanged, so {} is not used. To switch to it, run `shoal \
             swarm ca --rotate --ca-cert FILE --external-ca protocol=cfssl,url=URL`.",
            self.url
        )
    }
}

/// The new CA, which takes over once every node trusts it.
#[derive(Clone, PartialEq, Eq)]
pub struct CaRotation {
    pub certificate: String,
    /// Secret. Empty for an external CA.
    pub key: String,
    /// The new CA's key, certified by the current CA for nodes that trust only the current one.
    /// Empty in a staged rotation.
    pub cross_signed: String,
    /// Secret. Join tokens contain the CA's digest, so both change with it.
    pub worker_token: String,
    /// Secret.
    pub manager_token: String,
    /// What nodes report when they trust both CAs. In a staged rotation it is a unique text, so
    /// that no report from an earlier rotation can count.
    pub trust_both: String,
    /// The digest that nodes report when they trust only the new CA.
    pub trust: String,
    /// `None` if the rotation is cross-signed.
    pub phase: Option<CaPhase>,
    /// The other CAs that nodes trust until the last phase. There are several if this rotation has
    /// replaced an unfinished one.
    pub outgoing: Vec<OutgoingCa>,
}

/// The phases of a staged rotation. Each lasts until every node has confirmed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaPhase {
    /// Nodes add the new CA to those that they trust.
    Trust = 1,
    /// The new CA signs, and nodes get their certificates from it.
    Renew = 2,
    /// Nodes stop trusting the other CAs.
    Retire = 3,
}

impl CaPhase {
    pub const ALL: [Self; 3] = [Self::Trust, Self::Renew, Self::Retire];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Trust => "trust",
            Self::Renew => "renew",
            Self::Retire => "retire",
        }
    }
}

/// A CA that is being replaced, with what it needs to sign until then.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutgoingCa {
    pub certificate: String,
    /// Empty for an external CA.
    pub key: RedactedString,
    pub urls: Vec<String>,
}

impl CaRotation {
    /// Returns what every node has to report before the rotation can continue.
    #[must_use]
    pub fn awaited_trust(&self) -> String {
        match self.phase {
            None | Some(CaPhase::Trust) => self.trust_both.clone(),
            Some(CaPhase::Renew) => format!("{}-renewed", self.trust_both),
            Some(CaPhase::Retire) => self.trust.clone(),
        }
    }
}

impl Debug for CaRotation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Succession").field("trust", &self.trust).finish_non_exhaustive()
    }
}

impl Cluster {
    /// Returns the phase of a staged rotation, if there is one.
    #[must_use]
    pub fn ca_phase(&self) -> Option<CaPhase> {
        self.ca_rotation.as_ref()?.phase
    }

    /// Returns the certificates of all CAs that nodes should trust now.
    #[must_use]
    pub fn trusted_cas(&self) -> String {
        let Some(next) = &self.ca_rotation else { return self.ca_certificate.clone() };
        let others: String = match next.phase {
            None => self.ca_certificate.clone(),
            Some(_) => next.outgoing.iter().map(|it| it.certificate.as_str()).collect(),
        };
        others + &next.certificate
    }

    /// Ends the rotation's current phase, which every node must have confirmed.
    pub fn advance_ca_rotation(&mut self) {
        let Some(mut next) = self.ca_rotation.take() else { return };

        if matches!(next.phase, None | Some(CaPhase::Trust)) {
            if self.ca_certificate != next.certificate {
                self.worker_token.clone_from(&next.worker_token);
                self.manager_token.clone_from(&next.manager_token);
            }
            self.ca_certificate.clone_from(&next.certificate);
            self.ca_key.clone_from(&next.key);
        }

        match next.phase {
            Some(CaPhase::Trust) => next.phase = Some(CaPhase::Renew),
            Some(CaPhase::Renew) => {
                next.phase = Some(CaPhase::Retire);
                next.outgoing.clear();
            }
            None | Some(CaPhase::Retire) => {
                self.trust = next.trust;
                return;
            }
        }
        self.trust = next.awaited_trust();
        self.ca_rotation = Some(next);
    }
}
