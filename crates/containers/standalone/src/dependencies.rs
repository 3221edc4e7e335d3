//! Orders containers at boot and at shutdown.
//!
//! A container depends on those whose namespaces or volumes it uses, on its links, and on the
//! services in Compose's `depends_on` label. A cycle delays the start but never blocks it.

use std::collections::BTreeSet;
use std::sync::Arc;

use interfaces::runtime::{ContainerState, Health};
use lifecycle::standalone::ContainerGoal;
use types::Fault;

use crate::request::endpoints::parse_link;
use crate::settings::container_in;
use crate::{ContainerSettings, StandaloneContainer, Supervisor, find};

/// State of another container that a start waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DependencyCondition {
    Started,
    Healthy,
    Completed,
}

impl Supervisor {
    /// Returns `true` if a dependency of this container is starting but not yet ready.
    pub(crate) fn is_blocked(&self, container: &StandaloneContainer) -> bool {
        self.dependencies(container).iter().any(|(other, condition)| {
            let state = self.runtime().inspect(&other.id).map(|facts| facts.state);
            let is_ready = match (state, condition) {
                (Some(ContainerState::Running { .. }), DependencyCondition::Started) => true,
                (Some(ContainerState::Running { health, .. }), DependencyCondition::Healthy) => {
                    health.is_none_or(|counts| counts.health() == Health::Healthy)
                }
                _ => false,
            };
            !is_ready && other.settings().record.goal == ContainerGoal::Running
        })
    }

    /// Stops all containers, each before its dependencies. The next daemon restarts them according
    /// to their policies.
    ///
    /// # Errors
    /// A container did not end; the others are stopped all the same.
    pub async fn halt_all(&self) -> Result<(), Fault> {
        let mut left = self.all();
        let mut result = Ok(());
        while !left.is_empty() {
            let needed = left.iter().flat_map(|item| self.dependencies(item));
            let needed: BTreeSet<String> = needed.map(|(other, _)| other.id.clone()).collect();
            let mut wave: Vec<_> = left.extract_if(.., |item| !needed.contains(&item.id)).collect();
            if wave.is_empty() {
                wave = std::mem::take(&mut left);
            }
            let results = futures::future::join_all(wave.iter().map(|item| self.halt(item))).await;
            result = results.into_iter().fold(result, Result::and);
        }
        result
    }

    fn dependencies(
        &self,
        container: &StandaloneContainer,
    ) -> Vec<(Arc<StandaloneContainer>, DependencyCondition)> {
        let settings = container.settings();
        let named =
            referenced_containers(&settings).filter_map(|name| find(self.runtime(), name).ok());
        let named = named.filter_map(|facts| self.get(&facts.id));
        let mut all: Vec<_> = named.map(|other| (other, DependencyCondition::Started)).collect();
        let labels = &settings.config.labels;
        for (service, condition) in
            labels.get(DEPENDS_ON).into_iter().flat_map(|on| parse_depends_on(on))
        {
            let is_meant = |other: &Arc<StandaloneContainer>| {
                let theirs = &other.settings().config.labels;
                theirs.get(PROJECT) == labels.get(PROJECT)
                    && theirs.get(SERVICE).is_some_and(|name| name == service)
            };
            all.extend(self.all().into_iter().filter(is_meant).map(|other| (other, condition)));
        }
        all.retain(|(other, _)| other.id != container.id);
        all
    }
}

/// Returns the names or IDs of the containers that the settings refer to.
fn referenced_containers(settings: &ContainerSettings) -> impl Iterator<Item = &str> {
    let host = &settings.host;
    let modes = [&host.network_mode, &host.pid_mode, &host.ipc_mode];
    let links = settings.endpoints.iter().flat_map(|(_, endpoint)| endpoint.links.iter());
    (modes.into_iter().filter_map(|mode| container_in(mode)))
        .chain(host.volumes_from.iter().filter_map(|from| from.split(':').next()))
        .chain(links.map(|link| parse_link(link).0))
        .chain(settings.links.iter().map(|link| link.container.as_str()))
}

/// Parses `db:service_healthy:false,cache:service_started:true`.
fn parse_depends_on(label: &str) -> impl Iterator<Item = (&str, DependencyCondition)> {
    label.split(',').filter_map(|entry| {
        let mut parts = entry.split(':');
        let service = parts.next().filter(|name| !name.is_empty())?;
        let condition = match parts.next() {
            Some("service_healthy") => DependencyCondition::Healthy,
            Some("service_completed_successfully") => DependencyCondition::Completed,
            _ => DependencyCondition::Started,
        };
        Some((service, condition))
    })
}

const DEPENDS_ON: &str = "com.docker.compose.depends_on";
const PROJECT: &str = "com.docker.compose.project";
const SERVICE: &str = "com.docker.compose.service";
