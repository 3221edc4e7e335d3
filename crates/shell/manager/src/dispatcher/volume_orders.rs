//! The volume records that each node is sent, with the keys that it needs for backups.

use std::collections::{BTreeMap, BTreeSet};

use state::Snapshot;
use types::{DataKind, NodeId, Volume, VolumeId};
use volumes::Input;
use wire::v1;

/// The orders of each node that has reported in its session.
pub(super) fn orders(input: Input<'_>) -> BTreeMap<NodeId, v1::VolumeOrders> {
    let (mut orders, mut having) = (BTreeMap::new(), BTreeMap::<VolumeId, BTreeSet<NodeId>>::new());
    for (node, report) in input.facts.reports.iter().filter(|(_, report)| report.is_current) {
        orders.insert(*node, v1::VolumeOrders::default());
        report
            .volumes
            .replicas
            .iter()
            .for_each(|one| _ = having.entry(one.id).or_default().insert(*node));
    }
    for volume in input.view.volumes() {
        let mut nodes = having.remove(&volume.id).unwrap_or_default();
        nodes.extend(volume.home.into_iter().chain(volume.holder));
        nodes.extend(volume.job.as_ref().map(|job| job.node));
        for node in nodes.into_iter().filter(|node| volumes::concerns(input, volume, *node)) {
            orders
                .entry(node)
                .and_modify(|known| known.orders.push(order(input.view, volume, node)));
        }
    }
    orders
}

fn order(view: &Snapshot, volume: &Volume, node: NodeId) -> v1::VolumeOrder {
    let backup = volume.policy().backup.filter(|_| volume.home == Some(node));
    let password = backup.as_ref().and(view.cluster()).map(|cluster| cluster.backup_key.0.clone());
    let services = || volume.services.iter().filter_map(|id| view.service(*id));
    // Only a service can name the secret: a node writes the labels of its volumes itself.
    let secret = backup.and_then(|backup| backup.secret).and_then(|name| {
        let names_it = |mount: &types::Mount| {
            mount.volume_labels().get(types::volume_policy::BACKUP_SECRET) == Some(&name)
        };
        let service =
            services().find(|service| service.spec.task.container.mounts.iter().any(names_it));
        let stack =
            service.and_then(|service| service.spec.labels.get("com.docker.stack.namespace"));
        let is_manager = |node: NodeId| view.node(node).is_some_and(|node| node.manager.is_some());
        // The labels have come along with the volume.
        let is_from_manager = volume.arrival.as_ref().is_none_or(|one| is_manager(one.from));
        let is_trusted = service.is_some() || is_manager(node) && is_from_manager;
        let mut names =
            stack.map(|stack| format!("{stack}_{name}")).into_iter().chain([name.clone()]);
        names.find_map(|name| view.data_by_name(DataKind::Secret, &name)).filter(|_| is_trusted)
    });
    v1::VolumeOrder {
        volume: Some(volume.into()),
        holder_address: volume
            .holder
            .and_then(|holder| Some(view.node(holder)?.manager.clone()?.address)),
        password: password.filter(|password| !password.is_empty()),
        target_secret: secret
            .map(|secret| base::decode_text(&secret.spec.content.0).unwrap_or_default()),
        images: services()
            .filter(|_| volume.holder == Some(node))
            .map(|service| service.spec.task.container.image.clone())
            .collect(),
        group: volumes::group_of(view, volume).iter().map(|id| wire::bytes_of(id.0)).collect(),
    }
}
