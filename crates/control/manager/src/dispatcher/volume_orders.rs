//! The volume records that each node is sent, with the keys that it needs for backups.

use std::collections::{BTreeMap, BTreeSet};

use interfaces::volumes::BackupKeys;
use state::{Snapshot, StoredObject};
use types::volume_policy::{BACKUP_SECRET, VERIFY_COMMAND};
use types::{
    Mount, NodeId, RedactedString, SecretOrConfigKind, Service, Slot, VerifyContainer, VerifyMount,
    Volume, VolumeAction, VolumeId,
};
use volumes::VolumeInput;
use wire::v1;

/// The orders of each node that has reported in its session.
pub(super) fn orders(input: VolumeInput<'_>) -> BTreeMap<NodeId, v1::VolumeOrders> {
    let mut orders = BTreeMap::new();
    let mut having = BTreeMap::<VolumeId, BTreeSet<NodeId>>::new();
    for (node, report) in input.facts.reports.iter().filter(|(_, report)| report.is_current) {
        orders.insert(*node, v1::VolumeOrders::default());
        report
            .volumes
            .replicas
            .iter()
            .for_each(|item| _ = having.entry(item.id).or_default().insert(*node));
    }
    for volume in input.view.volumes() {
        let mut nodes = having.remove(&volume.id).unwrap_or_default();
        nodes.extend(volume.primary.into_iter().chain(volume.standby).chain(volume.successor));
        nodes.extend(volume.job.as_ref().map(|job| job.node));

        let object = StoredObject::Volume(volume.key());
        let added = input.view.isolate("volume-orders", object, || {
            for node in nodes
                .iter()
                .copied()
                .filter(|node| volumes::should_send_record(input, volume, *node))
            {
                let as_standby = (volume.successor == Some(node)).then(|| volume.for_successor());
                let volume = as_standby.as_ref().unwrap_or(volume);
                let mut order = order(input.view, volume, node);
                order.is_removed = input.is_abandoned(volume);
                // The backup's command needs a running task.
                if input
                    .view
                    .placing_services(volume)
                    .any(|it| input.view.backup_awaits_wake(it, input.now))
                {
                    order.volume = Some((&Volume { job: None, ..Volume::clone(volume) }).into());
                }
                // The lineage changes with each sync, so only nodes without a role get it.
                if ![volume.primary, volume.standby].contains(&Some(node))
                    && let Some(primary) = input.replica(volume, volume.primary)
                {
                    order.lineage = primary.lineage.to_bytes().into();
                }
                orders.entry(node).and_modify(|known| known.orders.push(order));
            }
        });
        if added.is_none() {
            // These nodes keep their last orders, because a list without the volume would end
            // their roles for it.
            orders.retain(|node, _| !nodes.contains(node));
        }
    }

    orders
}

fn order(view: &Snapshot, volume: &Volume, node: NodeId) -> v1::VolumeOrder {
    let job = volume.job.as_ref().filter(|job| job.node == node);
    let needs_keys = volume.primary == Some(node) || job.is_some();
    let keys = needs_keys.then(|| backup_keys(view, volume, Some(node))).flatten();
    let verify = job.filter(|job| job.action == VolumeAction::Verify);
    let containers = || {
        let services = view.placing_services(volume).filter(|_| volume.standby == Some(node));
        services.map(|service| &service.spec.task.container)
    };
    v1::VolumeOrder {
        standby_host: volume
            .standby
            .and_then(|standby| Some(view.node(standby)?.status.address.clone())),
        holder_address: volume
            .standby
            .and_then(|standby| Some(view.node(standby)?.manager.clone()?.address)),
        images: containers().map(|container| container.image.clone()).collect(),
        image_logins: containers().map(|it| it.registry_auth.0.clone().into()).collect(),
        group: volumes::group_of(view, volume).iter().map(|id| wire::id_bytes(id.0)).collect(),
        verify: verify.and_then(|_| verify_container(view, volume, node)).map(Into::into),
        source: job.and_then(|job| source_order(view, job.source.as_ref()?, node)).map(Box::new),
        ..order_with_keys(view, volume, keys)
    }
}

