//! Tests of the plan, the rewritten specs and the order of the steps.

mod readiness;

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};
use types::volume_policy::FOLLOW;
use types::{ServiceMode, ServiceSpec, labels};

use super::*;

fn node(cluster: &str, name: &str, role: &str) -> Json {
    json!({
        "ID": format!("{cluster}-{name}"),
        "Spec": { "Role": role, "Availability": "active" },
        "Description": { "Hostname": name },
        "Status": { "State": "ready" },
    })
}

fn add_service(input: &mut PlanInput, name: &str, container: &Json, hosts: &[&str]) {
    let template = json!({ "ContainerSpec": container, "Networks": [{ "Target": "net" }] });
    let mode = json!({ "Replicated": { "Replicas": hosts.len() } });
    let spec = json!({ "Name": name, "Labels": {}, "TaskTemplate": template, "Mode": mode });
    input.swarm.services.push(json!({ "ID": name, "Spec": spec }));
    for (host, slot) in hosts.iter().zip(1_u64..) {
        input.swarm.tasks.push(json!({
            "ServiceID": name, "NodeID": format!("swarm-{host}"), "Slot": slot, "Spec": template,
            "DesiredState": "running", "Status": { "State": "running" },
        }));
    }
}

/// A database on worker `b` and a web service on manager `a`, which has an outdated volume.
fn shop() -> PlanInput {
    let mut input = PlanInput::default();
    for (name, role) in [("a", "manager"), ("b", "worker")] {
        input.swarm.nodes.push(node("swarm", name, role));
        input.shoal.nodes.push(node("shoal", name, role));
        let volume = DockerVolume { bytes: 10, ..DockerVolume::default() };
        let inventory = NodeInventory {
            swarm_node: format!("swarm-{name}"),
            docker_root: "/var/lib/docker".into(),
            shoal_socket: "/run/shoal/shoal.sock".into(),
            docker_free_bytes: 100,
            shoal_free_bytes: 100,
            remaps_users: Some(false),
            volumes: ["data", "d-1", "d-2"].map(|it| (it.to_owned(), volume.clone())).into(),
            secrets: ["pw-id".to_owned()].into(),
            ..NodeInventory::default()
        };
        input.inventories.insert(name.into(), Ok(inventory));
    }

    input.swarm.networks.push(json!({ "Id": "net", "Name": "back", "Driver": "overlay" }));
    input.swarm.secrets.push(json!({ "ID": "pw-id", "Spec": { "Name": "pw" } }));
    let mounts = json!([{ "Type": "volume", "Source": "data" }]);
    let db = json!({ "Image": "db", "Mounts": mounts, "Secrets": [{ "SecretID": "pw-id" }] });
    add_service(&mut input, "db", &db, &["b"]);
    let mounts = json!([{ "Type": "bind", "Source": "/var/run/docker.sock" }]);
    add_service(&mut input, "web", &json!({ "Image": "web", "Mounts": mounts }), &["a"]);
    input
}

fn plan(input: &PlanInput) -> GroupPlan {
    decide_plan(input).remove(0)
}

fn worker(input: &mut PlanInput) -> &mut NodeInventory {
    input.inventories.get_mut("b").unwrap().as_mut().unwrap()
}

fn add_container(input: &mut PlanInput, service: &str, volume: &str) {
    let inventory = worker(input);
    inventory.volumes.entry(volume.to_owned()).or_default().bytes = 10;
    inventory.containers.push(DockerContainer {
        service: service.to_owned(),
        volumes: [volume.to_owned()].into(),
        ..DockerContainer::default()
    });
}

#[test]
fn services_that_share_a_network_or_a_volume_move_together() {
    let mut input = shop();
    let mounts = json!({ "Mounts": [{ "Type": "volume", "Source": "data" }] });
    add_service(&mut input, "dump", &mounts, &["b"]);
    add_service(&mut input, "logs", &json!({}), &["b"]);
    for service in &mut input.swarm.services[2..] {
        service["Spec"]["TaskTemplate"]["Networks"] = json!([]);
    }

    let plans = decide_plan(&input);
    let groups: Vec<_> =
        plans.iter().map(|it| (it.record.services.len(), it.record.may_overlap())).collect();
    assert_eq!(groups, [(3, false), (1, true)]);
}

