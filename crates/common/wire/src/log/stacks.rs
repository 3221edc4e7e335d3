//! The stored form of a stack's record, and of its latest deploy's.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Millis, Timestamp};
use types::stack::{
    DeployEntry, DeployOutcome, DeployRun, DeployState, DeployedService, ExpiryTerms, Release,
    ServiceMark, SourceFile, StackDeploy, StackExpiry, StackInputs, StackRecord, StackRemoval,
    StackSource, VariableField,
};
use types::{Fault, RedactedString};

use super::stored_fault;
use crate::{id, id_bytes, store_v1 as form};

/// The place of every deploy after the pending, the current and the previous one.
const EARLIER: u32 = 3;

pub(super) fn to_wire(stack: StackRecord) -> form::StackRecord {
    let deploys = [stack.pending, stack.current, stack.previous].into_iter().zip(0..);
    let deploys = deploys.chain(stack.earlier.into_iter().map(|it| (Some(it), EARLIER)));
    form::StackRecord {
        name: stack.name,
        version: stack.version,
        deploys: deploys.filter_map(|(it, place)| Some(deploy_to_wire(it?, place))).collect(),
        modified: stack.is_modified,
        expiry: stack.expiry.map(expiry_to_wire),
    }
}

pub(super) fn from_wire(stack: form::StackRecord) -> Result<StackRecord, Fault> {
    let mut deploys = [None, None, None];
    let mut earlier = Vec::new();
    for deploy in stack.deploys {
        if deploy.place == EARLIER {
            earlier.push(deploy_from_wire(deploy)?);
            continue;
        }
        let place = deploys.get_mut(deploy.place as usize);
        let place = place.ok_or_else(|| stored_fault("has an unknown kind of deploy"))?;
        *place = Some(deploy_from_wire(deploy)?);
    }

    let [pending, current, previous] = deploys;
    Ok(StackRecord {
        name: stack.name,
        version: stack.version,
        pending,
        current,
        previous,
        earlier,
        is_modified: stack.modified,
        expiry: stack.expiry.map(expiry_from_wire).transpose()?,
    })
}

fn deploy_to_wire(deploy: StackDeploy, place: u32) -> form::StackDeployRecord {
    let StackSource { files, directory, variables, env_files } =
        Arc::unwrap_or_clone(deploy.source);
    let file = |it: SourceFile| form::StackFileRecord {
        name: it.name,
        content: it.content.0,
        included: it.is_included,
    };
    form::StackDeployRecord {
        place,
        id: deploy.id,
        caller: deploy.caller,
        finished: deploy.is_finished,
        files: files.into_iter().map(file).collect(),
        directory,
        variables,
        env_files,
        inputs: deploy.inputs.map(|inputs| inputs_to_wire(Arc::unwrap_or_clone(inputs))),
        entry: deploy.entry.map(|entry| entry_to_wire(Arc::unwrap_or_clone(entry))),
    }
}

fn deploy_from_wire(deploy: form::StackDeployRecord) -> Result<StackDeploy, Fault> {
    let file = |it: form::StackFileRecord| SourceFile {
        name: it.name,
        content: RedactedString(it.content),
        is_included: it.included,
    };
    let source = Arc::new(StackSource {
        files: deploy.files.into_iter().map(file).collect(),
        directory: deploy.directory,
        variables: deploy.variables,
        env_files: deploy.env_files,
    });
    Ok(StackDeploy {
        id: deploy.id,
        caller: deploy.caller,
        source,
        inputs: deploy.inputs.map(inputs_from_wire).map(Arc::new),
        is_finished: deploy.finished,
        entry: deploy.entry.map(entry_from_wire).transpose()?.map(Arc::new),
    })
}

fn inputs_to_wire(inputs: StackInputs) -> form::StackInputsRecord {
    let list = |values: BTreeMap<String, RedactedString>| {
        values.into_iter().map(|(name, it)| form::StackInputRecord { name, value: it.0 }).collect()
    };
    let field = |VariableField { service, path, digest, template }| form::VariableFieldRecord {
        service,
        path,
        digest,
        template,
    };
    let fields = inputs.fields.map(|all| all.into_iter().map(field).collect());
    form::StackInputsRecord {
        variables: list(inputs.variables),
        files: list(inputs.files),
        fields: fields.map(|fields| form::VariableFieldsRecord { fields }),
    }
}

fn inputs_from_wire(inputs: form::StackInputsRecord) -> StackInputs {
    let map = |values: Vec<form::StackInputRecord>| {
        values.into_iter().map(|it| (it.name, RedactedString(it.value))).collect()
    };
    let field = |form::VariableFieldRecord { service, path, digest, template }| VariableField {
        service,
        path,
        digest,
        template,
    };
    let fields = inputs.fields.map(|all| all.fields.into_iter().map(field).collect());
    StackInputs { variables: map(inputs.variables), files: map(inputs.files), fields }
}

