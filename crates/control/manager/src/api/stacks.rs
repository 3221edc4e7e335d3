//! Records the start and the end of a stack's deploys, and returns their files and inputs.

use std::sync::Arc;

use base::{Millis, Timestamp};
use docker_api::object::{StackDeployRequest, StackFiles, StoredInputs};
use orchestrator::stack_history;
use state::{Change, Snapshot};
use types::stack::{self, ExpiryTerms, StackDeploy, StackExpiry, StackRecord};
use types::{Caller, CallerTransport, ErrorCode, Fault, Grants, Permission, RecordKind, limits};

use super::tokens::LIFETIME_MAX;
use super::{ClusterRequest, cluster_record};

const ATTEMPTS_MAX: u32 = 5;

impl ClusterRequest {
    /// Stores a deploy's files. Of several deploys that expect the same version, only one succeeds.
    /// A new stack gets its expiry now, so that a preview whose tasks fail is removed too.
    pub async fn begin_deploy(
        &self,
        name: &str,
        request: &StackDeployRequest,
    ) -> Result<(), Fault> {
        self.validate_deploy(name, request)?;
        let requested = self.requested_expiry(name, request)?;
        let terms = request.lifetime_ms.map(|lifetime| ExpiryTerms {
            lifetime: Millis(lifetime),
            removes_volumes: request.removes_volumes,
        });
        let deploy = self.fit_deploy(request);

        self.edit_stack(name, |record| {
            self.view.check_not_expired(record)?;
            check_stack_version(record, request.if_version)?;

            let view = self.latest();
            *record = stack_history::updated(&view, record, self.api.now());
            let entry = stack_history::next_entry(&view, record, &deploy.caller, self.api.now());
            record.pending = Some(StackDeploy { entry: Some(Arc::new(entry)), ..deploy.clone() });
            stack_history::trim(&view, record);

            record.is_modified = false;
            if view.services_of_stack(name).next().is_none() {
                record.expiry.clone_from(&requested);
            } else {
                record.relax_expiry(terms, self.api.now());
            }
            Ok(())
        })
        .await
    }

    /// Records that this request's deploy has succeeded, unless another one has begun since.
    /// Only now can an existing stack get an expiry, or a stricter one.
    pub async fn finish_deploy(
        &self,
        name: &str,
        request: &StackDeployRequest,
    ) -> Result<(), Fault> {
        self.validate_deploy(name, request)?;
        let requested = self.expiry_after_success(name, request)?;
        self.edit_stack(name, |record| {
            let is_latest = record.is_latest(&self.deploy);
            if let Some(expiry) = &requested {
                self.view.check_not_expired(record)?;
                if !is_latest {
                    let message = format!("stack {name} was deployed again or removed meanwhile");
                    return Err(Fault::new(ErrorCode::Conflict, message));
                }
                record.replace_expiry(expiry.clone());
            }
            if is_latest {
                record.finish();
            }
            Ok(())
        })
        .await
    }

    pub fn stack_files(&self, name: &str, is_previous: bool) -> Result<StackFiles, Fault> {
        let (record, deploy) = self.stored_deploy(name, is_previous)?;
        Ok(StackFiles {
            version: record.version,
            source: Arc::unwrap_or_clone(deploy.source),
            deploy: deploy.id,
            deployed_by: deploy.caller,
            is_finished: deploy.is_finished,
            is_modified: record.is_modified,
            has_inputs: deploy.inputs.is_some(),
        })
    }

    pub fn stack_inputs(&self, name: &str, is_previous: bool) -> Result<StoredInputs, Fault> {
        let (record, deploy) = self.stored_deploy(name, is_previous)?;
        let has_fields =
            |it: &StackDeploy| it.inputs.as_ref().is_some_and(|it| it.fields.is_some());
        let deployed_fields = record.all_deploys().all(has_fields).then(|| {
            Vec::from_iter(std::collections::BTreeSet::from_iter(record.variable_fields().cloned()))
        });
        let inputs = Arc::unwrap_or_clone(deploy.inputs.unwrap_or_default());

        // A token could otherwise choose which host path another caller's `./data` mounts.
        let is_trusted = self.author_of_inputs(name).is_none();
        let directory = if is_trusted { deploy.source.directory.clone() } else { String::new() };
        Ok(StoredInputs { directory, inputs, deployed_fields })
    }

    /// Returns the token that has stored the stack's inputs, if it has fewer permissions than an
    /// administrator and isn't the caller.
    #[must_use]
    pub fn author_of_inputs(&self, name: &str) -> Option<Caller> {
        let author = &self.view.stack(name)?.deploys().next()?.caller;
        token_named(&self.view, name, author)
            .filter(|it| !it.is_admin() && it.name != self.caller.name)
    }

    /// Files and inputs may contain passwords, so the caller must be allowed to change the whole
    /// stack.
    fn stored_deploy(
        &self,
        name: &str,
        is_previous: bool,
    ) -> Result<(&StackRecord, StackDeploy), Fault> {
        access::authorize_whole_stack(&self.view, &self.caller, name)?;
        let record = self.view.stack(name).ok_or_else(|| no_record(name))?;
        Ok((record, record.deploys().nth(usize::from(is_previous)).cloned().unwrap_or_default()))
    }

    pub async fn remove_stack_record(&self, name: &str) -> Result<(), Fault> {
        self.view.stack(name).ok_or_else(|| no_record(name))?;
        access::authorize_whole_stack(&self.view, &self.caller, name)?;
        self.write(vec![Change::RemoveRecord((RecordKind::Stack, name.to_owned()))]).await.map(drop)
    }

