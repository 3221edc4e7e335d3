//! Tells the user which bind sources a deploy creates.

use std::collections::BTreeSet;
use std::path::Path;

use docker_api::object;

use super::plan::{DeployPlan, ServiceChange};
use crate::client::Daemon;
use crate::output::board::ProgressBoard;

/// The sources that nodes may create and haven't so far, each after the name of its service.
pub(super) struct NewBindSources(BTreeSet<(String, String)>);

impl NewBindSources {
    pub(super) fn of(plan: &DeployPlan) -> Self {
        let mut all = BTreeSet::new();
        for ServiceChange { spec, old, .. } in &plan.services {
            for (_, path, mount) in spec.task.container.bind_sources() {
                let is_known =
                    old.as_ref().is_some_and(|it| it.created_bind_sources.contains(&path));
                if mount.creates_source() && !is_known && !compose::swarm::is_docker_path(&path) {
                    all.insert((spec.name.clone(), path));
                }
            }
        }
        Self(all)
    }

    /// A deploy that doesn't wait for the nodes can only look at this host.
    pub(super) fn warn_of_missing(&self, board: &ProgressBoard) {
        for (service, path) in self.0.iter().filter(|(_, path)| !Path::new(path).exists()) {
            board.warn(&format!(
                "service {service}: bind source {path} doesn't exist on this host; it will be \
                 created as an empty directory, unless it exists where the service first runs"
            ));
        }
    }

    pub(super) async fn warn_of_created(
        &self,
        daemon: &mut Daemon,
        board: &ProgressBoard,
        has_started: bool,
    ) {
        let verb = if has_started { "was" } else { "may have been" };
        for (service, path) in &self.0 {
            let live: Result<object::Service, _> =
                daemon.get(&format!("/services/{service}")).await;
            if live.is_ok_and(|live| live.created_bind_sources.contains(path)) {
                board.warn(&format!(
                    "service {service}: bind source {path} didn't exist, so it {verb} created as \
                     an empty directory"
                ));
            }
        }
    }
}
