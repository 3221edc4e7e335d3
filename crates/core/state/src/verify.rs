//! Rebuilds every index from the tables and compares, for tests and the simulation. It takes time
//! and memory in proportion to the state.

use crate::{Snapshot, SnapshotBuilder};

/// Fails with the first index or reference that doesn't match the tables.
pub fn verify(view: &Snapshot) -> Result<(), String> {
    let mut restore = SnapshotBuilder::new(view.index, view.time);
    if let Some(cluster) = &view.cluster {
        restore.cluster((**cluster).clone());
    }
    view.nodes.values().for_each(|node| restore.node((**node).clone()));
    view.services.values().for_each(|service| restore.service((**service).clone()));
    view.revisions.values().for_each(|revision| restore.revision((**revision).clone()));
    view.tasks_by_service().for_each(|task| restore.task((**task).clone()));
    for ((service, slot), tally) in &view.tallies {
        restore.restart_history(*service, *slot, (**tally).clone());
    }
    view.net.networks.values().for_each(|network| restore.network((**network).clone()));
    view.external_endpoints().for_each(|endpoint| restore.external_endpoint((**endpoint).clone()));
    view.net.quarantine.iter().for_each(|(what, until)| restore.quarantined(*what, *until));
    view.data.values().for_each(|object| restore.secret_or_config((**object).clone()));
    view.removed.iter().for_each(|(id, until)| restore.removed(*id, *until));
    let fresh = restore.finish().map_err(|error| error.to_string())?;
    let same = [
        ("names", fresh.names == view.names),
        ("services", fresh.services == view.services),
        ("nodes", fresh.node_indexes == view.node_indexes),
        ("tasks", fresh.tasks == view.tasks),
        ("data_index", fresh.data_index == view.data_index),
        ("by_node", fresh.by_node == view.by_node),
        ("fresh", fresh.fresh == view.fresh),
        ("pending", fresh.pending == view.pending),
        ("usage", fresh.usage == view.usage),
        ("placed", fresh.placed == view.placed),
        ("active_on", fresh.active_on == view.active_on),
        ("census", fresh.census == view.census),
        ("revision_users", fresh.revision_users == view.revision_users),
        ("network_keys", fresh.network_keys == view.network_keys),
        ("networks", fresh.net == view.net),
        ("data_names", fresh.data_names == view.data_names),
        ("imports", fresh.imports == view.imports),
    ];
    match same.iter().find(|(_, same)| !same) {
        Some((index, _)) => Err(format!("index {index} differs from a fresh derivation")),
        None => Ok(()),
    }
}
