//! Tests for the version history of services, and for the old contents that it keeps.

use std::sync::Arc;

use state::{ApplyError, Change, ChangeAuthor, ChangeSet, Proposal, Snapshot};
use testkit::{fixture, service_id};
use types::{
    FileReference, SecretOrConfigId, SecretOrConfigKind, SecretOrConfigSpec, SensitiveBytes,
    Service, ServiceMode, ServiceSpec, UpdateState, UpdateStatus, VersionCause,
};

const KEY: SecretOrConfigId = SecretOrConfigId::MAX;

/// The services `web` and `api`, which both use a secret whose content is `good`.
struct Cluster {
    view: Snapshot,
    deploy: &'static str,
}

impl Cluster {
    fn new() -> Self {
        let view = fixture("now 12:00:00\nnode a ready\nservice model").view;
        let mut cluster = Self { view, deploy: "" };
        let kind = SecretOrConfigKind::Secret;
        cluster.apply(Change::CreateSecretOrConfig { id: KEY, kind, spec: key("good") }).unwrap();
        for name in ["web", "api"] {
            let mut spec = ServiceSpec::clone(&cluster.service("model").spec);
            spec.name = name.into();
            spec.task.container.secrets = vec![FileReference {
                id: KEY,
                name: "key".into(),
                target: "key".into(),
                uid: "0".into(),
                gid: "0".into(),
                mode: 0o444,
                in_place: false,
            }];
            cluster
                .apply(Change::CreateService { id: service_id(name), spec: spec.into() })
                .unwrap();
        }
        cluster
    }

    fn apply(&mut self, change: Change) -> Result<(), ApplyError> {
        let sets = vec![ChangeSet::one(ChangeAuthor::Api, change)];
        let proposal = Proposal {
            caller: "ann".into(),
            deploy: self.deploy.into(),
            ..Proposal::new(self.view.time(), sets)
        };
        let result = self.view.apply_proposal(self.view.index() + 1, &proposal, &mut Vec::new());
        result.into_iter().collect()
    }

    fn service(&self, name: &str) -> Arc<Service> {
        Arc::clone(self.view.service(service_id(name)).unwrap())
    }

    fn update(&mut self, change: impl FnOnce(&mut ServiceSpec)) {
        let web = self.service("web");
        let mut spec = ServiceSpec::clone(&web.spec);
        change(&mut spec);
        let expect = web.meta.spec_version;
        self.apply(Change::UpdateService { id: web.id, expect, spec: spec.into() }).unwrap();
    }

    fn set_image(&mut self, image: &str) {
        self.update(|spec| spec.task.container.image = image.into());
    }

    fn set_key(&mut self, content: &str) {
        let expect = self.view.data(KEY).unwrap().meta.spec_version;
        self.apply(Change::UpdateSecretOrConfig { id: KEY, expect, spec: key(content) }).unwrap();
    }

    fn roll_back(&mut self, is_automatic: bool) {
        let web = self.service("web");
        let expect = web.meta.spec_version;
        let status = self.rolling_back();
        self.apply(Change::RollBack { id: web.id, expect, status, forget: is_automatic }).unwrap();
    }

    fn restore(&mut self, number: u64) -> Result<(), ApplyError> {
        let web = self.service("web");
        let expect = web.meta.spec_version;
        let status = self.rolling_back();
        self.apply(Change::RestoreVersion { id: web.id, expect, number, status })
    }

    fn rolling_back(&self) -> UpdateStatus {
        UpdateStatus {
            state: UpdateState::RollbackStarted,
            started: self.view.time(),
            completed: base::Timestamp::ZERO,
            message: String::new(),
            stated_detail: None,
        }
    }

    /// The image and the secret that a new task of the service gets.
    fn runs(&self, name: &str) -> String {
        let service = self.service(name);
        let container = &self.view.revision(service.id, service.revision).unwrap().spec.container;
        let content = &self.view.content(container.secrets[0].id).unwrap().spec.content.0;
        format!("{} {}", container.image, String::from_utf8_lossy(content))
    }

    fn versions(&self) -> Vec<u64> {
        let history = self.view.history(&self.service("web"));
        history.versions.iter().map(|version| version.number).collect()
    }
}

fn key(content: &str) -> Arc<SecretOrConfigSpec> {
    let content = SensitiveBytes(content.into());
    Arc::new(SecretOrConfigSpec { name: "key".into(), content, ..SecretOrConfigSpec::default() })
}

