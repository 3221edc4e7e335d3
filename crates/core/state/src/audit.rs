//! Derives the audit trail's records from a log entry that names its caller.
//!
//! So a change and its record are committed together, and no route can store one without the
//! other. The records are no part of the state.

use types::audit::{AuditClass, AuditRecord};
use types::{
    ApiToken, FileRevisions, Labels, NetworkId, NodeId, NodeSpec, Record, RecordKey, RecordKind,
    SecretOrConfigId, SecretOrConfigKind, ServiceId, Volume, VolumeAction,
    describe_runtime_changes, describe_version_changes, labels,
};

use crate::{AlertChange, ApplyError, Change, Proposal, Snapshot};

impl Snapshot {
    /// The records of the proposal that has led from `before` to this state, with these results.
    #[must_use]
    pub fn audit_records(
        &self,
        before: &Self,
        proposal: &Proposal,
        results: &[Result<(), ApplyError>],
    ) -> Vec<AuditRecord> {
        let all = || proposal.change_sets.iter().flat_map(|set| &set.changes);
        let step = Step {
            before,
            after: self,
            is_only_rollout: all()
                .all(|it| matches!(it, Change::SetRollout(_) | Change::StepHold { .. })),
            has_spec: all().any(|it| {
                matches!(it, Change::CreateService { .. } | Change::UpdateService { .. })
            }),
        };
        let applied = proposal.change_sets.iter().zip(results).filter(|(_, result)| result.is_ok());
        let changes = applied.flat_map(|(set, _)| &set.changes).enumerate();
        let record = |(position, change): (usize, &Change)| {
            let record = AuditRecord {
                id: format!("{}.{position}", self.index()),
                time: self.time(),
                class: AuditClass::Change,
                caller: proposal.caller.clone(),
                client: proposal.client.clone(),
                ..step.describe(change)?
            };
            Some(record.bounded())
        };
        changes.filter_map(record).collect()
    }
}

#[derive(Clone, Copy)]
struct Step<'a> {
    before: &'a Snapshot,
    after: &'a Snapshot,
    /// Otherwise, a transition only follows from another change.
    is_only_rollout: bool,
    /// A new spec may bring a slot to its data, without anybody accepting that.
    has_spec: bool,
}

