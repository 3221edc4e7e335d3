//! The stored form of a stack's record.

use std::sync::Arc;

use base::{Millis, Timestamp};
use types::stack::{
    ExpiryTerms, SourceFile, StackDeploy, StackExpiry, StackRecord, StackRemoval, StackSource,
};
use types::{Fault, RedactedString};

use super::stored_fault;
use crate::{id, id_bytes, store_v1 as form};

pub(super) fn to_wire(stack: StackRecord) -> form::StackRecord {
    let deploys = [stack.pending, stack.current, stack.previous].into_iter().zip(0..);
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
    for deploy in stack.deploys {
        let place = deploys.get_mut(deploy.place as usize);
        let place = place.ok_or_else(|| stored_fault("has an unknown kind of deploy"))?;
        *place = Some(deploy_from_wire(deploy));
    }

    let [pending, current, previous] = deploys;
    Ok(StackRecord {
        name: stack.name,
        version: stack.version,
        pending,
        current,
        previous,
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
    }
}

fn deploy_from_wire(deploy: form::StackDeployRecord) -> StackDeploy {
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
    StackDeploy { id: deploy.id, caller: deploy.caller, source, is_finished: deploy.finished }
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