fn entry_to_wire(entry: DeployEntry) -> form::StackEntryRecord {
    let mark = |ServiceMark { version, replicas }| form::ServiceMarkRecord { version, replicas };
    let services = entry.services.into_iter().map(|(id, it)| form::DeployedServiceRecord {
        id: id_bytes(id.0),
        name: it.name,
        before: it.before.map(mark),
        after: it.after.map(mark),
    });
    form::StackEntryRecord {
        number: entry.number,
        created: entry.created.0,
        caller: entry.caller,
        restored: entry.restored,
        services: services.collect(),
        failed: entry.has_failed,
        succeeded: entry.has_succeeded,
        release: entry.release.map(|Release { scaled, files }| form::ReleaseRecord {
            scaled: scaled.into_iter().collect(),
            files: files.into_iter().map(|file| id_bytes(file.0)).collect(),
        }),
    }
}

fn entry_from_wire(entry: form::StackEntryRecord) -> Result<DeployEntry, Fault> {
    let mark = |form::ServiceMarkRecord { version, replicas }| ServiceMark { version, replicas };
    let mut services = BTreeMap::new();
    for form::DeployedServiceRecord { id: bytes, name, before, after } in entry.services {
        let service = DeployedService { name, before: before.map(mark), after: after.map(mark) };
        services.insert(id(&bytes, "stack.entry.services")?, service);
    }

    Ok(DeployEntry {
        number: entry.number,
        created: Timestamp(entry.created),
        caller: entry.caller,
        restored: entry.restored,
        services,
        has_failed: entry.failed,
        has_succeeded: entry.succeeded,
        release: entry.release.map(release_from_wire).transpose()?,
    })
}

fn release_from_wire(release: form::ReleaseRecord) -> Result<Release, Fault> {
    let files = release.files.iter().map(|file| id(file, "stack.entry.release.files"));
    let files = files.collect::<Result<_, _>>()?;
    Ok(Release { scaled: release.scaled.into_iter().collect(), files })
}

pub(super) fn run_to_wire(run: DeployRun) -> form::DeployRunRecord {
    let DeployOutcome { state, service, cause, rolled_back, notes } = run.outcome;
    form::DeployRunRecord {
        stack: run.stack,
        version: run.version,
        committed: run.committed,
        id: run.id,
        alias: run.alias,
        epoch: run.epoch,
        started: run.started.0,
        services: run.services,
        pruned_last: run.pruned_last.into_iter().map(|service| id_bytes(service.0)).collect(),
        expiry: run.expiry.map(expiry_to_wire),
        atomic: run.is_atomic,
        state: state as u32,
        service,
        cause,
        rolled_back,
        notes,
    }
}

pub(super) fn run_from_wire(run: form::DeployRunRecord) -> Result<DeployRun, Fault> {
    let state = DeployState::ALL.into_iter().find(|state| *state as u32 == run.state);
    let pruned_last = run.pruned_last.iter().map(|service| id(service, "deploy.pruned_last"));
    Ok(DeployRun {
        pruned_last: pruned_last.collect::<Result<_, _>>()?,
        stack: run.stack,
        version: run.version,
        committed: run.committed,
        id: run.id,
        alias: run.alias,
        epoch: run.epoch,
        started: Timestamp(run.started),
        services: run.services,
        expiry: run.expiry.map(expiry_from_wire).transpose()?,
        is_atomic: run.atomic,
        outcome: DeployOutcome {
            state: state.ok_or_else(|| stored_fault("has an unknown state of a deploy"))?,
            service: run.service,
            cause: run.cause,
            rolled_back: run.rolled_back,
            notes: run.notes,
        },
    })
}

fn expiry_to_wire(expiry: StackExpiry) -> form::StackExpiryRecord {
    let removing = expiry.removal.is_some();
    let removal = expiry.removal.unwrap_or_default();
    let before = expiry.before.unwrap_or_default();
    form::StackExpiryRecord {
        at: expiry.at.0,
        lifetime: expiry.lifetime.0,
        removes_volumes: expiry.removes_volumes,
        epoch: expiry.epoch,
        token_stacks: expiry.token_stacks.into_iter().collect(),
        removing,
        volumes: removal.volumes.into_iter().collect(),
        nodes: removal.nodes.into_iter().map(|node| id_bytes(node.0)).collect(),
        volumes_since: expiry.volumes_since.0,
        replaced: expiry.before.is_some(),
        lifetime_before: before.lifetime.0,
        removed_volumes_before: before.removes_volumes,
    }
}

fn expiry_from_wire(expiry: form::StackExpiryRecord) -> Result<StackExpiry, Fault> {
    let mut removal = StackRemoval::default();
    removal.volumes.extend(expiry.volumes);
    for node in &expiry.nodes {
        removal.nodes.insert(id(node, "stack.expiry.nodes")?);
    }

    Ok(StackExpiry {
        at: Timestamp(expiry.at),
        lifetime: Millis(expiry.lifetime),
        removes_volumes: expiry.removes_volumes,
        epoch: expiry.epoch,
        token_stacks: expiry.token_stacks.into_iter().collect(),
        removal: expiry.removing.then_some(removal),
        volumes_since: Timestamp(expiry.volumes_since),
        before: expiry.replaced.then_some(ExpiryTerms {
            lifetime: Millis(expiry.lifetime_before),
            removes_volumes: expiry.removed_volumes_before,
        }),
    })
}
