//! The stored form of tokens, certificates and the other named records.

use base::Timestamp;
use bytes::Bytes;
use types::LocalVolume;
use types::backup_target::NamedBackupTarget;
use types::sign_in::{Session, SpentIdToken};
use types::slot_data::UnusedVolumes;
use types::stack::{RemovedStack, StackQuota};
use types::{
    AcmeAccount, AcmeOrder, ApiToken, Fault, FollowedTag, FormerLogs, IssuedPair, Record,
    RecordKey, RecordKind, RedactedString, WebCa, WebCertificate,
};

use super::sign_in::{self, grant_to_wire, grants_from_wire};
use super::{git_follows, stacks, stored_fault};
use crate::store_v1::named_record::Record as Form;
use crate::{id, id_bytes, store_v1 as form};

impl From<&Record> for form::NamedRecord {
    fn from(record: &Record) -> Self {
        let record = match record.clone() {
            Record::Token(token) => Form::Token(token_to_wire(token)),
            Record::GitFollow(it) => Form::GitFollow(Box::new(git_follows::to_wire(*it))),
            Record::CsiVolume(volume) => Form::CsiVolume((*volume).into()),
            Record::SlotData(record) => Form::SlotData((&record).into()),
            Record::Exemption(exemption) => Form::Exemption(exemption.into()),
            Record::BackupTarget(NamedBackupTarget { name, location, secret, stacks }) => {
                let stacks = stacks.into_iter().collect();
                Form::BackupTarget(form::BackupTargetRecord { name, location, secret, stacks })
            }
            Record::Provider(provider) => Form::Provider(sign_in::provider_to_wire(provider)),
            Record::SignInRule(rule) => Form::SignInRule(sign_in::rule_to_wire(rule)),
            Record::SpentIdToken(SpentIdToken { digest, expires }) => {
                Form::SpentIdToken(form::SpentIdTokenRecord { digest, expires: expires.0 })
            }
            Record::UnusedVolumes(UnusedVolumes { node, volumes }) => {
                let volume = |it: LocalVolume| form::UnusedVolume {
                    name: it.name,
                    external: it.is_external,
                };
                let volumes = volumes.into_iter().map(volume).collect();
                Form::UnusedVolumes(form::UnusedVolumesRecord { node: id_bytes(node.0), volumes })
            }
            Record::FormerLogs(FormerLogs { service, node, until }) => {
                Form::FormerLogs(form::FormerLogsRecord {
                    service: id_bytes(service.0),
                    node: id_bytes(node.0),
                    until: until.0,
                })
            }
            Record::DeployRun(run) => Form::DeployRun(stacks::run_to_wire(*run)),
            Record::Stack(stack) => Form::Stack(stacks::to_wire(*stack)),
            Record::RemovedStack(RemovedStack { name, at }) => {
                Form::RemovedStack(form::RemovedStackRecord { name, at: at.0 })
            }
            Record::Certificate(it) => Form::Certificate(certificate_to_wire(it)),
            Record::AcmeAccount(AcmeAccount { directory, credentials }) => {
                Form::AcmeAccount(form::AcmeAccountRecord { directory, credentials: credentials.0 })
            }
            Record::WebCa(WebCa { certificate, key }) => {
                Form::WebCa(form::WebCaRecord { certificate, key: key.0 })
            }
            Record::FollowedTag(FollowedTag { service, digest, rejected, error }) => {
                let service = id_bytes(service.0);
                Form::FollowedTag(form::FollowedTagRecord { service, digest, rejected, error })
            }
        };
        Self { record: Some(record) }
    }
}

impl TryFrom<form::NamedRecord> for Record {
    type Error = Fault;

    fn try_from(record: form::NamedRecord) -> Result<Self, Fault> {
        Ok(match record.record.ok_or_else(|| stored_fault("has an unknown kind of record"))? {
            Form::Token(token) => Self::Token(token_from_wire(token)?),
            Form::GitFollow(it) => Self::GitFollow(Box::new(git_follows::from_wire(*it))),
            Form::CsiVolume(volume) => Self::CsiVolume(Box::new(volume.try_into()?)),
            Form::SlotData(record) => Self::SlotData(record.try_into()?),
            Form::Exemption(exemption) => Self::Exemption(exemption.try_into()?),
            Form::BackupTarget(form::BackupTargetRecord { name, location, secret, stacks }) => {
                let stacks = stacks.into_iter().collect();
                Self::BackupTarget(NamedBackupTarget { name, location, secret, stacks })
            }
            Form::Provider(provider) => Self::Provider(sign_in::provider_from_wire(provider)?),
            Form::SignInRule(rule) => Self::SignInRule(sign_in::rule_from_wire(rule)?),
            Form::SpentIdToken(form::SpentIdTokenRecord { digest, expires }) => {
                Self::SpentIdToken(SpentIdToken { digest, expires: Timestamp(expires) })
            }
            Form::UnusedVolumes(form::UnusedVolumesRecord { node, volumes }) => {
                let volume = |it: form::UnusedVolume| LocalVolume::unused(it.name, it.external);
                let volumes = volumes.into_iter().map(volume).collect();
                Self::UnusedVolumes(UnusedVolumes {
                    node: id(&node, "unused_volumes.node")?,
                    volumes,
                })
            }
            Form::FormerLogs(it) => Self::FormerLogs(FormerLogs {
                service: id(&it.service, "former_logs.service")?,
                node: id(&it.node, "former_logs.node")?,
                until: Timestamp(it.until),
            }),
            Form::DeployRun(run) => Self::DeployRun(Box::new(stacks::run_from_wire(run)?)),
            Form::Stack(stack) => Self::Stack(Box::new(stacks::from_wire(stack)?)),
            Form::RemovedStack(it) => {
                Self::RemovedStack(RemovedStack { name: it.name, at: Timestamp(it.at) })
            }
            Form::Certificate(it) => Self::Certificate(certificate_from_wire(it)),
            Form::AcmeAccount(it) => Self::AcmeAccount(AcmeAccount {
                directory: it.directory,
                credentials: RedactedString(it.credentials),
            }),
            Form::WebCa(it) => {
                Self::WebCa(WebCa { certificate: it.certificate, key: RedactedString(it.key) })
            }
            Form::FollowedTag(it) => Self::FollowedTag(FollowedTag {
                service: id(&it.service, "followed_tag.service")?,
                digest: it.digest,
                rejected: it.rejected,
                error: it.error,
            }),
        })
    }
}

