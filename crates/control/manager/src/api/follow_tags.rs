//! Polls registries for the services with `shoal.follow-tag`, and rolls out tags that have moved.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use interfaces::runtime::RegistryAuth;
use registry::RegistryClient;
use state::{Change, ChangeAuthor, ServiceClass, Snapshot, StateEvent, StoredObject};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use types::{FOLLOW_TAG_CALLER, ImageName, RecordKind, Service, ServiceId, labels};
use web::follow_tag::{decide, followed_name};

use super::ClusterApi;

const LOOKUPS_AT_ONCE: usize = 8;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The least time between two scans of the services.
const SCAN_PAUSE: Duration = Duration::from_secs(1);

/// An image's name, and the credentials to look it up with.
type Lookup = (String, String);

impl ClusterApi {
    /// Runs until the store stops, and works only while this manager leads.
    pub async fn follow_tags(&self, registries: &RegistryClient) {
        let restarts = || self.restarts("follow-tags", StoredObject::Cluster);
        self.while_leading(|| restarts().run(|| self.poll_tags(registries))).await;
    }

    async fn poll_tags(&self, registries: &RegistryClient) {
        let mut changes = self.watch();
        let mut checked: BTreeMap<ServiceId, Instant> = BTreeMap::new();
        loop {
            let view = self.snapshot();
            checked.retain(|id, _| view.service(*id).is_some());
            self.forget_unfollowed(&view).await;
            let mut due: BTreeMap<Lookup, Vec<ServiceId>> = BTreeMap::new();
            let mut next: Option<Instant> = None;
            for (service, period, lookup) in followers(&view) {
                if checked.get(&service.id).is_none_or(|at| at.elapsed() >= period) {
                    checked.insert(service.id, Instant::now());
                    due.entry(lookup).or_default().push(service.id);
                }
                next = next.into_iter().chain([checked[&service.id] + period]).min();
            }
            drop(view);
            let check = |(lookup, services)| self.check_tag(registries, lookup, services);
            futures::stream::iter(due).for_each_concurrent(LOOKUPS_AT_ONCE, check).await;
            tokio::select! {
                biased;
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
                () = changes.wait_for(is_relevant) => sleep(SCAN_PAUSE).await,
            }
        }
    }

    async fn forget_unfollowed(&self, view: &Snapshot) {
        let is_followed =
            |id| view.service(id).is_some_and(|it| it.spec.labels.contains_key(labels::FOLLOW_TAG));
        let stale = view.followed_tags().filter(|record| !is_followed(record.service));
        let key = |id: ServiceId| (RecordKind::FollowedTag, id.to_string());
        let removals: Vec<_> = stale.map(|it| Change::RemoveRecord(key(it.service))).collect();
        if !removals.is_empty() {
            // The next scan finds them again if this fails.
            let _ = self.store_changes(ChangeAuthor::Cluster, "", removals).await;
        }
    }

    async fn check_tag(
        &self,
        registries: &RegistryClient,
        lookup: Lookup,
        services: Vec<ServiceId>,
    ) {
        let (name, login) = &lookup;
        let found = match is_shared_image(&self.snapshot(), name) {
            // A registry's image of the same name may be a stranger's.
            true => {
                Err(format!("{name} was built or loaded in this cluster; push it to a registry"))
            }
            false => {
                let asked =
                    registries.tag_digest(name, RegistryAuth::from_header(login.as_bytes()));
                match timeout(LOOKUP_TIMEOUT, asked).await {
                    Ok(found) => found.map_err(|error| base::chain(&error).to_string()),
                    Err(_) => Err("the registry did not respond in time".to_owned()),
                }
            }
        };
        for id in services {
            let view = self.snapshot();
            // The service may have been changed during the lookup.
            let is_same =
                |it: &&Arc<Service>| follower(it).is_some_and(|(_, _, now)| now == lookup);
            let Some(service) = view.service(id).filter(is_same) else { continue };
            let decide = || decide(&view, service, found.as_deref().map_err(String::as_str));
            let changes = view.isolate("tag-update", id, decide).unwrap_or_default();
            let service = service.spec.name.as_str();
            let is_update = matches!(changes.first(), Some(Change::UpdateService { .. }));
            if changes.is_empty() {
                continue;
            }
            match self.store_changes(ChangeAuthor::Api, FOLLOW_TAG_CALLER, changes).await {
                Ok(_) if is_update => {
                    tracing::info!(service, image = name, "the tag has moved; updating the service")
                }
                Ok(_) => {}
                Err(fault) => tracing::warn!(service, %fault, "cannot follow the image's tag"),
            }
        }
    }
}

fn is_relevant(event: &StateEvent) -> bool {
    matches!(event, StateEvent::Service(_) | StateEvent::Cluster)
}

fn followers(view: &Snapshot) -> Vec<(&Service, Duration, Lookup)> {
    // A new image would start a rehearsal's jobs.
    let services = view.services_in(ServiceClass::FollowsTag).filter(|_| !view.is_rehearsal());
    services
        .filter_map(|service| view.isolate("tag-check", service.id, || follower(service))?)
        .collect()
}

fn follower(service: &Service) -> Option<(&Service, Duration, Lookup)> {
    let period = service.spec.follow_tag_period().ok()??.as_duration();
    let login = service.spec.task.container.registry_auth.0.clone();
    Some((service, period, (followed_name(&service.spec)?.to_owned(), login)))
}

fn is_shared_image(view: &Snapshot, name: &str) -> bool {
    let is_known = |name: ImageName| view.images().any(|image| image.matches_reference(&name));
    !ImageName::has_explicit_registry(name) && ImageName::parse(name).is_ok_and(is_known)
}