fn order_with_keys(view: &Snapshot, volume: &Volume, keys: Option<BackupKeys>) -> v1::VolumeOrder {
    let order = v1::VolumeOrder {
        volume: Some(volume.into()),
        incarnations: view.lineage().to_vec(),
        cluster: cluster_id(view),
        ..v1::VolumeOrder::default()
    };
    let Some(keys) = keys else { return order };
    v1::VolumeOrder {
        password: Some(keys.password.0),
        former_passwords: keys.former_passwords.into_iter().map(|it| it.0).collect(),
        is_password_imported: keys.is_imported,
        target_secret: keys.target_secret.map(|secret| secret.0),
        ..order
    }
}

fn cluster_id(view: &Snapshot) -> String {
    view.cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default()
}

/// What a node needs to read the backups of the volume with this key.
fn source_order(view: &Snapshot, key: &str, node: NodeId) -> Option<v1::VolumeOrder> {
    let source = view.volume(key)?;
    Some(order_with_keys(view, source, backup_keys(view, source, Some(node))))
}

/// The service whose mount gives the label the value that it has in the record. Only such a label
/// is known to come from a user, because a node writes the labels of its own volumes itself.
fn service_with_label<'a>(
    view: &'a Snapshot,
    volume: &'a Volume,
    label: &str,
) -> Option<&'a Service> {
    let value = volume.labels.get(label)?;
    let sets_it = |mount: &Mount| mount.volume_labels().get(label) == Some(value);
    view.placing_services(volume)
        .find(|service| service.spec.task.container.mounts.iter().any(sets_it))
}

/// The keys with which `node`, or else this manager, opens the volume's repository.
pub(crate) fn backup_keys(
    view: &Snapshot,
    volume: &Volume,
    node: Option<NodeId>,
) -> Option<BackupKeys> {
    let backup = volume.policy().backup?;
    let cluster = view.cluster()?;
    let password = Some(cluster.backup_key.clone()).filter(|key| !key.0.is_empty())?;
    let secret = backup.secret.and_then(|name| {
        let service = service_with_label(view, volume, BACKUP_SECRET);
        let stack =
            service.and_then(|service| service.spec.labels.get("com.docker.stack.namespace"));
        let is_manager = |node: NodeId| view.node(node).is_some_and(|node| node.manager.is_some());
        // The labels were written on the primary, or have come along with the volume.
        let sources = volume.primary.into_iter().chain(volume.handover.map(|arrival| arrival.from));
        let is_from_user = service.is_some() || volume.backup_origin().is_some();
        let is_trusted = is_from_user || sources.chain(node).all(is_manager);
        let mut names =
            stack.map(|stack| format!("{stack}_{name}")).into_iter().chain([name.clone()]);
        names
            .find_map(|name| view.secret_or_config_by_name(SecretOrConfigKind::Secret, &name))
            .filter(|secret| is_trusted && secret.spec.driver.is_none())
    });
    let text = secret.map(|secret| base::decode_text(&secret.spec.content.0).unwrap_or_default());
    Some(BackupKeys {
        cluster: cluster_id(view),
        password,
        former_passwords: cluster.former_backup_keys.clone(),
        is_imported: cluster.backup_key_state == types::BackupKeyState::Imported,
        target_secret: text.map(RedactedString),
        verify: None,
        lineage: view.lineage().to_vec(),
    })
}

