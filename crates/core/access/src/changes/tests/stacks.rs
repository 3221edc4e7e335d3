//! Tests quotas, stack versions and expiry against the real state machine.

use state::{ChangeSet, Proposal};
use types::git_follow::GitFollow;
use types::stack::{StackExpiry, StackQuota, StackRecord};
use types::volume_policy::BACKUP_SECRET;

use super::*;
use crate::{begin_removal, is_volume_mounted, leftovers};

fn write(view: &mut Snapshot, changes: Vec<Change>) -> Result<(), String> {
    let set = ChangeSet { author: ChangeAuthor::Api, changes };
    let proposal = Proposal { caller: "token:ci".into(), ..Proposal::new(view.time(), vec![set]) };
    let mut results = view.apply_proposal(view.index() + 1, &proposal, &mut Vec::new());
    results.remove(0).map_err(|error| error.to_string())
}

fn create(value: Value) -> Vec<Change> {
    let spec = spec(value);
    vec![Change::CreateService { id: service_id(&spec.name), spec }]
}

fn with_token(pattern: &str, quota: StackQuota) -> Snapshot {
    let mut view = cluster_with(service("bank"));
    let grants = Grants::deploy([pattern.into()]);
    let token = types::ApiToken {
        name: "ci".into(),
        digest: [0; 32],
        grants,
        hosts: [].into(),
        quota,
        created: view.time(),
        created_by: String::new(),
        expires: view.time(),
        session: None,
    };
    write(&mut view, vec![Change::SetRecord(Arc::new(Record::Token(token)))]).unwrap();
    view
}

fn expiring(service: Value) -> Snapshot {
    let mut view = cluster_with(service);
    let expiry = Some(StackExpiry {
        epoch: view.cluster().unwrap().epoch,
        removes_volumes: true,
        token_stacks: ["shop".into()].into(),
        ..Default::default()
    });
    let record = StackRecord { name: "shop".into(), expiry, ..Default::default() };
    write(&mut view, vec![Change::set_stack(record)]).unwrap();
    view
}

fn removal(view: &Snapshot) -> Result<Vec<Change>, Fault> {
    let stack = view.stack("shop").unwrap();
    begin_removal(view, stack, stack.expiry.as_ref().unwrap())
}

fn follow(view: &mut Snapshot) {
    let epoch = view.cluster().unwrap().epoch;
    let mut follow = GitFollow { name: "shop".into(), epoch, ..Default::default() };
    follow.deploy.id = "sync".into();
    write(view, vec![Change::set_git_follow(follow)]).unwrap();
}

fn create_secret(name: &str) -> Change {
    let spec = types::SecretOrConfigSpec {
        name: name.into(),
        labels: [(labels::STACK.to_owned(), "shop".to_owned())].into(),
        content: types::SensitiveBytes(b"text".to_vec()),
        ..Default::default()
    };
    let id = SecretOrConfigId(service_id(name).0);
    Change::CreateSecretOrConfig { id, kind: types::SecretOrConfigKind::Secret, spec: spec.into() }
}

/// Clusters in which a backup would read the secret `shop_s3`, each in another way.
fn clusters_with_backups() -> [Snapshot; 4] {
    let with_mount = |stack: &str, secret: &str| {
        let mut value = service(stack);
        let options = json!({ "Labels": { "shoal.backup": "s3://a/b", BACKUP_SECRET: secret } });
        value["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([
            { "Type": "volume", "Source": "data", "Target": "/a", "VolumeOptions": options },
        ]);
        cluster_with(value)
    };

    let mut with_volume = cluster_with(service("bank"));
    let mut volume = types::Volume::new(types::VolumeId::MAX, "data".into(), with_volume.time());
    volume.labels.insert(BACKUP_SECRET.into(), "shop_s3".into());
    testkit::apply(&mut with_volume, ChangeAuthor::Dispatch, Change::SetVolume(Box::new(volume)));

    let mut with_schedule = cluster_with(service("bank"));
    let backup = types::ClusterBackup { secret: "shop_s3".into(), ..Default::default() };
    let schedule = Change::SetClusterBackup { expect: None, backup: Some(Box::new(backup)) };
    testkit::apply(&mut with_schedule, ChangeAuthor::Api, schedule);
    [with_mount("shop", "s3"), with_mount("bank", "shop_s3"), with_volume, with_schedule]
}

#[test]
fn an_expiry_keeps_the_credentials_of_backups() {
    for mut view in clusters_with_backups() {
        write(&mut view, vec![create_secret("shop_s3"), create_secret("shop_unused")]).unwrap();
        let removals = leftovers(&view, "shop");
        write(&mut view, removals).unwrap();
        assert!(view.secrets_and_configs().map(|it| it.spec.name.as_str()).eq(["shop_s3"]));
    }
}

