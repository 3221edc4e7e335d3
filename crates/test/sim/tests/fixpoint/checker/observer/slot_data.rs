//! A slot starts on its own data, or it doesn't start (guarantee 10).
//!
//! In a world with a local directory, every process writes to it as soon as it starts. The data is
//! on the first node where the only replica has done so while the managers could hear of it.

use std::collections::BTreeSet;

use base::Timestamp;
use types::{NodeId, SlotKey, TaskState};

use super::Observer;
use crate::checker::cluster::Cluster;
use crate::checker::host::{Assignment, Host};
use crate::checker::setup::{Data, Mode};

#[derive(Clone, Copy)]
pub(super) struct Home {
    pub node: NodeId,
    since: Timestamp,
    /// The last only replica keeps the data when the service grows, whatever its number.
    slot: SlotKey,
}

impl Observer {
    pub(super) fn see_data(&mut self, cluster: &Cluster) {
        let setup = &cluster.setup;
        if setup.data != Data::LocalDirectory || setup.mode != Mode::Replicated {
            return;
        }

        if let Some(home) = &mut self.home {
            let wanted = cluster.tasks().filter(|task| task.desired <= TaskState::Running);
            let slots = BTreeSet::from_iter(wanted.filter_map(|task| task.slot_key()));
            match slots.first().filter(|_| slots.len() == 1 && cluster.replicas() == Some(1)) {
                Some(only) => home.slot = *only,
                None if !slots.contains(&home.slot) => home.slot = SlotKey::Replica(1),
                None => {}
            }
        }

        let mut processes = cluster.processes();
        let only = processes.next().filter(|_| processes.next().is_none());
        let Some((host, task)) = only.filter(|_| cluster.replicas() == Some(1)) else { return };
        let is_alone = cluster.tasks().all(|it| it.id == task.assignment.id || !it.is_active());
        let is_listed = cluster.view().task(task.assignment.id).is_some_and(|it| it.is_active());
        if host.is_well() && is_alone && is_listed && task.is_working(cluster.now()) {
            let slot = task.assignment.slot;
            self.home.get_or_insert(Home { node: host.id, since: cluster.now(), slot });
        }
    }

    pub(super) fn check_data(&mut self, cluster: &Cluster, host: &Host, task: Assignment) {
        let Some(home) = self.home.filter(|home| home.node != host.id) else { return };
        let is_listed = cluster.view().task(task.id).is_some_and(|it| it.is_active());
        let has_data = task.slot == home.slot || cluster.replicas() == Some(1);
        if has_data && is_listed && task.received > home.since {
            let detail = format!(
                "{} starts on {}, and its data is on {}",
                cluster.slot_name(task.slot),
                host.name,
                cluster.view().node_name(home.node)
            );
            self.report(cluster, 10, "a task starts without its slot's host directory", detail);
        }
    }

    /// `true` if the user has drained the only node on which the first replica can run.
    pub(super) fn is_home_drained(&self, cluster: &Cluster) -> bool {
        let is_home = |host: &Host| self.home.map_or(host.has_files, |home| home.node == host.id);
        cluster.hosts.iter().any(|host| is_home(host) && cluster.is_drained(host))
    }
}
