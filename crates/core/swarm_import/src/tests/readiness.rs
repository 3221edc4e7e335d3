//! Tests that a service is only `ready` if it will run on its own data.

use super::*;

fn assert_blocked(input: &PlanInput, expected: &str) {
    let blockers = decide_plan(input).into_iter().flat_map(|plan| plan.blockers);
    let blockers: Vec<_> = blockers.collect();
    assert!(blockers.iter().any(|it| it.contains(expected)), "{expected}: {blockers:?}");
}

fn assert_ready(input: &PlanInput) {
    assert_eq!(plan(input).blockers, [].into());
}

/// Changes the template of the first service, which is `db`, and of its task.
fn with_template(change: impl Fn(&mut Json)) -> PlanInput {
    let mut input = shop();
    change(&mut input.swarm.services[0]["Spec"]["TaskTemplate"]);
    change(&mut input.swarm.tasks[0]["Spec"]);
    input
}

#[test]
fn an_update_that_left_the_old_tasks_running_blocks_the_group() {
    for state in ["paused", "rollback_paused"] {
        let mut input = shop();
        input.swarm.services[0]["UpdateStatus"]["State"] = json!(state);
        assert_ready(&input);
        input.swarm.tasks[0]["Status"]["State"] = json!("failed");
        assert_blocked(&input, "docker service rollback db");
    }

    // This is the result of `--update-failure-action continue`.
    let mut input = shop();
    input.swarm.services[0]["UpdateStatus"]["State"] = json!("completed");
    assert_ready(&input);
    input.swarm.services[0]["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"] = json!(["new"]);
    assert_blocked(&input, "docker service rollback db");
}

#[test]
fn a_mount_that_leads_into_a_copied_volume_blocks_the_group() {
    let inside = "/disk/data/public";
    let options = json!({ "DriverConfig": { "Options": { "device": inside } } });
    for mount in [
        json!({ "Type": "bind", "Source": inside }),
        json!({ "Type": "volume", "Source": "d-1" }),
        json!({ "Type": "volume", "Source": "new", "VolumeOptions": options }),
    ] {
        let mut input = shop();
        let volumes = &mut worker(&mut input).volumes;
        volumes.get_mut("data").unwrap().directory = "/disk/data".into();
        volumes.get_mut("d-1").unwrap().directory = inside.into();
        assert_ready(&input);

        add_service(&mut input, "report", &json!({ "Mounts": [mount] }), &[]);
        input.swarm.services[2]["Spec"]["TaskTemplate"]["Networks"] = json!([]);
        let expected = "report mounts the directory of volume data: mount the volume by name";
        let plans = decide_plan(&input);
        assert_eq!(plans.iter().filter(|it| it.blockers.contains(expected)).count(), 2);
    }

    let mut input = shop();
    add_container(&mut input, "web", "data");
    worker(&mut input).containers[0].reached_volumes = ["data".to_owned()].into();
    assert_blocked(&input, "web mounts the directory of volume data");
}

#[test]
fn driver_options_must_be_those_that_the_volume_has_in_shoal() {
    let with_driver = |driver: Json| {
        with_template(|template| {
            template["ContainerSpec"]["Mounts"][0]["VolumeOptions"]["DriverConfig"] =
                driver.clone();
        })
    };
    assert_ready(&with_driver(json!({ "Name": "local" })));
    assert_blocked(&with_driver(json!({ "Name": "rexray" })), "driver options");

    let mut input = with_driver(json!({ "Options": { "device": ":/new" } }));
    assert_blocked(&input, "driver options");
    for (device, is_same) in [(":/old", false), (":/new", true)] {
        let volume = worker(&mut input).volumes.get_mut("data").unwrap();
        volume.has_options = true;
        volume.options = Some([("device".to_owned(), device.to_owned())].into());
        assert_eq!(plan(&input).blockers.is_empty(), is_same);
    }
}

#[test]
fn shifted_owners_block_only_the_services_with_data() {
    let mut input = shop();
    input.inventories.get_mut("a").unwrap().as_mut().unwrap().remaps_users = Some(true);
    assert_ready(&input);
    worker(&mut input).remaps_users = Some(true);
    assert_blocked(&input, "Docker on b uses userns-remap");
}