#[test]
fn a_token_cannot_supply_the_credentials_of_backups() {
    for mut view in clusters_with_backups() {
        authorize_changes(&view, &deployer(), &[create_secret("shop_other")]).unwrap();
        assert!(authorize_changes(&view, &deployer(), &[create_secret("shop_s3")]).is_err());

        write(&mut view, vec![create_secret("shop_s3")]).unwrap();
        let secret = view.secrets_and_configs().next().unwrap();
        let id = secret.id;
        let update =
            Change::UpdateSecretOrConfig { id, expect: 0, spec: secret.spec.clone().into() };
        for change in [update, Change::RemoveSecretOrConfig(id)] {
            let denied = authorize_changes(&view, &deployer(), &[change]).unwrap_err();
            assert!(denied.message.contains("depends on it"), "{denied}");
        }
    }
}

#[test]
fn a_quota_counts_the_most_that_all_stacks_of_a_token_can_use() {
    let sized = |stack: &str, mode: Value, mebibytes: u64| {
        let mut value = service(stack);
        value["Mode"] = mode;
        value["TaskTemplate"]["Resources"]["Limits"]["MemoryBytes"] = json!(mebibytes << 20);
        value
    };
    let replicas = |count: u64| json!({ "Replicated": { "Replicas": count } });
    let mut view =
        with_token("pr-*", StackQuota { tasks: 4, memory_bytes: 64 << 20, ..Default::default() });
    write(&mut view, create(sized("pr-1", replicas(2), 16))).unwrap();

    let mut scaled = sized("pr-2", replicas(1), 8);
    scaled["Labels"]["shoal.http"] = json!("pr-2.test");
    scaled["Labels"]["shoal.scale"] = json!("1-9 requests=5");
    let job = json!({ "ReplicatedJob": { "MaxConcurrent": 4, "TotalCompletions": 9 } });
    for (value, reason) in [
        (sized("pr-2", replicas(3), 8), "4 tasks, but its stacks would use 5"),
        (sized("pr-2", replicas(1), 33), "64 MiB of memory, but its stacks would use 65"),
        (sized("pr-2", replicas(1), 0), "needs a memory limit"),
        (sized("pr-2", json!({ "Global": {} }), 8), "needs a number of replicas"),
        (sized("pr-2", job, 8), "would use 6"),
        (scaled, "would use 11"),
    ] {
        let error = write(&mut view, create(value)).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    write(&mut view, create(sized("pr-2", replicas(2), 16))).unwrap();
}

#[test]
fn the_pattern_of_another_token_reserves_its_names() {
    let view = with_token("shop_pr-*", StackQuota::default());
    let mut wanted = service("shop");
    wanted["Name"] = json!("shop_pr-1_web");
    let denied = authorize_changes(&view, &deployer(), &create(wanted)).unwrap_err();
    assert!(denied.message.contains("for stack shop_pr-1"));
}

#[test]
fn either_a_deploy_or_the_expiry_wins() {
    let mut view = expiring(service("shop"));
    let mut added = service("shop");
    added["Name"] = json!("shop_db");
    let stale = removal(&view).unwrap();
    write(&mut view, create(added)).unwrap();
    assert!(view.stack("shop").unwrap().is_modified);
    assert!(write(&mut view, stale).unwrap_err().contains("out of sequence"));
    assert_eq!(view.service_count(), 2);

    let current = removal(&view).unwrap();
    write(&mut view, current).unwrap();
    assert!(write(&mut view, create(service("shop"))).unwrap_err().contains("being removed"));
    assert_eq!(view.service_count(), 0);
}

#[test]
fn the_record_goes_with_the_last_service() {
    let mut view = expiring(service("shop"));
    write(&mut view, vec![Change::RemoveService(service_id("other"))]).unwrap();
    assert!(view.stack("shop").is_none());
}

#[test]
fn an_expiry_spares_external_volumes_and_the_services_of_administrators() {
    let mut value = service("shop");
    let options = json!({ "Labels": { labels::STACK: "shop" } });
    value["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([
        { "Type": "volume", "Source": "shop_own", "Target": "/a", "VolumeOptions": options },
        { "Type": "volume", "Source": "shop_external", "Target": "/b" },
    ]);
    let mut view = expiring(value.clone());
    assert!(is_volume_mounted(&view, "shop_own"));
    let changes = removal(&view).unwrap();
    write(&mut view, changes).unwrap();
    let expiry = view.stack("shop").unwrap().expiry.clone().unwrap();
    assert_eq!(Vec::from_iter(expiry.removal.unwrap().volumes), ["shop_own"]);

    value["TaskTemplate"]["ContainerSpec"]["CapabilityAdd"] = json!(["CAP_SYS_ADMIN"]);
    assert!(removal(&expiring(value)).unwrap_err().message.contains("capabilities"));
}

#[test]
fn a_token_renews_only_the_certificates_of_its_stacks() {
    for stack in ["shop", "bank"] {
        let mut value = service(stack);
        value["Labels"]["shoal.http"] = json!("a.test");
        let record = types::WebCertificate { name: "a.test".into(), ..Default::default() };
        let renewal = Change::SetRecord(Arc::new(Record::Certificate(record)));
        let result = authorize_changes(&cluster_with(value), &deployer(), &[renewal]);
        assert_eq!(result.is_ok(), stack == "shop");
    }
}