/// The container for `shoal.backup-verify-command`. A command that a node has set on its own volume
/// runs only on that node, which is certain while the volume is in its first generation.
fn verify_container(view: &Snapshot, volume: &Volume, node: NodeId) -> Option<VerifyContainer> {
    volume.labels.get(VERIFY_COMMAND)?;
    let is_own = volume.generation == 1 && volume.primary == Some(node);
    let service = service_with_label(view, volume, VERIFY_COMMAND)
        .or_else(|| view.placing_services(volume).find(|_| is_own))?;
    let slots = view.tasks_of_service(service.id).map(|task| task.slot).chain([Slot::Replica(1)]);
    let mounts_of = |slot: Slot| -> Vec<VerifyMount> {
        let mount = |(volume, mount): (String, &Mount)| VerifyMount {
            volume,
            subpath: mount.volume.as_ref().map(|own| own.subpath.clone()).unwrap_or_default(),
            target: mount.target.clone(),
        };
        service.spec.followed_volumes(slot).map(mount).collect()
    };
    let mounts =
        slots.map(mounts_of).find(|all| all.iter().any(|item| item.volume == volume.name))?;
    let task = &service.spec.task;
    Some(VerifyContainer {
        image: task.container.image.clone(),
        user: task.container.user.clone(),
        workdir: task.container.workdir.clone(),
        env: task.container.env.clone(),
        mounts,
        memory_bytes: task.resources.limits.memory_bytes,
        cpu_nanos: task.resources.limits.cpu_nanos,
        sandbox: task.container.sandbox_labels(),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use state::{Change, ChangeAuthor};
    use testkit::{apply, fixture, node_id, service_id};
    use types::{
        Labels, SecretOrConfigId, SecretOrConfigSpec, SensitiveBytes, ServiceSpec, VolumeJob,
        VolumeOptions,
    };

    use super::*;

    /// The worker b is verifying a volume with these labels, which a service may have set.
    fn scene(is_from_service: bool) -> (Snapshot, Volume) {
        let created = fixture("node a ready\nnode b ready\nservice db replicas=1");
        let mut view = created.view;
        let labels =
            [("shoal.backup", "s3://vault"), (BACKUP_SECRET, "key"), (VERIFY_COMMAND, "check")];
        let labels: Labels = labels.map(|(key, value)| (key.into(), value.into())).into();
        let service = Arc::clone(view.service(service_id("db")).unwrap());
        let mut spec = ServiceSpec::clone(&service.spec);
        let volume =
            is_from_service.then(|| VolumeOptions { labels: labels.clone(), ..Default::default() });
        spec.task.container.mounts = vec![Mount {
            source: "data".into(),
            target: "/data".into(),
            volume,
            ..Mount::default()
        }];
        let expect = service.meta.spec_version;
        apply(
            &mut view,
            ChangeAuthor::Api,
            Change::UpdateService { id: service.id, expect, spec: spec.into() },
        );
        let spec = SecretOrConfigSpec {
            name: "key".into(),
            content: SensitiveBytes(b"hush".into()),
            ..SecretOrConfigSpec::default()
        };
        apply(
            &mut view,
            ChangeAuthor::Api,
            Change::CreateSecretOrConfig {
                id: SecretOrConfigId::MAX,
                kind: SecretOrConfigKind::Secret,
                spec: spec.into(),
            },
        );
        apply(
            &mut view,
            ChangeAuthor::Dispatch,
            Change::SetBackupKey(RedactedString("word".into())),
        );
        let volume = Volume {
            primary: Some(node_id("a")),
            services: vec![service.id],
            labels,
            job: Some(VolumeJob::new(1, node_id("b"), VolumeAction::Verify)),
            ..Volume::new(VolumeId::MAX, "data".into(), created.now)
        };
        (view, volume)
    }

    #[test]
    fn labels_that_a_worker_wrote_give_no_secret_and_run_nothing_on_other_nodes() {
        for is_from_service in [true, false] {
            let (view, volume) = scene(is_from_service);
            let order = order(&view, &volume, node_id("b"));
            let on_leader = backup_keys(&view, &volume, None).unwrap().target_secret;
            let granted =
                [order.target_secret.is_some(), order.verify.is_some(), on_leader.is_some()];
            assert_eq!(granted, [is_from_service; 3]);
        }
        let (view, mut volume) = scene(false);
        volume.primary = Some(node_id("b"));
        assert!(order(&view, &volume, node_id("b")).verify.is_some());
        assert_eq!(order(&view, &volume, node_id("a")).password, None);
        volume.generation = 2;
        assert_eq!(order(&view, &volume, node_id("b")).verify, None);
    }
}