#[test]
fn the_managers_try_each_service_as_the_import_would_start_it() {
    let wanted = json!({ "MemoryBytes": 6 });
    let mut input = with_template(|it| it["Resources"]["Reservations"] = wanted.clone());
    input.swarm.services[1]["Endpoint"]["Ports"] = json!([{ "PublishedPort": 30_000 }]);
    let trial = plan(&input).trial.unwrap();

    let created = trial.resources.iter().map(|(kind, body)| format!("{kind} {}", body["Name"]));
    assert_eq!(Vec::from_iter(created), [r#"networks "back""#, r#"secrets "pw""#]);
    assert_eq!(Vec::from_iter(trial.services.iter().map(|it| it.tasks)), [1, 1]);
    let [db, web] = [0, 1].map(|at| &trial.services[at].spec);
    assert_eq!(db["TaskTemplate"]["Resources"]["Reservations"], wanted);
    assert_eq!(db["TaskTemplate"]["Networks"][0]["Target"], "back");
    assert_eq!(specs::constraints(db), [json!("node.id==shoal-b || node.id==pinned-by-import")]);
    assert!(specs::constraints(web).is_empty());
    assert_eq!(web["EndpointSpec"]["Ports"][0]["PublishedPort"], 30_000);

    input.swarm.networks[0]["Driver"] = json!("macvlan");
    assert_blocked(&input, "create the macvlan network back in Shoal first");
    assert!(plan(&input).trial.is_none());
}

#[test]
fn a_private_image_needs_credentials_if_it_is_pulled() {
    let mut input = with_template(|it| it["ContainerSpec"]["Image"] = json!("db:1@sha256:ab"));
    assert_ready(&input);
    input.denied_images.insert("db:1@sha256:ab".into());
    assert_blocked(&input, "--with-registry-auth");
}

#[test]
fn an_image_that_cannot_be_pulled_is_loaded_under_a_new_name() {
    let digest = format!("sha256:{}", "ab".repeat(32));
    let pinned = format!("hub:5000/db:1@{digest}");
    for (image, key, renamed) in [
        (&pinned, format!("@{digest}"), "hub:5000/db:imported-abababababab"),
        (&digest, digest.clone(), "localhost/unnamed:imported-abababababab"),
    ] {
        let mut input = with_template(|it| it["ContainerSpec"]["Image"] = json!(image));
        input.deleted_images.insert(pinned.clone());
        assert_blocked(&input, "neither a registry nor Docker has image");

        worker(&mut input).images.insert(key, "id".into());
        assert_ready(&input);
        let record = plan(&input).record;
        let loaded = &record.images[0];
        assert_eq!((&*loaded.name, &loaded.source), (renamed, &ImageSource::DockerId("id".into())));
        let spec = specs::translate(&record, &record.services[0], &BTreeMap::new());
        assert_eq!(json::image_of(&spec), renamed);
    }
}

#[test]
fn an_image_with_a_digest_is_pulled_even_if_docker_lists_that_name() {
    let mut input = with_template(|it| it["ContainerSpec"]["Image"] = json!("db:1@sha256:ab"));
    for key in ["db:1@sha256:ab", "@sha256:ab"] {
        worker(&mut input).images.insert(key.into(), "id".into());
    }
    let image = plan(&input).record.images.remove(0);
    assert_eq!((&*image.name, image.source), ("db:1@sha256:ab", ImageSource::Registry));
}

#[test]
fn the_source_of_an_image_is_stored_in_the_fields_of_older_releases() {
    for (source, is_local, id) in [
        (ImageSource::Registry, false, None),
        (ImageSource::DockerName, true, None),
        (ImageSource::DockerId("id".into()), true, Some("id")),
    ] {
        let image = ImportedImage { name: "db".into(), node: NodePair::default(), source };
        let mut stored =
            json!({ "Name": "db", "Node": image.node, "IsLocal": is_local, "DockerId": id });
        assert_eq!(json!(image), stored);
        stored.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        assert_eq!(serde_json::from_value::<ImportedImage>(stored).unwrap(), image);
    }
}

#[test]
fn an_older_node_blocks_the_services_that_it_cannot_check() {
    let mut input = shop();
    let older: NodeInventory = serde_json::from_value(json!({ "SwarmNode": "swarm-a" })).unwrap();
    input.inventories.insert("a".into(), Ok(older));
    assert_ready(&input);

    let id = json!("ab".repeat(32));
    input.swarm.services[1]["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = id;
    assert_blocked(&input, "Shoal on a is too old to load image");
    worker(&mut input).remaps_users = None;
    assert_blocked(&input, "Shoal on b is too old to check the mounts and file owners of db");
}

#[test]
fn only_the_copied_volumes_must_be_within_the_limits() {
    let mut input = shop();
    for name in ["d-1", "data"] {
        assert_ready(&input);
        worker(&mut input).volumes.get_mut(name).unwrap().copy_obstacle = Some("it is big".into());
    }
    assert_blocked(&input, "volume data on b can't be copied, because it is big");
}

#[test]
fn a_name_selects_the_services_of_its_group() {
    let mut input = shop();
    add_service(&mut input, "logs", &json!({}), &["b"]);
    input.swarm.services[2]["Spec"]["TaskTemplate"]["Networks"] = json!([]);
    input.swarm.services[2]["Spec"]["Labels"][labels::STACK] = json!("ops");
    let names =
        |name| Vec::from_iter(find_group(&input.swarm, name).into_iter().map(json::name_of));
    assert_eq!(
        [names("web"), names("ops"), names("none")],
        [vec!["db", "web"], vec!["logs"], vec![]]
    );
}

#[test]
fn a_move_back_keeps_a_repair_that_was_made_in_swarm() {
    let db = with_cache("d-1", &["b"]).services.remove(0);
    let mut parked = specs::park(Side::Swarm, &db.spec, "1");
    parked["TaskTemplate"]["ContainerSpec"]["Image"] = json!("repaired");
    let started = specs::start_in_swarm(&db, &parked, &["swarm-a", "swarm-b"], 1, "2");
    assert_eq!(specs::constraints(&started), [json!("node.id!=swarm-a")]);

    let mut expected = typed(&db.spec);
    expected.task.container.image = "repaired".into();
    assert_eq!(json!(typed(&specs::restore_in_swarm(&db, &started))), json!(expected));
}

#[test]
fn a_move_back_needs_the_original_mounts_in_swarm() {
    let record = plan(&shop()).record;
    assert_eq!(find_changed_mounts(&record, &shop().swarm.services), None);
    let changed = with_template(|it| it["ContainerSpec"]["Mounts"][0]["Source"] = json!("new"));
    let reason = find_changed_mounts(&record, &changed.swarm.services).unwrap();
    assert!(reason.contains("the mounts of db have changed"), "{reason}");
}

#[test]
fn a_completed_service_runs_again_after_the_updates_that_would_run_it_in_swarm() {
    let original = &shop().swarm.services[1]["Spec"];
    let waiting = typed(&specs::await_next_run(original));
    let replicas_after = |change: fn(&mut ServiceSpec)| {
        let mut new = waiting.clone();
        change(&mut new);
        keep_import_settings(&waiting, &mut new, None).unwrap();
        (!new.is_stopped()).then_some(new.mode)
    };

    let replicated = |count| Some(ServiceMode::Replicated(count));
    assert_eq!(replicas_after(|it| it.task.container.image = "new".into()), None);
    assert_eq!(replicas_after(|it| it.task.force_update += 1), replicated(1));
    assert_eq!(replicas_after(|it| it.mode = ServiceMode::Replicated(2)), replicated(2));
    assert_eq!(replicas_after(|it| drop(it.labels.remove(labels::STOPPED))), replicated(1));

    let forced_to_zero = |it: &mut ServiceSpec| {
        it.task.force_update += 1;
        it.mode = ServiceMode::Replicated(0);
    };
    assert_eq!(replicas_after(forced_to_zero), replicated(0));
    assert_eq!(replicas_after(|_| ()), None);

    for (image, is_started) in [("web", true), ("new", false)] {
        let mut new = waiting.clone();
        new.task.container.image = image.into();
        start_if_scaled_again(&waiting, &mut new);
        assert_eq!(!new.is_stopped(), is_started);
    }

    let mut moving = waiting;
    moving.labels.insert(labels::IMPORT.into(), "1".into());
    let mut forced = moving.clone();
    forced.task.force_update += 1;
    assert!(keep_import_settings(&moving, &mut forced, Some(Phase::Preparing)).is_err());
}

#[test]
fn only_a_failure_that_waiting_cannot_fix_is_final() {
    for (policy, states, is_final) in [
        (json!({}), "failed failed failed failed ready", false),
        (json!({}), "rejected rejected ready", false),
        (json!({}), "rejected rejected rejected ready", true),
        (json!({}), "rejected rejected rejected running", false),
        (json!({ "Condition": "none" }), "failed", true),
        (json!({ "MaxAttempts": 1 }), "failed", false),
        (json!({ "MaxAttempts": 1 }), "failed failed", true),
        (json!({ "MaxAttempts": 1, "Window": 1 }), "failed failed", false),
    ] {
        let spec = json!({ "TaskTemplate": { "RestartPolicy": policy } });
        let service = ImportedService { spec, ..ImportedService::default() };
        let task = |it| json!({ "Slot": 1, "DesiredState": "running", "Status": { "State": it } });
        let tasks: Vec<_> = states.split(' ').map(task).collect();
        let found = service.find_final_failure(&Vec::from_iter(&tasks));
        assert_eq!(found.is_some(), is_final, "{policy} {states}");
    }
}

#[test]
fn a_service_that_should_run_but_does_not_blocks_the_group() {
    for mode in [json!({ "Replicated": { "Replicas": 1 } }), json!({ "Global": {} })] {
        let mut input = shop();
        input.swarm.services[1]["Spec"]["Mode"] = mode;
        input.swarm.tasks[1]["Status"]["State"] = json!("ready");
        assert_blocked(&input, "web has no running task");

        input.swarm.tasks.pop();
        input.swarm.services[1]["Spec"]["Mode"] = json!({ "Replicated": { "Replicas": 0 } });
        assert_ready(&input);
    }
}

#[test]
fn a_bind_source_that_has_been_removed_blocks_the_group() {
    let mut input = shop();
    add_container(&mut input, "db", "data");
    worker(&mut input).containers[0].missing_sources.insert("/srv/gone".into());
    assert_blocked(&input, "db mounts /srv/gone, which no longer exists on b");
}

#[test]
fn a_reader_of_another_groups_volume_cannot_move_first() {
    let mut input = shop();
    add_service(&mut input, "reader", &json!({ "Image": "web" }), &["b"]);
    input.swarm.services[2]["Spec"]["TaskTemplate"]["Networks"] = json!([]);
    add_container(&mut input, "reader", "data");
    worker(&mut input).containers[0].reached_volumes.insert("data".into());

    let plans = decide_plan(&input);
    assert_eq!(Vec::from_iter(plans.iter().map(|it| it.blockers.is_empty())), [false, false]);
}