#[test]
fn volumes_and_secrets_come_only_from_the_nodes_that_run_their_tasks() {
    let plan = plan(&shop());
    assert!(plan.blockers.is_empty(), "{:?}", plan.blockers);
    let nodes: Vec<_> = plan.record.volumes.iter().map(|it| it.node.hostname.as_str()).collect();
    assert_eq!(nodes, ["b"]);
    assert!(plan.notes.contains("secret pw is read on worker b"), "{:?}", plan.notes);
}

#[test]
fn a_share_is_defined_on_every_node_where_docker_has_it() {
    let mut input = shop();
    for inventory in input.inventories.values_mut().flatten() {
        inventory.volumes.get_mut("data").unwrap().has_options = true;
    }

    let record = plan(&input).record;
    let volumes: Vec<_> =
        record.volumes.iter().map(|it| (it.node.hostname.as_str(), it.is_copied)).collect();
    assert_eq!(volumes, [("a", false), ("b", false)]);
    assert_eq!(record.services[0].data_nodes.len(), 1);
}

#[test]
fn anything_that_endangers_data_blocks_the_group() {
    let blocks = |expected: &str, change: fn(&mut PlanInput)| {
        let mut input = shop();
        change(&mut input);
        let blockers = plan(&input).blockers;
        assert!(blockers.iter().any(|it| it.contains(expected)), "{expected}: {blockers:?}");
    };
    blocks("down in Swarm", |it| it.swarm.nodes[0]["Status"]["State"] = json!("down"));
    blocks("down in Shoal", |it| it.shoal.nodes[0]["Status"]["State"] = json!("down"));
    blocks("unique host name", |it| it.shoal.nodes.push(node("other", "b", "worker")));
    blocks("no tasks in Swarm", |it| it.swarm.nodes[1]["Spec"]["Availability"] = json!("pause"));
    blocks("different host", |it| worker(it).swarm_node.clear());
    blocks("also uses volume data", |it| add_container(it, "", "data"));
    blocks("anonymous volume", |it| add_container(it, "db", &"a".repeat(64)));
    blocks("already has a volume", |it| worker(it).shoal_volumes = ["data".to_owned()].into());
    blocks("already has a service", |it| it.shoal.services.clone_from(&it.swarm.services));
    blocks("mounts the cluster volume disk", |it| {
        let mounts = json!({ "Mounts": [{ "Type": "cluster", "Source": "disk" }] });
        add_service(it, "upload", &mounts, &["b"]);
    });
    blocks("mount the volume by name", |it| {
        let bind = json!({ "Type": "bind", "Source": "/var/lib/docker/volumes/data/_data" });
        add_service(it, "upload", &json!({ "Mounts": [bind] }), &["b"]);
    });
    blocks("image db:latest on a", |it| {
        for inventory in it.inventories.values_mut().flatten() {
            inventory.images.insert("db:latest".to_owned(), inventory.swarm_node.clone());
        }
    });
    blocks("don't fit", |it| worker(it).shoal_free_bytes = 9);
    blocks("has no volume data", |it| worker(it).volumes.clear());
    blocks("several nodes have volume data", |it| it.swarm.tasks.clear());
    blocks("--secret pw=FILE", |it| it.swarm.secrets[0]["Spec"]["Templating"] = json!({}));
}

