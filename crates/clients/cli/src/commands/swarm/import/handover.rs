//! Stops a group in one cluster, copies its volumes, and starts it in the other cluster.
//!
//! Invariant: a service with data starts only while it is parked in the other cluster, and has no
//! live task there.

use std::collections::BTreeSet;
use std::time::Duration;

use docker_api::object::ClusterVolume;
use futures::future::try_join_all;
use serde_json::Value as Json;
use swarm_import::json::{hostname_of, id_of, is_live, is_ready, is_running, items, text};
use swarm_import::{
    DockerContainer, ImportedService, ImportedVolume, NodePair, NodeRequest, Side, SyncRequest,
    find_closed_node, specs,
};
use tokio::time::Instant;

use super::clusters::typed;
use super::migration::{Migration, report};
use crate::error::CliError;
use crate::output::printable;

impl Migration<'_> {
    pub(super) async fn leave(&self, side: Side) -> Result<(), CliError> {
        let record = &self.journal.record;
        let has_copies = record.volumes.iter().any(|volume| volume.is_copied);
        if has_copies {
            report("Copying the volumes");
            self.catch_up(side.other()).await?;
        }

        self.check_can_leave(side).await?;
        if side == Side::Swarm && record.may_overlap() {
            return Ok(());
        }

        report(&format!("Stopping the services in {}", side.name()));
        // Someone may have started the target's services, which would be using its volumes.
        let sides = if record.has_data() { vec![side.other(), side] } else { vec![side] };
        for cluster in sides {
            self.park_all(cluster).await?;
            for service in record.services.iter().filter(|service| service.has_data) {
                self.wait_until_stopped(cluster, service).await?;
            }
            if cluster == Side::Swarm && record.has_data() {
                self.wait_for_dockers_containers().await?;
            }
        }
        self.check_nodes_are_up(side).await?;

        if has_copies {
            report("Copying the last changes");
            self.sync_all(side.other(), true).await?;
        }
        Ok(())
    }

    pub(super) async fn start(&self, side: Side) -> Result<(), CliError> {
        let record = &self.journal.record;
        report(&format!("Starting the services in {}", side.name()));
        if side == Side::Swarm || !record.may_overlap() {
            self.park_all(side.other()).await?;
        }

        for service in record.moving_services() {
            if service.has_data || service.uses_host {
                self.wait_until_stopped(side.other(), service).await?;
            }
            self.start_service(side, service).await?;
        }
        report("Waiting until the services are healthy");
        self.wait_until_healthy(side).await?;

        // Swarm keeps a task whose node still meets the constraints, so this restarts nothing.
        if side == Side::Swarm {
            for service in record.moving_services() {
                let restore = |spec: &Json| {
                    specs::is_marked(spec).then(|| specs::restore_in_swarm(service, spec))
                };
                self.rewrite(side, &service.name, &restore).await?;
                // After a second write, `docker service rollback` can't bring the pin back.
                self.rewrite(side, &service.name, &|spec| Some(spec.clone())).await?;
            }
        }
        Ok(())
    }

    /// Stops Swarm's remaining services, and waits until Shoal has their ports.
    pub(super) async fn settle(&self) -> Result<(), CliError> {
        let record = &self.journal.record;
        // If Shoal's services have been removed, Swarm's may be the only ones that run.
        for service in record.moving_services() {
            self.clusters.require(Side::Shoal, "service", &service.name).await?;
        }

        self.park_all(Side::Swarm).await?;
        for service in record.moving_services() {
            // After a second write, `docker service rollback` returns to a parked spec too.
            self.rewrite(Side::Swarm, &service.name, &|spec| Some(spec.clone())).await?;
            self.wait_until_stopped(Side::Swarm, service).await?;

            let current = self.clusters.require(Side::Shoal, "service", &service.name).await?;
            if specs::has_saved_ports(&current["Spec"]) {
                self.start_service(Side::Shoal, service).await?;
                self.wait_until_healthy(Side::Shoal).await?;
            }
            self.wait_for_ports(&service.name).await?;
        }

        report(&format!(
            "{} is running in Shoal. Check it, then use --finish or --back.",
            record.name()
        ));
        Ok(())
    }

    async fn park_all(&self, side: Side) -> Result<(), CliError> {
        let mark = self.journal.mark();
        let park = |spec: &Json| Some(specs::park(side, spec, &mark)).filter(|new| new != spec);
        // Clients stop first, so that they don't keep a database from shutting down.
        for service in self.journal.record.moving_services().into_iter().rev() {
            self.rewrite(side, &service.name, &park).await?;
        }
        Ok(())
    }

    /// Checks that the record still describes the services, before any of them is stopped.
    pub(super) async fn check_can_leave(&self, side: Side) -> Result<(), CliError> {
        let record = &self.journal.record;
        self.check_nodes_are_up(side).await?;
        self.check_nodes_are_up(side.other()).await?;
        let nodes = self.clusters.list(side.other(), "/nodes").await?;
        if let Some(reason) = find_closed_node(record, side.other(), &nodes) {
            return Err(CliError::failed(printable(&reason)));
        }

        for service in record.moving_services() {
            let name = &service.name;
            self.clusters.require(side.other(), "service", name).await?;
            if side == Side::Swarm {
                let current = self.clusters.require(side, "service", name).await?;
                if !specs::is_marked(&current["Spec"]) && current["Spec"] != service.spec {
                    return Err(CliError::failed(format!(
                        "{name} has changed since the plan was made"
                    ))
                    .hint("run the command again"));
                }
            }
            check_placement(side, service, &self.clusters.tasks(side, name).await?)?;
        }

        // After a failover, the old node may still have an outdated directory.
        if side == Side::Shoal {
            let volumes: Vec<ClusterVolume> =
                typed(self.clusters.get(side, "/shoal/volumes").await?)?;
            for ClusterVolume { name, node, followed, .. } in volumes {
                let copies = || record.volumes.iter().filter(|it| it.is_copied && it.name == name);
                let has_moved = !node.is_empty() && copies().all(|it| it.node.hostname != node);
                if let Some(copy) = copies().next().filter(|_| has_moved && followed) {
                    return Err(CliError::failed(format!("volume {name} is on another node now"))
                        .hint(format!("run `shoal volume move {name} {}`", copy.node.hostname)));
                }
            }
        }
        Ok(())
    }

    /// A node that is down may still be running a container that its cluster has given up on.
    async fn check_nodes_are_up(&self, side: Side) -> Result<(), CliError> {
        let nodes = self.clusters.list(side, "/nodes").await?;
        match nodes.iter().find(|node| !is_ready(node)).map(hostname_of) {
            Some(name) if self.journal.record.has_data() => {
                Err(CliError::failed(format!("node {name} is down in {}", side.name()))
                    .hint("start the node, or remove it from that cluster"))
            }
            _ => Ok(()),
        }
    }

    /// Repeats the copy until a pass is short, or no longer gets shorter.
    async fn catch_up(&self, to: Side) -> Result<(), CliError> {
        let mut previous = Duration::MAX;
        for _ in 0..PASSES_MAX {
            let began = Instant::now();
            self.sync_all(to, false).await?;
            let elapsed = began.elapsed();
            if elapsed < SHORT_PASS || elapsed >= previous {
                break;
            }
            previous = elapsed;
        }
        Ok(())
    }

    async fn sync_all(&self, to: Side, is_final: bool) -> Result<(), CliError> {
        self.journal.check(self.clusters).await?;
        let copied = self.journal.record.volumes.iter().filter(|volume| volume.is_copied);
        let syncs = copied.map(|volume| {
            let request = SyncRequest { volume: self.volume_request(volume), to, is_final };
            self.send_volume_request(volume, NodeRequest::SyncVolume(request))
        });
        try_join_all(syncs).await.map(drop)
    }

    pub(super) async fn send_volume_request(
        &self,
        volume: &ImportedVolume,
        request: NodeRequest,
    ) -> Result<(), CliError> {
        let kept: Option<String> = self.clusters.ask(&volume.node, &request, None).await?;
        if let Some(kept) = kept {
            report(&format!("An older copy is kept on {} as {kept}", volume.node.hostname));
        }
        Ok(())
    }

    async fn start_service(&self, side: Side, service: &ImportedService) -> Result<(), CliError> {
        let name = &service.name;
        let current = self.clusters.require(side, "service", name).await?;
        // After a change of direction, this cluster's own old task may still be shutting down.
        if specs::is_parked(side, &current["Spec"]) && (service.has_data || service.uses_host) {
            self.wait_until_stopped(side, service).await?;
        }

        let mark = self.journal.mark();
        let nodes = self.clusters.list(side, "/nodes").await?;
        let nodes: Vec<&str> = nodes.iter().map(id_of).collect();
        let started = |spec: &Json, count: usize| match side {
            Side::Shoal if specs::is_marked(spec) => {
                specs::start_in_shoal(service, spec, count, &mark)
            }
            Side::Swarm if specs::is_marked(spec) => {
                specs::start_in_swarm(service, spec, &nodes, count, &mark)
            }
            // It was never stopped. The write only makes an earlier command's write fail.
            _ => spec.clone(),
        };

        let count = service.data_nodes.len();
        let deadline = self.deadline();
        let is_stepwise = service.has_one_replica_per_node() && specs::is_marked(&current["Spec"]);
        for slot in (1..count).filter(|_| is_stepwise) {
            if !self.is_assigned(side, name, slot).await? {
                self.rewrite(side, name, &|spec| Some(started(spec, slot))).await?;
            }
            while !self.is_assigned(side, name, slot).await? {
                self.pause(&deadline, &format!("no node accepts {name}.{slot}")).await?;
            }
        }
        self.rewrite(side, name, &|spec| Some(started(spec, count))).await
    }

    async fn is_assigned(&self, side: Side, name: &str, slot: usize) -> Result<bool, CliError> {
        let has_node =
            |it: &Json| it["Slot"] == slot && is_live(it) && !text(&it["NodeID"]).is_empty();
        Ok(self.clusters.tasks(side, name).await?.iter().any(has_node))
    }

    pub(super) async fn wait_until_stopped(
        &self,
        side: Side,
        service: &ImportedService,
    ) -> Result<(), CliError> {
        let deadline = self.deadline().extended_by(service.stop_grace_period());
        let problem = format!("{} has not stopped in {}", service.name, side.name());
        while self.may_be_running(side, &service.name).await? {
            self.pause(&deadline, &problem).await?;
        }
        Ok(())
    }

    async fn may_be_running(&self, side: Side, name: &str) -> Result<bool, CliError> {
        let mut tasks = self.clusters.tasks(side, name).await?;
        // The tasks of a removed service keep running for a while, but no longer have its name.
        if side == Side::Shoal
            && tasks.is_empty()
            && self.clusters.find(side, "service", name).await?.is_none()
        {
            tasks = self.clusters.list(side, "/tasks").await?;
            tasks.retain(|task| text(&task["ServiceName"]).is_empty());
        }
        Ok(tasks.iter().any(is_live))
    }

    /// Swarm can report the end of a task whose container still runs, so this asks the nodes.
    async fn wait_for_dockers_containers(&self) -> Result<(), CliError> {
        let record = &self.journal.record;
        let mut nodes: Vec<&NodePair> = record.nodes.iter().collect();
        nodes.retain(|node| record.services.iter().any(|it| it.data_nodes.contains(node)));
        for side in [Side::Swarm, Side::Shoal] {
            let members = self.clusters.list(side, "/nodes").await?;
            nodes.retain(|node| members.iter().any(|it| id_of(it) == node.id_in(side)));
        }

        try_join_all(nodes.into_iter().map(|node| self.wait_for_containers_on(node))).await?;
        Ok(())
    }

    async fn wait_for_containers_on(&self, node: &NodePair) -> Result<(), CliError> {
        let services = &self.journal.record.services;
        let has_data = |name: &str| services.iter().any(|it| it.has_data && it.name == name);
        let grace = services.iter().map(ImportedService::stop_grace_period).max();
        let deadline = self.deadline().extended_by(grace.unwrap_or_default());
        loop {
            let containers: Vec<DockerContainer> =
                self.clusters.ask(node, &NodeRequest::Containers, None).await?;
            let found = containers.iter().find(|it| has_data(&it.service));
            let Some(DockerContainer { name, .. }) = found else { return Ok(()) };

            let problem = format!("Docker's container {name} has not stopped on {}", node.hostname);
            self.pause(&deadline, &problem).await?;
        }
    }

    /// Returns the IDs of the group's tasks in Shoal that have ended.
    pub(super) async fn ended_tasks(&self) -> Result<BTreeSet<String>, CliError> {
        let services = self.journal.record.moving_services().into_iter();
        let lists =
            try_join_all(services.map(|it| self.clusters.tasks(Side::Shoal, &it.name))).await?;
        let ended = lists.iter().flatten().filter(|task| !is_live(task));
        Ok(ended.map(|task| id_of(task).to_owned()).collect())
    }

    /// Waits until the same tasks have been running for long enough to count as healthy.
    async fn wait_until_healthy(&self, side: Side) -> Result<(), CliError> {
        let periods = self.journal.record.services.iter().map(ImportedService::monitor_period);
        let stable_run = match side {
            Side::Shoal => periods.max().unwrap_or_default(),
            Side::Swarm => STABLE_RUN_IN_SWARM,
        };

        let deadline = self.deadline().extended_by(stable_run);
        let mut stable: Vec<String> = Vec::new();
        let mut since = Instant::now();
        loop {
            let mut running: Vec<String> = Vec::new();
            let mut problem: Option<String> = None;
            for service in self.journal.record.moving_services() {
                let tasks = self.clusters.tasks(side, &service.name).await?;
                let current = self.clusters.require(side, "service", &service.name).await?;
                if specs::is_marked(&current["Spec"]) {
                    check_placement(side, service, &tasks)?;
                }
                let missing = shortfall(side, service, &current, &tasks);
                // A move back has nowhere better to go, so it always gets its whole time.
                if missing.is_some() && side == Side::Shoal {
                    check_can_recover(service, &tasks, &self.earlier_tasks)?;
                }
                problem = problem.or(missing);
                let counted = tasks.iter().filter(|it| service.running > 0 && is_running(it));
                running.extend(counted.map(|task| id_of(task).to_owned()));
            }

            running.sort();
            if problem.is_some() || running != stable {
                stable = running;
                since = Instant::now();
            } else if since.elapsed() >= stable_run {
                return Ok(());
            }
            self.pause(&deadline, problem.as_deref().unwrap_or("tasks keep restarting")).await?;
            tokio::time::sleep(HEALTH_POLL_DELAY).await;
        }
    }

    /// A node publishes a port as soon as Docker has released it.
    async fn wait_for_ports(&self, name: &str) -> Result<(), CliError> {
        let deadline = self.deadline();
        loop {
            let service = self.clusters.require(Side::Shoal, "service", name).await?;
            let taken = items(&service["Reasons"]).iter().find(|it| it["Code"] == "port-taken");
            let Some(reason) = taken else { return Ok(()) };
            self.pause(&deadline, &format!("{name}: {}", text(&reason["Message"]))).await?;
        }
    }
}

