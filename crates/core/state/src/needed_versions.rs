//! Says which secrets, configs and networks a service still needs. Every removal asks here.
//!
//! That is more than its spec names. For example, a rotation swaps a secret and removes the old one
//! at once, but the old tasks still serve, and a failure of the update would return to them.

use std::sync::Arc;

use types::replay::Gate;
use types::{NetworkId, SecretOrConfigId, Service, TaskSpec};

use crate::{ServiceClass, Snapshot};

impl Snapshot {
    /// The services that mount the secret or config, or may have to start a task with it.
    pub fn services_needing_file(
        &self,
        id: SecretOrConfigId,
    ) -> impl Iterator<Item = &Arc<Service>> {
        // A task refers to an old content by another ID.
        let is_meant = move |file| file == id || self.content(file).is_some_and(|it| it.id == id);
        let mounts = move |task: &TaskSpec| task.container.files().any(|it| is_meant(it.id));
        self.services().filter(move |service| self.needs_template(service, mounts))
    }

    /// The services that need the network, although their spec has left it. Tasks hold their
    /// networks themselves.
    pub fn services_returning_to(&self, id: NetworkId) -> impl Iterator<Item = &Arc<Service>> {
        let is_attached =
            move |task: &TaskSpec| task.networks.iter().any(|it| it.network() == Some(id));
        let updating = self.services_in(ServiceClass::Updating);
        updating.filter(move |service| self.may_return_to(service, is_attached))
    }

    fn needs_template(&self, service: &Service, uses: impl Fn(&TaskSpec) -> bool + Copy) -> bool {
        // A node that is down gets the newest version when it returns.
        let live = self.tasks_of_service(service.id).filter(|task| {
            task.revision != service.revision
                && task.is_active()
                && self.node_of(task).is_none_or(|node| !node.is_lost())
        });
        let mut templates = live.filter_map(|task| self.revision(task.service, task.revision));
        uses(&service.spec.task)
            || self.may_return_to(service, uses)
            || self.follows(Gate::NeededObjects) && templates.any(|it| uses(&it.spec))
    }

    /// `true` if the failure of an unfinished update would restore such a template.
    fn may_return_to(&self, service: &Service, uses: impl Fn(&TaskSpec) -> bool) -> bool {
        let is_kept = self.follows(Gate::NeededObjects) && service.has_unfinished_update();
        let baseline = service.baseline().filter(|_| is_kept);
        let baseline = baseline.and_then(|it| self.history(service).version(it.version).cloned());
        self.stable_version(service).iter().chain(&baseline).any(|it| uses(&it.spec.task))
    }
}
