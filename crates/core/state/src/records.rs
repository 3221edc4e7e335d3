//! The table of named records: API tokens, certificates, ACME accounts and followed tags.

use std::sync::Arc;

use types::backup_target::NamedBackupTarget;
use types::web::{LabelDialect, WebSettings};
use types::{
    AcmeAccount, ApiToken, ErrorCode, Fault, FollowedTag, Record, RecordKey, RecordKind,
    SecretOrConfig, SecretOrConfigKind, ServiceId, ServiceSpec, WebCa, WebCertificate, limits,
};

use crate::visits::counted;
use crate::{ApplyError, Snapshot, StateEvent};

impl Snapshot {
    pub fn records(&self) -> impl Iterator<Item = &Arc<Record>> {
        counted(self.records.values())
    }

    pub(crate) fn records_of(&self, kind: RecordKind) -> impl Iterator<Item = &Record> {
        let from = self.records.range((kind, String::new())..);
        counted(from.take_while(move |(key, _)| key.0 == kind)).map(|(_, record)| &**record)
    }

    pub(crate) fn record(&self, kind: RecordKind, name: &str) -> Option<&Record> {
        self.records.get(&(kind, name.to_owned())).map(Arc::as_ref)
    }

    /// Includes those of sessions.
    pub fn tokens(&self) -> impl Iterator<Item = &ApiToken> {
        self.records_of(RecordKind::Token).filter_map(|record| match record {
            Record::Token(token) => Some(token),
            _ => None,
        })
    }

    /// The tokens from `token create`.
    pub fn created_tokens(&self) -> impl Iterator<Item = &ApiToken> {
        self.tokens().filter(|token| token.session.is_none())
    }

    #[must_use]
    pub fn token(&self, name: &str) -> Option<&ApiToken> {
        let Record::Token(token) = self.record(RecordKind::Token, name)? else { return None };
        Some(token)
    }

    pub fn backup_targets(&self) -> impl Iterator<Item = &NamedBackupTarget> {
        self.records_of(RecordKind::BackupTarget).filter_map(|record| match record {
            Record::BackupTarget(target) => Some(target),
            _ => None,
        })
    }

    #[must_use]
    pub fn backup_target(&self, name: &str) -> Option<&NamedBackupTarget> {
        self.backup_targets().find(|target| target.name == name)
    }

    pub fn web_certificates(&self) -> impl Iterator<Item = &WebCertificate> {
        self.records_of(RecordKind::Certificate).filter_map(|record| match record {
            Record::Certificate(certificate) => Some(certificate),
            _ => None,
        })
    }

    #[must_use]
    pub fn web_certificate(&self, name: &str) -> Option<&WebCertificate> {
        let Record::Certificate(it) = self.record(RecordKind::Certificate, name)? else {
            return None;
        };
        Some(it)
    }

    #[must_use]
    pub fn acme_account(&self, directory: &str) -> Option<&AcmeAccount> {
        let Record::AcmeAccount(it) = self.record(RecordKind::AcmeAccount, directory)? else {
            return None;
        };
        Some(it)
    }

    #[must_use]
    pub fn web_ca(&self) -> Option<&WebCa> {
        let Record::WebCa(ca) = self.record(RecordKind::WebCa, "")? else { return None };
        Some(ca)
    }

    pub fn followed_tags(&self) -> impl Iterator<Item = &FollowedTag> {
        self.records_of(RecordKind::FollowedTag).filter_map(|record| match record {
            Record::FollowedTag(tag) => Some(tag),
            _ => None,
        })
    }

    #[must_use]
    pub fn followed_tag(&self, service: ServiceId) -> Option<&FollowedTag> {
        let record = self.record(RecordKind::FollowedTag, &service.to_string())?;
        let Record::FollowedTag(tag) = record else { return None };
        Some(tag)
    }

    #[must_use]
    pub fn unused_volumes(&self, node: types::NodeId) -> &[types::LocalVolume] {
        match self.record(RecordKind::UnusedVolumes, &node.to_string()) {
            Some(Record::UnusedVolumes(list)) => &list.volumes,
            _ => &[],
        }
    }

    /// Which labels of a service are read as routes.
    #[must_use]
    pub fn label_dialect(&self) -> LabelDialect {
        let cluster = self.cluster.as_ref();
        cluster.map_or(LabelDialect::Shoal, |it| it.spec.label_dialect(it.format_level))
    }