#[test]
fn a_rollback_undoes_a_bad_secret_and_keeps_the_update_before_it() {
    for is_automatic in [false, true] {
        let mut cluster = Cluster::new();
        cluster.set_image("nginx:2");
        cluster.set_key("bad");
        assert_eq!(cluster.runs("web"), "nginx:2 bad");
        cluster.roll_back(is_automatic);
        assert_eq!(cluster.runs("web"), "nginx:2 good");
        assert_eq!(cluster.runs("api"), "nginx:1 bad");
    }
}

#[test]
fn a_rolled_back_service_keeps_its_content_until_the_secret_is_sent_again() {
    let mut cluster = Cluster::new();
    cluster.set_key("bad");
    cluster.roll_back(false);
    cluster.set_image("nginx:2");
    assert_eq!(cluster.runs("web"), "nginx:2 good");
    let untouched = cluster.service("api");
    cluster.set_key("bad");
    assert_eq!(cluster.runs("web"), "nginx:2 bad");
    assert_eq!(cluster.service("api"), untouched);
}

#[test]
fn the_changes_of_one_deploy_are_one_version() {
    let mut cluster = Cluster::new();
    cluster.deploy = "second";
    cluster.set_key("bad");
    cluster.set_image("nginx:2");
    assert_eq!(cluster.versions(), [1, 2]);
    cluster.deploy = "";
    cluster.roll_back(true);
    assert_eq!(cluster.runs("web"), "nginx:1 good");
}

#[test]
fn scaling_and_restarting_lose_no_version() {
    let mut cluster = Cluster::new();
    cluster.set_image("nginx:bad");
    for replicas in 2..20 {
        cluster.update(|spec| spec.mode = ServiceMode::Replicated(replicas));
        cluster.update(|spec| spec.task.force_update += 1);
    }
    assert_eq!(cluster.versions(), [1, 2]);
    cluster.restore(1).unwrap();
    assert_eq!(cluster.runs("web"), "nginx:1 good");
    assert_eq!(cluster.service("web").spec.mode, ServiceMode::Replicated(19));
    let history = cluster.view.history(&cluster.service("web"));
    let current = history.current().unwrap();
    assert_eq!((current.number, current.cause), (3, VersionCause::Rollback));
    assert_eq!(current.caller, "ann");
}

#[test]
fn an_update_that_fails_after_scaling_returns_to_the_version_before_it() {
    let mut cluster = Cluster::new();
    cluster.set_image("nginx:bad");
    cluster.update(|spec| spec.mode = ServiceMode::Replicated(5));
    cluster.roll_back(true);
    assert_eq!(cluster.runs("web"), "nginx:1 good");
    assert_eq!(cluster.service("web").spec.mode, ServiceMode::Replicated(5));
}

#[test]
fn ten_versions_are_kept_with_exactly_the_contents_that_they_need() {
    let mut cluster = Cluster::new();
    for number in 2..=25 {
        cluster.set_key(&format!("content-{number}"));
    }
    assert_eq!(cluster.versions(), Vec::from_iter(16..=25));
    assert_eq!(cluster.view.old_contents().count(), 9);
    let error = cluster.restore(15).unwrap_err();
    assert!(error.to_string().contains("service web has no version 15"), "{error}");
    // The rollback itself pushes this version out of the history.
    cluster.restore(16).unwrap();
    assert_eq!(cluster.runs("web"), "nginx:1 content-16");
    for name in ["web", "api"] {
        cluster.apply(Change::RemoveService(service_id(name))).unwrap();
    }
    assert_eq!(cluster.view.old_contents().count(), 0);
}

#[test]
fn removing_a_secret_deletes_its_old_contents_and_blocks_the_versions_that_used_it() {
    let mut cluster = Cluster::new();
    cluster.set_key("leaked");
    cluster.apply(Change::RemoveService(service_id("api"))).unwrap();
    cluster.update(|spec| spec.task.container.secrets.clear());
    cluster.apply(Change::RemoveSecretOrConfig(KEY)).unwrap();
    assert_eq!(cluster.view.old_contents().count(), 0);
    let error = cluster.restore(1).unwrap_err();
    assert!(error.to_string().contains("secret not found: key"), "{error}");
}
