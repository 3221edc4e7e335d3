//! Finds the services that were changed, added or removed since the last deploy from Git.

use std::collections::BTreeMap;

use base::Timestamp;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use state::Snapshot;
use types::git_follow::{GitFollow, SyncedService};
use types::{Service, ServiceSpec, labels};

/// Records the project's services at the end of a deploy.
pub(super) fn baseline(
    view: &Snapshot,
    project: &[(ServiceSpec, bool)],
    started: Timestamp,
) -> BTreeMap<String, SyncedService> {
    let mut services = BTreeMap::new();
    for service in project.iter().filter_map(|(spec, _)| view.service_by_name(&spec.name)) {
        // A user may have stepped in while the deploy was waiting.
        let is_by_hand = view.history(service).current().is_some_and(|version| {
            version.created > started
                && !version.caller.starts_with(GitFollow::CALLER_PREFIX)
                && !version.is_automatic()
        });

        let mut synced = SyncedService::default();
        if !is_by_hand {
            synced.spec_version = service.meta.spec_version;
            synced.fingerprint = fingerprint(view, service);
        }
        services.insert(service.spec.name.clone(), synced);
    }
    services
}

pub(crate) fn find(view: &Snapshot, follow: &GitFollow) -> BTreeMap<String, String> {
    let mut drift = BTreeMap::new();
    if follow.deploy.is_running || follow.services.is_empty() {
        return drift;
    }

    drift.extend(follow.services.keys().map(|name| (name.clone(), "removed".to_owned())));
    for service in view.services_of_stack(&follow.name).filter(|it| !it.spec.is_one_off()) {
        let name = service.spec.name.clone();
        match follow.services.get(&name) {
            Some(_) if has_old_files(view, service) => drift.insert(name, "changed".to_owned()),
            // The version is compared first, because another release may encode specs differently.
            Some(synced) if synced.spec_version == service.meta.spec_version => drift.remove(&name),
            Some(synced) if synced.fingerprint == fingerprint(view, service) => drift.remove(&name),
            Some(_) => drift.insert(name, "changed".to_owned()),
            None => drift.insert(name, "added".to_owned()),
        };
    }
    drift
}

/// A rollback returns a service to the earlier content of a secret, without changing either spec.
fn has_old_files(view: &Snapshot, service: &Service) -> bool {
    let used = view.history(service).files();
    service.spec.task.container.files().filter(|file| !file.in_place).any(|file| {
        used.get(&file.id).zip(view.data(file.id)).is_some_and(|(used, it)| *used != it.revision())
    })
}

fn fingerprint(view: &Snapshot, service: &Service) -> String {
    let files = service.spec.task.container.files().filter_map(|file| view.data(file.id));
    let revisions: u64 = files.map(|file| file.revision()).sum();
    let text = serde_json::json!([comparable(&service.spec), revisions]).to_string();
    STANDARD.encode(digest(&SHA256, text.as_bytes()))
}

/// Leaves out restarts and the digest of a followed tag. An autoscaled count isn't in the spec.
fn comparable(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    spec.task.force_update = 0;
    // Stored fingerprints are of Docker's JSON, which has no `auto`.
    spec.update = spec.update.map(types::UpdateConfig::without_auto);
    if spec.labels.contains_key(labels::FOLLOW_TAG)
        && let Some(at) = spec.task.container.image.find('@')
    {
        spec.task.container.image.truncate(at);
    }
    spec.normalized()
}

#[cfg(test)]
mod tests {
    use state::{Change, ChangeAuthor};
    use testkit::service_id;

    use super::*;

    fn spec(name: &str, image: &str) -> ServiceSpec {
        let value = serde_json::json!({
            "Name": name,
            "Labels": { labels::STACK: "shop" },
            "TaskTemplate": { "ContainerSpec": { "Image": image } },
        });
        serde_json::from_value(value).unwrap()
    }

    fn create(view: &mut Snapshot, name: &str, image: &str) {
        let change = Change::CreateService {
            id: service_id(&format!("{name}{image}")),
            spec: spec(name, image).into(),
        };
        testkit::apply(view, ChangeAuthor::Api, change);
    }

    #[test]
    fn added_changed_and_removed_services_are_drift() {
        let mut view = testkit::fixture("node a ready").view;
        let project = ["same", "changed", "removed"].map(|name| {
            create(&mut view, name, "1");
            (spec(name, "1"), true)
        });
        let services = baseline(&view, &project, view.time());
        let mut follow = GitFollow { name: "shop".into(), services, ..Default::default() };
        assert!(find(&view, &follow).is_empty());

        for id in ["changed1", "removed1"].map(service_id) {
            testkit::apply(&mut view, ChangeAuthor::Api, Change::RemoveService(id));
        }
        create(&mut view, "changed", "2");
        create(&mut view, "added", "1");
        let expected = ["added", "changed", "removed"].map(|it| (it.to_owned(), it.to_owned()));
        assert_eq!(find(&view, &follow), BTreeMap::from(expected));

        follow.deploy.is_running = true;
        assert!(find(&view, &follow).is_empty());
    }

    #[test]
    fn a_new_digest_is_drift_unless_the_tag_is_followed() {
        let mut specs = ["a", "b"].map(|digit| {
            let mut spec = ServiceSpec::default();
            spec.task.container.image = format!("app:1@sha256:{}", digit.repeat(64));
            spec
        });
        assert_ne!(comparable(&specs[0]), comparable(&specs[1]));

        for spec in &mut specs {
            spec.labels.insert(labels::FOLLOW_TAG.into(), "1m".into());
        }
        specs[1].task.force_update = 1;
        assert_eq!(comparable(&specs[0]), comparable(&specs[1]));
    }
}
