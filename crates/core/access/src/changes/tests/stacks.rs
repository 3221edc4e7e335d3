//! Tests quotas, stack versions and expiry against the real state machine.

use state::{ChangeSet, Proposal};
use types::stack::{StackExpiry, StackQuota, StackRecord};

use super::*;
use crate::{begin_removal, is_volume_mounted};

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
    let role = AccessRole { permission: Permission::Deploy, stacks: Some([pattern.into()].into()) };
    let token = types::ApiToken {
        name: "ci".into(),
        digest: [0; 32],
        role,
        hosts: [].into(),
        quota,
        created: view.time(),
        created_by: String::new(),
        expires: view.time(),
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
        with_token("pr-*", StackQuota { tasks: 4, memory_bytes: 64 << 20, cpu_nanos: 0 });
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
