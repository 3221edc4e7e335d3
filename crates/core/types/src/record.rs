//! Small named records in the cluster's state: API tokens and sign-ins, the proxy's certificates
//! and accounts, stacks, cluster volumes, the data of slots, and the progress of followed tags.

use std::collections::BTreeSet;

use base::Timestamp;

use crate::backup_target::NamedBackupTarget;
use crate::csi::CsiVolume;
use crate::git_follow::GitFollow;
use crate::port_access::Exemption;
use crate::sign_in::{Provider, Session, SignInRule, SpentIdToken};
use crate::slot_data::{SlotData, UnusedVolumes};
use crate::stack::{DeployRun, RemovedStack, StackQuota, StackRecord};
use crate::{Grants, RedactedString, ServiceId};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    Token(ApiToken),
    Certificate(WebCertificate),
    AcmeAccount(AcmeAccount),
    WebCa(WebCa),
    FollowedTag(FollowedTag),
    Stack(Box<StackRecord>),
    GitFollow(Box<GitFollow>),
    CsiVolume(Box<CsiVolume>),
    RemovedStack(RemovedStack),
    SlotData(SlotData),
    DeployRun(Box<DeployRun>),
    Exemption(Exemption),
    BackupTarget(NamedBackupTarget),
    Provider(Provider),
    SignInRule(SignInRule),
    SpentIdToken(SpentIdToken),
    UnusedVolumes(UnusedVolumes),
    FormerLogs(FormerLogs),
}

/// The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordKind {
    Token = 1,
    Certificate = 2,
    AcmeAccount = 3,
    WebCa = 4,
    FollowedTag = 5,
    Stack = 6,
    GitFollow = 7,
    CsiVolume = 8,
    RemovedStack = 9,
    SlotData = 10,
    DeployRun = 11,
    Exemption = 12,
    BackupTarget = 13,
    Provider = 14,
    SignInRule = 15,
    SpentIdToken = 16,
    UnusedVolumes = 17,
    FormerLogs = 18,
}

impl RecordKind {
    pub const ALL: [Self; 18] = [
        Self::Token,
        Self::Certificate,
        Self::AcmeAccount,
        Self::WebCa,
        Self::FollowedTag,
        Self::Stack,
        Self::GitFollow,
        Self::CsiVolume,
        Self::RemovedStack,
        Self::SlotData,
        Self::DeployRun,
        Self::Exemption,
        Self::BackupTarget,
        Self::Provider,
        Self::SignInRule,
        Self::SpentIdToken,
        Self::UnusedVolumes,
        Self::FormerLogs,
    ];
}

pub type RecordKey = (RecordKind, String);

impl Record {
    #[must_use]
    pub fn key(&self) -> RecordKey {
        match self {
            Self::Token(token) => (RecordKind::Token, token.name.clone()),
            Self::Certificate(it) => (RecordKind::Certificate, it.name.clone()),
            Self::AcmeAccount(account) => (RecordKind::AcmeAccount, account.directory.clone()),
            Self::WebCa(_) => (RecordKind::WebCa, String::new()),
            Self::FollowedTag(tag) => (RecordKind::FollowedTag, tag.service.to_string()),
            Self::GitFollow(follow) => (RecordKind::GitFollow, follow.name.clone()),
            Self::Stack(stack) => (RecordKind::Stack, stack.name.clone()),
            Self::CsiVolume(volume) => (RecordKind::CsiVolume, volume.id.to_string()),
            Self::RemovedStack(stack) => (RecordKind::RemovedStack, stack.name.clone()),
            Self::DeployRun(run) => (RecordKind::DeployRun, run.stack.clone()),
            Self::Exemption(exemption) => (RecordKind::Exemption, exemption.key()),
            Self::BackupTarget(target) => (RecordKind::BackupTarget, target.name.clone()),
            Self::Provider(provider) => (RecordKind::Provider, provider.name.clone()),
            Self::SignInRule(rule) => (RecordKind::SignInRule, rule.name.clone()),
            Self::SpentIdToken(token) => (RecordKind::SpentIdToken, token.digest.clone()),
            Self::UnusedVolumes(it) => (RecordKind::UnusedVolumes, it.node.to_string()),
            Self::FormerLogs(it) => (RecordKind::FormerLogs, format!("{}/{}", it.service, it.node)),
            Self::SlotData(it) => (RecordKind::SlotData, SlotData::key_of(&it.service, it.slot)),
        }
    }
}

/// A node that may have retained the logs of tasks that have left a service's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormerLogs {
    pub service: ServiceId,
    pub node: crate::NodeId,
    /// The last of those tasks was removed no later than this.
    pub until: Timestamp,
}

/// A bearer token for the API. The token itself is never stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiToken {
    pub name: String,
    /// The SHA-256 of the token.
    pub digest: [u8; 32],
    pub grants: Grants,
    /// The host names that its services may use. If there are none, any free name is allowed.
    pub hosts: BTreeSet<String>,
    pub quota: StackQuota,
    pub created: Timestamp,
    pub created_by: String,
    pub expires: Timestamp,
    pub session: Option<Session>,
}

/// The certificate that the proxy serves for a name, and the progress of the next one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebCertificate {
    pub name: String,
    pub current: IssuedPair,
    /// Identifies the source that the fields below refer to. They start over when it changes.
    pub request: String,
    /// When to renew the certificate, or to try again.
    pub due: Timestamp,
    /// The number of attempts in a row that have failed, and the last one's error.
    pub failures: u32,
    pub error: String,
    pub order: Option<AcmeOrder>,
    /// The directories of the CAs that have sent `Retry-After`, and when each wait ends.
    pub ca_waits: Vec<(String, Timestamp)>,
    /// The last attempt failed while something other than the proxy had port 80.
    pub awaits_port: bool,
}

/// A certificate chain with its private key, in PEM format.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IssuedPair {
    /// `cluster`, `secret`, `imported`, or the URL of an ACME directory.
    pub issuer: String,
    pub chain: String,
    pub key: RedactedString,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    /// All names that the certificate is valid for. Empty before format level 5.
    pub names: Vec<String>,
    /// The key has never been sent to a worker, and never is.
    pub is_confined: bool,
}

impl IssuedPair {
    pub const CLUSTER: &str = "cluster";
    pub const SECRET: &str = "secret";
    /// Another ACME client has ordered the certificate.
    pub const IMPORTED: &str = "imported";

    #[must_use]
    pub fn is_from_acme(&self) -> bool {
        ![Self::CLUSTER, Self::SECRET].contains(&self.issuer.as_str())
    }
}

/// An order in progress, with everything that the next leader needs to finish it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AcmeOrder {
    pub directory: String,
    pub url: String,
    pub key: RedactedString,
    /// The token of the HTTP-01 challenge and the response to it, once they are known.
    pub challenge: Option<(String, String)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcmeAccount {
    pub directory: String,
    pub credentials: RedactedString,
}

/// The CA for private names. It is separate from the CA of the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebCa {
    pub certificate: String,
    pub key: RedactedString,
}

/// What the leader has seen of the tag that a service follows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FollowedTag {
    pub service: ServiceId,
    /// The digest that the tag had at the last successful check.
    pub digest: String,
    /// Digests that were rolled back, the oldest first.
    pub rejected: Vec<String>,
    /// Why the last check has failed, if it has.
    pub error: String,
}