#[test]
fn a_rollback_cannot_exceed_a_quota() {
    let sized = |stack: &str, count: u64| {
        let mut value = service(stack);
        value["Mode"] = json!({ "Replicated": { "Replicas": count } });
        value
    };
    let id = service_id("pr-1_web");
    let mut view = with_token("pr-*", StackQuota { tasks: 3, ..Default::default() });
    write(&mut view, create(sized("pr-1", 3))).unwrap();
    let update = Change::UpdateService { id, expect: view.index(), spec: spec(sized("pr-1", 1)) };
    write(&mut view, vec![update]).unwrap();

    let status = types::UpdateStatus {
        state: types::UpdateState::RollbackStarted,
        started: view.time(),
        completed: view.time(),
        message: String::new(),
        stated_detail: None,
    };
    let rollback = Change::RollBack { id, expect: view.index(), status, forget: false };
    write(&mut view, create(sized("pr-2", 2))).unwrap();
    let error = write(&mut view, vec![rollback]).unwrap_err();
    assert!(error.contains("would use 5"), "{error}");
}

#[test]
fn a_restore_pauses_expiry_and_following() {
    let paused = |view: &Snapshot| {
        let expiry = view.stack("shop").unwrap().expiry.as_ref().unwrap();
        [view.is_expiry_paused(expiry), view.is_follow_paused(view.git_follow("shop").unwrap())]
    };
    let mut view = expiring(service("shop"));
    follow(&mut view);
    assert_eq!(paused(&view), [false; 2]);

    let view = view.restored(1, view.time());
    let manager = types::ManagerStatus { raft_id: 1, address: "a:2377".into() };
    let view = view.with_one_manager(view.index() + 1, testkit::node_id("a"), &manager);
    assert_eq!(paused(&view), [true; 2]);
}

#[test]
fn only_a_sync_can_prune_the_last_service_and_keep_following() {
    for deploy in ["sync", "other", ""] {
        let mut view = cluster_with(service("shop"));
        follow(&mut view);

        let set = ChangeSet::one(ChangeAuthor::Api, Change::RemoveService(service_id("other")));
        let prune = Proposal { deploy: deploy.into(), ..Proposal::new(view.time(), vec![set]) };
        view.apply_proposal(view.index() + 1, &prune, &mut Vec::new()).remove(0).unwrap();
        assert_eq!(view.git_follow("shop").is_some(), deploy == "sync", "{deploy}");
    }
}

#[test]
fn an_expiry_keeps_a_shared_service_and_ends_following() {
    let mut shared = service("shop");
    shared["Labels"][labels::SHARED] = json!("true");
    let mut view = expiring(shared);
    follow(&mut view);

    let by_admin = StackExpiry::default();
    let changes = begin_removal(&view, view.stack("shop").unwrap(), &by_admin).unwrap();
    write(&mut view, changes).unwrap();
    assert_eq!(view.service_count(), 1);
    assert!(view.git_follow("shop").is_none());
}

#[test]
fn a_stack_record_wakes_watchers_only_if_it_expires() {
    for expiry in [None, Some(StackExpiry::default())] {
        let mut view = cluster_with(service("shop"));
        let expected = usize::from(expiry.is_some());
        let record = StackRecord { name: "shop".into(), expiry, ..Default::default() };
        let set = ChangeSet::one(ChangeAuthor::Api, Change::set_stack(record));

        let mut events = Vec::new();
        let proposal = Proposal::new(view.time(), vec![set]);
        view.apply_proposal(view.index() + 1, &proposal, &mut events).remove(0).unwrap();
        assert_eq!(events.len(), expected);
    }
}

#[test]
fn a_token_cannot_lift_a_sandbox_and_can_be_required_to_use_one() {
    let check = |requires_userns: bool, labels: Value| {
        let view = with_token("shop", StackQuota { requires_userns, ..Default::default() });
        let grants = view.token("ci").unwrap().grants.clone();
        let via = types::CallerTransport::Token;
        let caller = Caller { name: "token:ci".into(), groups: Vec::new(), via, grants };
        let mut value = service("shop");
        value["TaskTemplate"]["ContainerSpec"]["Labels"] = labels;
        authorize_changes(&view, &caller, &create(value)).map_err(|fault| fault.message)
    };

    assert_eq!(check(false, json!({})), Ok(()));
    assert_eq!(check(true, json!({ "shoal.userns": "auto" })), Ok(()));
    for (is_required, labels, reason) in [
        (true, json!({}), "needs the container label shoal.userns=auto"),
        (false, json!({ "shoal.userns": "host" }), "the host's user namespace"),
        (false, json!({ "shoal.runtime": "shoal" }), "a choice of OCI runtime"),
    ] {
        let error = check(is_required, labels).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}
