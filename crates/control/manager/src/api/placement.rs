//! Asks the scheduler whether new services would get their tasks, on a copy of the state.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::IdGenerator;
use docker_api::object::{PlacementCheck, PlacementRequest};
use state::Snapshot;
use types::volume_policy::FOLLOW;
use types::{Fault, Labels, NetworkId, ServiceSpec};

use super::{ClusterRequest, find};

impl ClusterRequest {
    /// Changes nothing. Each service competes for the resources that the earlier ones have left.
    pub async fn check_placement(
        mut self,
        request: PlacementRequest,
    ) -> Result<PlacementCheck, Fault> {
        for (id, labels) in request.node_labels {
            let step = self.next_dry_step();
            // To a client, status 404 would look like a cluster that doesn't have the route.
            let node = find::node(&step.view, &id)
                .map_err(|fault| Fault::invalid("NodeLabels", fault.message))?;
            let mut spec = types::NodeSpec::clone(&node.spec);
            spec.labels.extend(labels);
            step.update_node(node.id, node.meta.spec_version, spec).await?;
        }

        let mut unplaced = BTreeMap::new();
        let mut created = Vec::new();
        for wanted in request.services {
            let step = self.next_dry_step();
            let name = wanted.spec.name.clone();
            match step.create_service(for_scheduler(&step.view, wanted.spec)).await {
                Ok(id) => created.push((id, wanted.tasks)),
                Err(fault) => drop(unplaced.insert(name, fault.to_string())),
            }
            // A dry step never waits, so a long list would block the thread.
            tokio::task::yield_now().await;
        }

        let mut copy = self.next_dry_step().view.clone();
        let mut ids = IdGenerator::new(self.api.new_id().as_u128());
        let now = self.api.now();
        for (id, count) in created {
            let Some(service) = copy.service(id).map(Arc::clone) else { continue };
            if let Err(reason) = scheduler::try_placement(&mut copy, &service, count, now, &mut ids)
            {
                unplaced.insert(service.spec.name.clone(), reason.to_string());
            }
            tokio::task::yield_now().await;
        }
        Ok(PlacementCheck { unplaced })
    }
}

/// Leaves out the objects that don't exist yet, and the labels that could name them.
fn for_scheduler(view: &Snapshot, mut spec: ServiceSpec) -> ServiceSpec {
    let _warnings = spec.adapt_swarm_settings();
    spec.task.networks.retain(|it| {
        NetworkId::from_predefined_name(&it.target).is_some()
            || view.network_by_name(&it.target).is_some()
    });
    let container = &mut spec.task.container;
    container.configs.clear();
    // Only a secret with a driver limits the choice of nodes.
    container.secrets.retain_mut(|file| {
        let stored = view.secret_or_config_by_name(types::SecretOrConfigKind::Secret, &file.name);
        stored.inspect(|stored| file.id = stored.id).is_some()
    });

    // A task would wait for its volume's record, which needs a report from the node.
    spec.labels = Labels::from([(FOLLOW.to_owned(), "off".to_owned())]);
    for options in container.mounts.iter_mut().filter_map(|mount| mount.volume.as_mut()) {
        options.labels.clear();
    }
    spec
}