fn about(action: &str, kind: &str, object: &str) -> AuditRecord {
    let [action, r#type, object] = [action, kind, object].map(str::to_owned);
    AuditRecord { action, r#type, object, ..AuditRecord::default() }
}

fn labelled(action: &str, kind: &str, object: &str, labels: &Labels) -> AuditRecord {
    let stack = labels.get(labels::STACK).cloned().unwrap_or_default();
    AuditRecord { stack, ..about(action, kind, object) }
}

fn about_stack(action: &str, name: &str) -> AuditRecord {
    AuditRecord { stack: name.to_owned(), ..about(action, "stack", name) }
}

impl Step<'_> {
    /// `None` for a change that only follows from another one, or that no caller makes.
    fn describe(self, change: &Change) -> Option<AuditRecord> {
        let cluster = |action: &str, object: &str| Some(about(action, "cluster", object));
        match change {
            Change::CreateService { id, .. } => self.service("create", *id),
            Change::UpdateService { id, .. } => self.service("update", *id),
            Change::RemoveService(id) => self.service("remove", *id),
            Change::RollBack { id, .. }
            | Change::RestoreVersion { id, .. }
            | Change::RestoreService { id, .. } => self.service("roll back", *id),
            Change::SetRollout(transition) if self.is_only_rollout => {
                let action = if transition.revert.is_some() { "roll back" } else { "promote" };
                self.service(action, transition.service)
            }
            Change::RunJob(id) => self.service("run", *id),
            Change::SetRebalance { id, .. } => self.service("rebalance", *id),
            Change::AdoptTask { task, .. } => self.service("adopt", task.service),
            Change::CreateNetwork { id, .. } => self.network("create", *id),
            Change::RemoveNetwork(id) => self.network("remove", *id),
            Change::CreateSecretOrConfig { id, .. } => self.file("create", *id),
            Change::UpdateSecretOrConfig { id, .. } => self.file("update", *id),
            Change::RemoveSecretOrConfig(id) => self.file("remove", *id),
            Change::UpdateNode { id, spec, .. } => self.node_update(*id, spec),
            Change::RemoveNode(id) => Some(about("remove", "node", &self.before.node_name(*id))),
            Change::SetVolume(volume) => Some(self.volume_change(volume)),
            Change::RemoveVolume { key, .. } => {
                Some(self.volume("remove", self.before.volume(key)?))
            }
            Change::SetRecord(record) => self.stored(record),
            Change::RemoveRecord(key) => self.removed(key),
            Change::Alert(AlertChange::Add(alert)) => Some(about("create", "alert", &alert.name)),
            Change::Alert(AlertChange::Remove(name)) => Some(about("remove", "alert", name)),
            Change::SetClusterPlugin { name, plugin, .. } => {
                Some(about(if plugin.is_some() { "set" } else { "remove" }, "plugin", name))
            }
            Change::UpdateCluster { spec, .. } => {
                let detail = changed_labels(&self.before.cluster()?.spec.labels, &spec.labels);
                Some(AuditRecord { detail, ..about("update", "cluster", "settings") })
            }
            Change::AddAddressPools(_) => cluster("update", "address-pools"),
            Change::RotateNetworkKey { .. } => cluster("rotate", "network-key"),
            Change::SetJoinTokens { .. } => cluster("rotate", "join-token"),
            Change::SetUnlockKey(_) => cluster("set", "unlock-key"),
            Change::BeginCaRotation(_) => cluster("rotate", "ca"),
            Change::SetClusterBackup { .. } => cluster("set", "backup-schedule"),
            Change::SaveBackupKey(Some(_)) => cluster("set", "backup-key"),
            _ => None,
        }
    }

    fn service(self, action: &str, id: ServiceId) -> Option<AuditRecord> {
        let [old, new] = [self.before, self.after].map(|view| Some(&*view.service(id)?.spec));
        let spec = new.or(old)?;
        let image = || format!("image {}", spec.task.container.image);

        let mut changes = Vec::from_iter(old.is_none().then(image));
        if let Some((old, new)) = old.zip(new) {
            let files = FileRevisions::default();
            let names = describe_version_changes((old, &files), (new, &files)).into_iter();
            changes.extend(names.map(|name| if name == "image" { image() } else { name }));
            changes.extend(describe_runtime_changes(old, new));
        }
        let detail = changes.join(", ");
        Some(AuditRecord { detail, ..labelled(action, "service", &spec.name, &spec.labels) })
    }

    fn network(self, action: &str, id: NetworkId) -> Option<AuditRecord> {
        let spec = &self.after.network(id).or(self.before.network(id))?.spec;
        Some(labelled(action, "network", &spec.name, &spec.labels))
    }

    fn file(self, action: &str, id: SecretOrConfigId) -> Option<AuditRecord> {
        let file = self.after.data(id).or(self.before.data(id))?;
        let kind = if file.kind == SecretOrConfigKind::Secret { "secret" } else { "config" };
        Some(labelled(action, kind, &file.spec.name, &file.spec.labels))
    }

    fn node_update(self, id: NodeId, new: &NodeSpec) -> Option<AuditRecord> {
        let old = &self.before.node(id)?.spec;
        let detail = if old.role != new.role {
            format!("role {:?}", new.role).to_lowercase()
        } else if old.availability != new.availability {
            format!("availability {:?}", new.availability).to_lowercase()
        } else {
            changed_labels(&old.labels, &new.labels)
        };
        Some(AuditRecord { detail, ..about("update", "node", &self.before.node_name(id)) })
    }

    fn volume(self, action: &str, volume: &Volume) -> AuditRecord {
        let mut owners = volume.owners.iter().filter_map(|it| self.before.service_by_name(it));
        let stack = owners.find_map(|service| service.spec.stack()).unwrap_or_default().to_owned();
        AuditRecord { stack, ..about(action, "volume", &volume.name) }
    }

    fn volume_change(self, new: &Volume) -> AuditRecord {
        let old = self.before.volume(&new.key());
        let number = |volume: &Volume| volume.job.as_ref().map(|job| job.number);
        let job = new.job.as_ref().filter(|_| old.and_then(|it| number(it)) != number(new));
        let target = new.target.filter(|_| old.and_then(|it| it.target) != new.target);
        let (action, detail) = match (job.map(|job| &job.action), target) {
            (Some(VolumeAction::Backup), _) => ("back up", None),
            (Some(VolumeAction::Restore { at, .. }), _) => ("restore", at.map(|it| it.to_string())),
            (Some(VolumeAction::Use { kept }), _) => ("use", Some(kept.clone())),
            (Some(VolumeAction::Verify), _) => ("verify", None),
            (_, Some(node)) => ("move", Some(format!("to {}", self.before.node_name(node)))),
            _ if new.accepts_loss => ("accept loss", None),
            _ => ("update", None),
        };
        AuditRecord { detail: detail.unwrap_or_default(), ..self.volume(action, new) }
    }

    fn stored(self, record: &Record) -> Option<AuditRecord> {
        match record {
            Record::Token(token) => Some(about_token("create", "sign in", token)),
            Record::Provider(provider) => {
                let detail = provider.issuer.clone();
                Some(AuditRecord { detail, ..about("set", "provider", &provider.name) })
            }
            Record::SignInRule(rule) => {
                let claims = rule.claims.iter().map(|(name, value)| format!(" {name}={value}"));
                let detail =
                    format!("{} for {}{}", rule.grants, rule.provider, String::from_iter(claims));
                Some(AuditRecord { detail, ..about("create", "rule", &rule.name) })
            }
            Record::BackupTarget(target) => {
                let detail = Vec::from_iter(target.stacks.clone()).join(",");
                Some(AuditRecord { detail, ..about("set", "target", &target.name) })
            }
            Record::GitFollow(follow) => {
                let old = self.before.git_follows().find(|it| it.name == follow.name);
                let is_sync = old.is_some_and(|old| old.settings == follow.settings);
                Some(about_stack(if is_sync { "sync" } else { "follow" }, &follow.name))
            }
            Record::Stack(stack) => {
                let latest = |it: &types::stack::StackRecord| {
                    it.pending.as_ref().or(it.current.as_ref()).map(|deploy| deploy.id.clone())
                };
                let is_new = self.before.stack(&stack.name).and_then(latest) != latest(stack);
                is_new.then(|| about_stack("deploy", &stack.name))
            }
            Record::SlotData(data) => {
                let service = self.before.service_by_name(&data.service).filter(|_| !self.has_spec);
                self.service("accept data", service?.id)
            }
            Record::CsiVolume(volume) => Some(about("set", "volume", volume.name())),
            Record::Certificate(it) => Some(about("renew", "certificate", &it.name)),
            Record::AcmeAccount(_)
            | Record::WebCa(_)
            | Record::FollowedTag(_)
            | Record::RemovedStack(_)
            | Record::DeployRun(_)
            | Record::Exemption(_)
            | Record::UnusedVolumes(_)
            | Record::FormerLogs(_)
            | Record::SpentIdToken(_) => None,
        }
    }

    fn removed(self, (kind, name): &RecordKey) -> Option<AuditRecord> {
        match kind {
            RecordKind::Token => Some(about_token("remove", "end", self.before.token(name)?)),
            RecordKind::Provider => Some(about("remove", "provider", name)),
            RecordKind::SignInRule => Some(about("remove", "rule", name)),
            RecordKind::BackupTarget => Some(about("remove", "target", name)),
            RecordKind::Stack => Some(about_stack("remove", name)),
            RecordKind::GitFollow => {
                self.before.record(*kind, name).map(|_| about_stack("unfollow", name))
            }
            _ => None,
        }
    }
}

fn about_token(action: &str, session_action: &str, token: &ApiToken) -> AuditRecord {
    let grants = &token.grants;
    match &token.session {
        Some(session) => {
            let detail = format!("{grants} by {}", Vec::from_iter(session.rules.clone()).join(","));
            AuditRecord { detail, ..about(session_action, "session", &session.person) }
        }
        None => AuditRecord { detail: grants.to_string(), ..about(action, "token", &token.name) },
    }
}

/// Only the names, because a value may be confidential.
fn changed_labels(old: &Labels, new: &Labels) -> String {
    let added = new.keys().filter(|name| !old.contains_key(*name));
    let changed = old.keys().filter(|name| old.get(*name) != new.get(*name));
    Vec::from_iter(changed.chain(added).map(String::as_str)).join(", ")
}