    pub(super) async fn edit_stack(
        &self,
        name: &str,
        edit: impl Fn(&mut StackRecord) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let mut attempt = 1;
        loop {
            let old = self.latest().stack(name).cloned();
            let old = StackRecord { name: name.to_owned(), ..old.unwrap_or_default() };
            let mut record = old.clone();
            edit(&mut record)?;
            if record == old {
                return Ok(());
            }

            match self.write(vec![Change::set_stack(record)]).await {
                Err(fault) if fault.code == ErrorCode::OutOfDate && attempt < ATTEMPTS_MAX => {
                    attempt += 1
                }
                result => return result.map(drop),
            }
        }
    }

    fn validate_deploy(&self, name: &str, request: &StackDeployRequest) -> Result<(), Fault> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let lifetime = Millis(request.lifetime_ms.unwrap_or(0));
        let is_name =
            (1..=limits::NAME_CHARS_MAX).contains(&name.len()) && name.bytes().all(is_allowed);
        let (field, message) = if !is_name {
            ("stack", "use a short name of letters, digits, - and _")
        } else if self.deploy.is_empty() {
            ("Shoal-Deploy", "send this header with the ID of the deploy")
        } else if request.source.size() > stack::SOURCE_BYTES_MAX {
            ("Source", "is larger than 256 KiB: leave out its files")
        } else if lifetime > LIFETIME_MAX {
            ("--expires", "use a duration of at most ten years, or never")
        } else if request.removes_volumes && lifetime == Millis::ZERO {
            ("--expire-volumes", "also pass --expires with a duration, such as 3d")
        } else {
            return Ok(());
        };
        Err(Fault::invalid(field, message))
    }

    /// An administrator's expiry also covers the volumes that existed before it.
    pub(super) fn expiry_after_success(
        &self,
        name: &str,
        request: &StackDeployRequest,
    ) -> Result<Option<StackExpiry>, Fault> {
        let mut requested = self.requested_expiry(name, request)?;
        if let Some(expiry) = requested.as_mut().filter(|_| self.caller.is_admin()) {
            expiry.volumes_since = Timestamp::ZERO;
        }
        Ok(requested)
    }

    fn requested_expiry(
        &self,
        name: &str,
        request: &StackDeployRequest,
    ) -> Result<Option<StackExpiry>, Fault> {
        let Some(lifetime @ 1..) = request.lifetime_ms else { return Ok(None) };
        access::authorize_whole_stack(&self.view, &self.caller, name)?;
        if self.view.git_follow(name).is_some() {
            let message = format!("stack {name} follows Git, so it can't expire");
            let hint = format!("leave out --expires, or run `shoal stack unfollow {name}` first");
            return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
        }

        Ok(Some(StackExpiry {
            at: self.api.now() + Millis(lifetime),
            volumes_since: self.api.now(),
            lifetime: Millis(lifetime),
            removes_volumes: request.removes_volumes,
            epoch: cluster_record(&self.view)?.epoch,
            token_stacks: self.caller.grants.scope(Permission::Deploy).names().cloned().collect(),
            ..StackExpiry::default()
        }))
    }

    /// If there is no space, a deploy goes ahead without its inputs, or also without its source.
    fn fit_deploy(&self, request: &StackDeployRequest) -> StackDeploy {
        let stored = self.view.stacks().flat_map(StackRecord::deploys);
        let used: usize = stored.map(StackDeploy::size).sum();
        let room = stack::ALL_SOURCES_BYTES_MAX.saturating_sub(used).min(stack::SOURCE_BYTES_MAX);

        let mut inputs = request.inputs.clone();
        if !self.view.supports(types::Feature::VariableFields) {
            inputs.iter_mut().for_each(|inputs| inputs.fields = None);
        }
        let mut deploy = StackDeploy {
            id: self.deploy.clone(),
            caller: self.caller.name.clone(),
            source: Arc::new(request.source.clone()),
            inputs: inputs.map(Arc::new),
            ..StackDeploy::default()
        };
        if deploy.size() > room {
            deploy.inputs = None;
        }
        if deploy.size() > room {
            deploy.source = Arc::default();
        }
        deploy
    }
}

/// The token behind a caller's name in the record of a stack, if that is a token's. One that was
/// removed counts as an ordinary token for this stack.
pub(super) fn token_named(view: &Snapshot, stack: &str, caller: &str) -> Option<Caller> {
    let token = view.token(caller.strip_prefix(Caller::TOKEN_PREFIX)?);
    Some(token.map_or_else(
        || Caller {
            name: caller.to_owned(),
            groups: Vec::new(),
            via: CallerTransport::Token,
            grants: Grants::deploy([stack.to_owned()]),
        },
        Caller::with_token,
    ))
}

/// Fails unless the stack is at the version that the caller has seen.
pub(super) fn check_stack_version(record: &StackRecord, seen: Option<u64>) -> Result<(), Fault> {
    let StackRecord { name, version, .. } = record;
    let Some(expected) = seen.filter(|expected| expected != version) else { return Ok(()) };

    let message = format!("stack {name} is at version {version}, not {expected}");
    let hint = format!("nothing was changed; see `shoal stack history {name}`");
    Err(Fault::new(ErrorCode::Conflict, message).hint(hint))
}

fn no_record(name: &str) -> Fault {
    Fault::new(ErrorCode::NotFound, format!("stack {name} has no stored files"))
        .hint("only `shoal stack deploy` stores them")
}