#[test]
fn a_translated_spec_survives_parking_and_pinning() {
    let mut input = shop();
    let db = &mut input.swarm.services[0];
    db["Spec"]["Labels"][labels::STACK] = json!("shop");
    db["Spec"]["TaskTemplate"]["Placement"]["Constraints"] = json!(["node.id==swarm-b"]);
    db["Endpoint"]["Ports"] = json!([{ "PublishedPort": 30_000 }]);
    let record = plan(&input).record;
    let db = &record.services[0];

    let ids = BTreeMap::from([("net".to_owned(), "new".to_owned())]);
    let spec = specs::translate(&record, db, &ids);
    assert_eq!(spec["TaskTemplate"]["Networks"][0]["Target"], "new");
    assert_eq!(spec["Labels"][labels::STACK_RULES], labels::STACK_RULES_SWARM);
    assert_eq!(specs::constraints(&spec), [json!("node.id==shoal-b")]);
    let web = specs::translate(&record, &record.services[1], &ids);
    assert!(web.to_string().contains("/run/shoal/shoal.sock"));

    let parked = specs::park(Side::Shoal, &specs::park(Side::Shoal, &spec, "1"), "2");
    assert!(specs::is_parked(Side::Shoal, &parked) && parked["EndpointSpec"]["Ports"].is_null());
    let started = specs::start_in_shoal(db, &parked, 1, "2");
    assert_eq!(specs::constraints(&started).len(), 2);
    assert_eq!(specs::release(db, &started), spec);
}

#[test]
fn each_replica_returns_to_the_node_with_its_own_volume() {
    let mut input = shop();
    let mounts = json!({ "Mounts": [{ "Type": "volume", "Source": "d-{{.Task.Slot}}" }] });
    add_service(&mut input, "cache", &mounts, &["b", "a"]);
    let record = plan(&input).record;
    let cache = &record.services[0];

    let first = specs::start_in_swarm(cache, &cache.spec, &["swarm-a", "swarm-b"], 1, "1");
    assert_eq!(specs::constraints(&first), [json!("node.id!=swarm-a")]);
    assert_eq!(first["Mode"]["Replicated"]["Replicas"], 1);

    let mut task = input.swarm.tasks[2].clone();
    assert!(!cache.is_misplaced(Side::Swarm, &task));
    task["Slot"] = json!(2);
    assert!(cache.is_misplaced(Side::Swarm, &task));
}

#[test]
fn any_command_in_any_phase_starts_only_the_cluster_with_the_current_data() {
    let owner = |phase: Phase| match phase {
        Phase::Leaving(side) | Phase::Starting(side) => side,
        Phase::Preparing | Phase::Discarding => Side::Swarm,
        Phase::Moved | Phase::Finishing => Side::Shoal,
    };
    for goal in [Goal::Apply, Goal::Back, Goal::Finish] {
        for phase in Phase::ALL {
            let step = decide_step(phase, goal);
            match step {
                Step::Start(side) | Step::Leave(side) => assert_eq!(side, owner(phase)),
                Step::Discard => assert_eq!(owner(phase), Side::Swarm),
                Step::Finish | Step::Settle => assert_eq!(owner(phase), Side::Shoal),
                _ => {}
            }
            let changes_side = step.next_phase().is_some_and(|next| owner(next) != owner(phase));
            assert_eq!(changes_side, matches!(step, Step::Leave(_)), "{phase:?} {goal:?}");

            let path = std::iter::successors(Some(phase), |it| decide_step(*it, goal).next_phase());
            assert!(path.take(10).count() < 10, "{goal:?} never ends after {phase:?}");
            assert_eq!(Phase::from_name(phase.name()), Some(phase));
        }
    }
}

/// The shop with a cache, which is the record's first service.
fn with_cache(volume: &str, hosts: &[&str]) -> ImportRecord {
    let mut input = shop();
    let mounts = json!({ "Mounts": [{ "Type": "volume", "Source": volume }] });
    add_service(&mut input, "cache", &mounts, hosts);
    plan(&input).record
}

#[test]
fn the_plan_names_the_volumes_of_removed_replicas() {
    let mut input = shop();
    let mounts = json!({ "Mounts": [{ "Type": "volume", "Source": "d-{{.Task.Slot}}" }] });
    add_service(&mut input, "cache", &mounts, &["b"]);

    let notes = plan(&input).notes;
    assert!(notes.iter().any(|note| note.starts_with("volume d-2 on b stays")), "{notes:?}");
    assert!(!notes.iter().any(|note| note.contains("d-1")), "{notes:?}");
}