    /// The most routes that the cluster may have. Every leader must drop the same ones.
    #[must_use]
    pub fn web_routes_max(&self) -> usize {
        match self.supports(types::Feature::ManyRoutes) {
            true => types::limits::WEB_ROUTES_MAX,
            false => types::limits::WEB_ROUTES_MAX_AT_LEVEL_7,
        }
    }

    #[must_use]
    pub fn web_settings(&self) -> WebSettings {
        self.cluster.as_ref().map(|cluster| cluster.spec.web_settings()).unwrap_or_default()
    }

    /// Finds the secret that a label of this service names. One in its own stack comes first.
    #[must_use]
    pub fn secret_for(&self, spec: &ServiceSpec, name: &str) -> Option<&Arc<SecretOrConfig>> {
        let find = |name: &str| self.secret_or_config_by_name(SecretOrConfigKind::Secret, name);
        spec.stack().and_then(|stack| find(&format!("{stack}_{name}"))).or_else(|| find(name))
    }

    pub(crate) fn set_record(
        &mut self,
        index: u64,
        record: &Arc<Record>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        match &**record {
            Record::GitFollow(follow) => return self.set_git_follow(index, follow, events),
            Record::CsiVolume(volume) => return self.set_csi_volume(volume, events),
            Record::Stack(stack) => return self.set_stack(index, stack, events),
            Record::DeployRun(run) => return self.set_deploy_run(index, run, events),
            Record::SlotData(record) => {
                self.store_slot_data(record.clone(), events);
                return Ok(());
            }
            Record::Token(token) if self.token(&token.name).is_some() => {
                let name = &token.name;
                let fault = Fault::new(ErrorCode::Conflict, format!("token {name} already exists"));
                let hint = format!("to replace it, first run `shoal token rm {name}`");
                return Err(ApplyError::Invalid(fault.hint(hint)));
            }
            Record::Token(token @ ApiToken { session: Some(session), .. }) => {
                self.check_session(token, session)?;
            }
            Record::UnusedVolumes(list) if self.node(list.node).is_none() => return Ok(()),
            Record::Provider(provider) => self.check_provider(provider)?,
            Record::SignInRule(rule) => self.check_sign_in_rule(rule)?,
            Record::SpentIdToken(token) => self.check_unspent(token)?,
            Record::Token(_) if self.created_tokens().count() >= limits::TOKENS_MAX => {
                return Err(ApplyError::Full { what: "tokens", max: limits::TOKENS_MAX });
            }
            Record::BackupTarget(target)
                if self.backup_target(&target.name).is_none()
                    && self.backup_targets().count() >= limits::BACKUP_TARGETS_MAX =>
            {
                let max = limits::BACKUP_TARGETS_MAX;
                return Err(ApplyError::Full { what: "backup targets", max });
            }
            // The records of the volumes that use it have its location.
            Record::BackupTarget(_) => events.push(StateEvent::Volume(None)),
            // Clients may already trust the first CA, and orders belong to the first account.
            Record::WebCa(_) | Record::AcmeAccount(_)
                if self.records.contains_key(&record.key()) =>
            {
                return Ok(());
            }
            _ => {}
        }
        self.records.insert(record.key(), Arc::clone(record));
        events.push(StateEvent::Records);
        Ok(())
    }

    pub(crate) fn remove_record(&mut self, key: &RecordKey, events: &mut Vec<StateEvent>) {
        let removed = self.records.remove(key);
        if let Some(Record::CsiVolume(volume)) = removed.as_deref() {
            events.extend(volume.nodes().into_iter().map(StateEvent::Node));
            events.push(StateEvent::Volume(None));
        }
        if let Some(Record::Stack(stack)) = removed.as_deref() {
            self.records.remove(&(RecordKind::DeployRun, stack.name.clone()));
            self.forget_removed_services(stack.known_services());
        }
        match removed.as_deref() {
            Some(Record::Provider(provider)) => self.remove_rules_of(&provider.name, events),
            Some(Record::SignInRule(rule)) => self.end_sessions_of(&rule.name),
            _ => {}
        }
        events.extend(removed.map(|_| StateEvent::Records));
    }
}
