//! Says which secrets, configs and networks a service still needs. Every removal asks here.
//!
//! That is more than its spec names. For example, a rotation swaps a secret and removes the old one
//! at once, but the old tasks still serve, and a failure of the update would return to them.

use std::collections::BTreeSet;
use std::sync::Arc;

use types::replay::Gate;
use types::stack::DeployState;
use types::{NetworkId, SecretOrConfigId, Service, ServiceVersion};

use crate::{ServiceClass, Snapshot};

impl Snapshot {
    /// The secrets and configs that the service mounts, or may have to start a task with.
    #[must_use]
    pub fn needed_files(&self, service: &Service) -> BTreeSet<SecretOrConfigId> {
        // A node that is down gets the newest version when it returns.
        let tasks = self.tasks_of_service(service.id);
        let live = tasks.take_while(|_| self.follows(Gate::NeededObjects)).filter(|task| {
            task.revision != service.revision
                && task.is_active()
                && self.node_of(task).is_none_or(|node| !node.is_lost())
        });
        let live = live.filter_map(|task| Some(&*self.revision(task.service, task.revision)?.spec));

        let ways_back = self.ways_back(service);
        let earlier = ways_back.iter().map(|version| &version.spec.task);
        let templates = [&service.spec.task].into_iter().chain(earlier).chain(live);
        // A task refers to an old content by another ID.
        let own_id = |id| self.content(id).map_or(id, |object| object.id);
        templates.flat_map(|it| it.container.files()).map(|file| own_id(file.id)).collect()
    }

    /// The services that are on the network, or may return to it. Tasks hold their networks
    /// themselves.
    pub fn services_needing_network(&self, id: NetworkId) -> impl Iterator<Item = &Arc<Service>> {
        let returning = self.services_in(ServiceClass::Updating).filter(move |service| {
            !service.spec.task.is_on_network(id)
                && self.ways_back(service).iter().any(|version| version.spec.task.is_on_network(id))
        });
        self.services_on_network(id).chain(returning)
    }

    /// The versions that the failure of a running deploy would restore, each with its stack. That
    /// includes the services whose own update has completed.
    pub fn ways_back_of_deploys(&self) -> impl Iterator<Item = (&str, Arc<ServiceVersion>)> {
        let running = self.deploy_runs().filter(|run| {
            run.outcome.state == DeployState::Running
                && self.is_deploy_watched(run)
                && self.members_of_stack(&run.stack).next().is_some()
        });
        running.flat_map(|run| {
            let latest = self.stack(&run.stack).and_then(|record| record.deploys().next());
            let services = latest.into_iter().flat_map(|it| &it.entry).flat_map(|it| &it.services);
            let versions = services.filter_map(|(id, it)| self.version_of(*id, it.before?.version));
            versions.map(|version| (run.stack.as_str(), version))
        })
    }

    /// The stack whose running deploy may have to return to the network.
    #[must_use]
    pub fn deploy_needing_network(&self, id: NetworkId) -> Option<&str> {
        let mut ways_back = self.ways_back_of_deploys();
        ways_back.find(|(_, version)| version.spec.task.is_on_network(id)).map(|(stack, _)| stack)
    }

    /// `true` if a service is on the network, or an update or a deploy may return to it.
    #[must_use]
    pub fn is_network_needed(&self, id: NetworkId) -> bool {
        self.services_needing_network(id).next().is_some()
            || self.deploy_needing_network(id).is_some()
    }

    /// The versions that the failure of an unfinished update would restore.
    #[must_use]
    pub fn ways_back(&self, service: &Service) -> Vec<Arc<ServiceVersion>> {
        let is_kept = self.follows(Gate::NeededObjects) && service.has_unfinished_update();
        let baseline = service.baseline().filter(|_| is_kept);
        let baseline = baseline.and_then(|it| self.history(service).version(it.version).cloned());
        self.stable_version(service).into_iter().chain(baseline).collect()
    }
}