pub(super) fn key_from_wire(key: form::RemoveRecord) -> Result<RecordKey, Fault> {
    let kind = RecordKind::ALL.into_iter().find(|kind| *kind as u32 == key.kind);
    Ok((kind.ok_or_else(|| stored_fault("has an unknown kind of record"))?, key.name))
}

fn token_to_wire(token: ApiToken) -> form::TokenRecord {
    let form::GrantRecord { role, stacks } = grant_to_wire(token.grants.highest());
    let session = |Session { person, rules }| form::SessionRecord {
        person,
        rules: rules.into_iter().collect(),
    };
    form::TokenRecord {
        name: token.name,
        digest: Bytes::copy_from_slice(&token.digest),
        role,
        stacks,
        lower_grants: token.grants.iter().skip(1).map(grant_to_wire).collect(),
        session: token.session.map(session),
        hosts: token.hosts.into_iter().collect(),
        created: token.created.0,
        created_by: token.created_by,
        expires: token.expires.0,
        tasks_max: token.quota.tasks,
        memory_bytes_max: token.quota.memory_bytes,
        cpu_nanos_max: token.quota.cpu_nanos,
        requires_userns: token.quota.requires_userns,
    }
}

fn token_from_wire(token: form::TokenRecord) -> Result<ApiToken, Fault> {
    let highest = form::GrantRecord { role: token.role, stacks: token.stacks };
    let session = |form::SessionRecord { person, rules }| Session {
        person,
        rules: rules.into_iter().collect(),
    };
    Ok(ApiToken {
        name: token.name,
        digest: token.digest[..].try_into().map_err(|_| stored_fault("has an invalid digest"))?,
        grants: grants_from_wire([highest].into_iter().chain(token.lower_grants))?,
        session: token.session.map(session),
        hosts: token.hosts.into_iter().collect(),
        created: Timestamp(token.created),
        created_by: token.created_by,
        expires: Timestamp(token.expires),
        quota: StackQuota {
            tasks: token.tasks_max,
            memory_bytes: token.memory_bytes_max,
            cpu_nanos: token.cpu_nanos_max,
            requires_userns: token.requires_userns,
        },
    })
}

fn certificate_to_wire(record: WebCertificate) -> form::CertificateRecord {
    let order = |order: AcmeOrder| {
        let (token, response) = order.challenge.unzip();
        form::AcmeOrderRecord {
            directory: order.directory,
            url: order.url,
            key: order.key.0,
            token,
            response: response.unwrap_or_default(),
        }
    };
    form::CertificateRecord {
        name: record.name,
        issuer: record.current.issuer,
        chain: record.current.chain,
        key: record.current.key.0,
        not_before: record.current.not_before.0,
        not_after: record.current.not_after.0,
        names: record.current.names,
        confined: record.current.is_confined,
        request: record.request,
        due: record.due.0,
        failures: record.failures,
        error: record.error,
        order: record.order.map(order),
        wait_ends: record.ca_waits.iter().map(|(_, end)| end.0).collect(),
        wait_directories: record.ca_waits.into_iter().map(|(url, _)| url).collect(),
        awaits_port: record.awaits_port,
    }
}

fn certificate_from_wire(record: form::CertificateRecord) -> WebCertificate {
    let order = |order: form::AcmeOrderRecord| AcmeOrder {
        directory: order.directory,
        url: order.url,
        key: RedactedString(order.key),
        challenge: order.token.map(|token| (token, order.response)),
    };
    let wait_ends = record.wait_ends.into_iter().map(Timestamp);
    WebCertificate {
        name: record.name,
        current: IssuedPair {
            issuer: record.issuer,
            chain: record.chain,
            key: RedactedString(record.key),
            not_before: Timestamp(record.not_before),
            not_after: Timestamp(record.not_after),
            names: record.names,
            is_confined: record.confined,
        },
        request: record.request,
        due: Timestamp(record.due),
        ca_waits: record.wait_directories.into_iter().zip(wait_ends).collect(),
        awaits_port: record.awaits_port,
        failures: record.failures,
        error: record.error,
        order: record.order.map(order),
    }
}