/// Describes a service that has fewer running tasks than before the import, unless a user has
/// scaled it down since.
pub(super) fn shortfall(
    side: Side,
    service: &ImportedService,
    current: &Json,
    tasks: &[Json],
) -> Option<String> {
    let replicas = current["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64();
    let wanted = replicas.unwrap_or(u64::MAX).min(service.running as u64);
    let running = tasks.iter().filter(|task| is_running(task)).count() as u64;

    let mut errors = tasks.iter().map(|task| text(&task["Status"]["Err"]));
    let cause = errors.find(|it| !it.is_empty()).map(|it| format!(": {it}")).unwrap_or_default();
    let name = &service.name;
    (running < wanted).then(|| {
        format!("{name} has {running} of {wanted} tasks running in {}{cause}", side.name())
    })
}

fn check_can_recover(
    service: &ImportedService,
    tasks: &[Json],
    earlier: &BTreeSet<String>,
) -> Result<(), CliError> {
    let new: Vec<&Json> = tasks.iter().filter(|task| !earlier.contains(id_of(task))).collect();
    let Some(task) = service.find_final_failure(&new) else { return Ok(()) };
    let message = format!("{} cannot run in Shoal: {}", service.name, text(&task["Status"]["Err"]));
    Err(CliError::failed(printable(&message)))
}

fn check_placement(side: Side, service: &ImportedService, tasks: &[Json]) -> Result<(), CliError> {
    if !tasks.iter().any(|task| service.is_misplaced(side, task)) {
        return Ok(());
    }

    let nodes: Vec<&str> = service.data_nodes.iter().map(|node| node.hostname.as_str()).collect();
    let message =
        format!("a task of {} has moved to another node in {}", service.name, side.name());
    Err(CliError::failed(message)
        .hint(format!("the import expects its data on {}", nodes.join(", "))))
}

const PASSES_MAX: usize = 10;
const SHORT_PASS: Duration = Duration::from_secs(1);
/// Swarm has run these services before, so a short check is enough.
const STABLE_RUN_IN_SWARM: Duration = Duration::from_secs(2);
/// Polling slowly leaves the CPU to the services that are starting, and adds no downtime.
const HEALTH_POLL_DELAY: Duration = Duration::from_millis(200);