#[test]
fn the_plan_names_the_volume_of_a_high_slot_after_a_gap() {
    let mut input = shop();
    for name in ["pg1610", "pg169070", "pg16070", "pg1790"] {
        worker(&mut input).volumes.insert(name.to_owned(), DockerVolume::default());
    }
    let mounts = json!({ "Mounts": [{ "Type": "volume", "Source": "pg16{{.Task.Slot}}0" }] });
    add_service(&mut input, "cache", &mounts, &["b"]);

    let notes = plan(&input).notes;
    let unused: Vec<_> = notes.iter().filter(|note| note.contains("scale cache up")).collect();
    assert_eq!(unused.len(), 1, "{notes:?}");
    assert!(unused[0].starts_with("volume pg169070 on b stays"), "{notes:?}");
}

fn typed(spec: &Json) -> ServiceSpec {
    serde_json::from_str(&spec.to_string()).unwrap()
}

#[test]
fn a_deploy_keeps_the_settings_of_an_import() {
    for hosts in [["b", "a"], ["b", "b"]] {
        let record = with_cache("d-{{.Task.Slot}}", &hosts);
        let cache = &record.services[0];
        let finished = specs::translate(&record, cache, &BTreeMap::new());
        let moved = specs::start_in_shoal(cache, &finished, cache.data_nodes.len(), "1");
        let deploy = |old: &Json, phase: Option<Phase>| {
            let mut new = typed(&cache.spec);
            keep_import_settings(&typed(old), &mut new, phase).ok().map(|()| new)
        };

        // A spec also remembers that the file had no placement, which has no effect on a pin.
        assert_eq!(json!(deploy(&moved, Some(Phase::Moved))), json!(typed(&moved)));
        assert_eq!(deploy(&moved, Some(Phase::Finishing)), Some(typed(&finished)));
        assert_eq!(deploy(&moved, Some(Phase::Starting(Side::Swarm))), None);
        assert_eq!(deploy(&specs::park(Side::Shoal, &moved, "1"), Some(Phase::Moved)), None);

        let mut edited = deploy(&finished, None).unwrap();
        assert!(edited.labels.remove(FOLLOW).is_some());
        keep_import_settings(&typed(&finished), &mut edited, None).unwrap();
        assert!(!edited.labels.contains_key(FOLLOW));
    }
}

#[test]
fn replicas_on_separate_nodes_never_come_to_share_a_volume() {
    let record = with_cache("d-1", &["b", "a"]);
    let cache = &record.services[0];
    let limit = |spec: &Json| spec["TaskTemplate"]["Placement"]["MaxReplicas"].as_u64();

    let moved = specs::start_in_shoal(cache, &cache.spec, 2, "1");
    assert_eq!(limit(&moved), Some(1));
    assert_eq!(limit(&specs::start_in_swarm(cache, &cache.spec, &[], 2, "1")), Some(1));
    assert_eq!(limit(&specs::release(cache, &moved)), None);
}

#[test]
fn a_move_back_leaves_no_service_or_volume_behind() {
    let record = with_cache("d-{{.Task.Slot}}", &["b", "a"]);
    let find = |spec: &Json| find_left_behind(&record, &[json!({ "Spec": spec })], &[]);
    let mut cache = record.services[0].spec.clone();
    assert_eq!(find(&cache), None);

    cache["Mode"]["Replicated"]["Replicas"] = json!(3);
    assert!(find(&cache).unwrap().contains("scale cache to 2"));
    cache["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Source"] = json!("extra");
    assert!(find(&cache).unwrap().contains("volume extra"));

    let mut other = record.services[1].spec.clone();
    other["Name"] = json!("other");
    assert!(find(&other).unwrap().contains("other shares volume data"));
    other["Labels"][labels::STOPPED] = json!("true");
    assert_eq!(find(&other), None);
}

#[test]
fn a_failed_move_back_is_undone_only_if_the_group_ran_in_shoal() {
    let fallback = |first| decide_fallback(first, Phase::Starting(Side::Swarm), Goal::Back);
    assert_eq!(fallback(Phase::Moved), Some(Goal::Apply));
    assert_eq!(fallback(Phase::Leaving(Side::Swarm)), None);
}
