//! Edits of a stack file never give a database a second writer, or an empty volume.

use std::fs;

use integration::steps::cli::run;
use integration::{CommandOutput, LONG, Lab, MACHINE_IMAGE, eventually, import_machine, joined};
use serde_json::{Value as Json, json};

/// Takes a second to exit, and writes until then.
const WRITER: &str = "trap 'for i in 1 2 3 4 5; do echo $$HOSTNAME >>/data/log; sleep 0.2; done; \
                      exit' TERM; while echo $$HOSTNAME >>/data/log; do sleep 0.05; done";

fn service(volume: &str, script: &str) -> Json {
    let volumes = ["/usr:/usr:ro".to_owned(), format!("{volume}:/data")];
    json!({ "image": MACHINE_IMAGE, "command": ["/bin/sh", "-c", script], "volumes": volumes })
}

fn job(script: &str) -> Json {
    let mut job = service("data", script);
    job["deploy"] = json!({ "mode": "replicated-job", "restart_policy": { "condition": "none" } });
    job
}

fn stack(lab: &Lab, command: &str, services: &Json) -> CommandOutput {
    let file = lab.folder().join("shop.yaml");
    let project =
        json!({ "services": services, "volumes": { "data": {}, "pgdata": {}, "other": {} } });
    fs::write(&file, project.to_string()).unwrap();
    let line = format!("stack {command} --resolve-image never -c {} shop", file.display());
    lab.host(1).attempt(&line).unwrap()
}

fn log(lab: &Lab, host: usize) -> String {
    let path = lab.host(host).data_dir().join("volumes/shop_data/_data/log");
    fs::read_to_string(path).unwrap_or_default()
}

#[test]
fn a_renamed_database_has_one_writer_and_a_renamed_volume_is_refused() {
    let lab = joined(1, 0).unwrap();
    import_machine(&lab).unwrap();
    stack(&lab, "deploy -q", &json!({ "db": service("data", WRITER) })).ok().unwrap();

    let renamed = json!({ "postgres": service("data", WRITER) });
    for command in ["diff", "deploy -q"] {
        let refused = stack(&lab, command, &renamed);
        assert!(refused.code == 1 && refused.err.contains("--prune"), "{}", refused.err);
    }
    assert_eq!(run(lab.host(1), "service ls --format {{.Name}}"), "shop_db");

    let pruned = stack(&lab, "deploy -q --prune", &renamed);
    assert_eq!((pruned.code, pruned.err.as_str()), (0, ""));
    let writers = || {
        let mut names = Vec::from_iter(log(&lab, 1).lines().map(str::to_owned));
        names.dedup();
        names.len()
    };
    eventually("the new writer", LONG, || Ok(writers() > 1)).unwrap();
    eventually("one container", LONG, || Ok(run(lab.host(1), "ps -q").lines().count() == 1))
        .unwrap();
    assert_eq!(writers(), 2, "their writes are interleaved");

    // The old name goes to a service without the volume, and the rollback gives it back.
    let mut reused =
        json!({ "main": service("data", WRITER), "postgres": service("pgdata", WRITER) });
    reused["postgres"]["deploy"] = json!({ "labels": { "shoal.leave-data": "shop_data" } });
    stack(&lab, "deploy -q", &reused).ok().unwrap();
    eventually("the third writer", LONG, || Ok(writers() > 2)).unwrap();
    assert_eq!(writers(), 3, "their writes are interleaved");
    run(lab.host(1), "stack rollback shop");
    eventually("the fourth writer", LONG, || Ok(writers() > 3)).unwrap();
    assert_eq!(writers(), 4, "their writes are interleaved");

    let refusal = "would start without its data at /data, which is in volume shop_data on h1";
    let diff = stack(&lab, "diff", &json!({ "postgres": service("other", WRITER) }));
    assert!(diff.code == 1 && diff.err.contains(refusal), "{}", diff.err);
    let update = "service update -d --mount-add source=shop_other,target=/data shop_postgres";
    let refused = lab.host(1).attempt(update).unwrap();
    assert!(refused.code == 1 && refused.err.contains(refusal), "{}", refused.err);

    let warning = "gets the new, empty volume shop_other at /data; its data stays in volume \
                   shop_data on h1";
    let allowed = format!("{update} --label-add shoal.leave-data=shop_data");
    let updated = lab.host(1).attempt(&allowed).unwrap();
    assert!(updated.code == 0 && updated.err.contains(warning), "{}", updated.err);
}

#[test]
fn jobs_run_where_the_data_is_and_a_service_that_is_scaled_back_finds_it() {
    let lab = joined(1, 2).unwrap();
    let manager = lab.host(1);
    import_machine(&lab).unwrap();
    let mut database = service("data", WRITER);
    database["depends_on"] = json!({ "seed": { "condition": "service_completed_successfully" } });
    database["deploy"] = json!({ "placement": { "constraints": ["node.hostname==h3"] } });
    let mut services = json!({ "db": database, "seed": job("echo seeded >/data/log") });
    stack(&lab, "deploy -q", &services).ok().unwrap();
    assert!(log(&lab, 3).starts_with("seeded\n"));

    services["dump"] = job("grep -q seeded /data/log");
    stack(&lab, "deploy -q", &services).ok().unwrap();

    run(manager, "service rm shop_seed shop_dump");
    let free = "--constraint-rm node.hostname==h3 --label-rm shoal.depends-on";
    let scaled =
        manager.attempt(&format!("service update -q --replicas 2 {free} shop_db")).unwrap();
    assert!(scaled.err.contains("keeps volume shop_data on h3 for one replica"), "{}", scaled.err);
    let drain = manager.attempt("node drain h3").unwrap();
    assert!(drain.code == 1 && drain.err.contains("scale it to one replica"), "{drain:?}");
    run(manager, "service scale shop_db=1");
    run(manager, "node drain h3");
    manager.wait_for_running("shop_db", 1, LONG).unwrap();
    assert_eq!(run(manager, "exec shop_db /usr/bin/head -n 1 /data/log"), "seeded");
}

#[test]
fn status_names_a_cache_that_prevents_a_failover_and_a_backup_on_the_volumes_disk() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let create = "service create -d --no-resolve-image --name db";
    let data = "--mount source=data,target=/data,volume-label=shoal.copies=1";
    let backups = lab.folder().join("backups");
    fs::create_dir(&backups).unwrap();
    let cache = format!(
        "--mount source=cache,target=/cache,volume-label=shoal.backup={}",
        backups.display()
    );
    let created =
        manager.attempt(&format!("{create} {data} {cache} {}", integration::IMAGE)).unwrap();
    assert!(created.err.contains("also needs volume cache"), "{}", created.err);

    super::volume_failover::wait_for_status(
        manager,
        "its task also needs cache, which has no copy",
    );
    manager.wait_for_running("db", 1, LONG).unwrap();
    run(manager, "volume backup cache");
    super::volume_failover::wait_for_status(manager, "are on the same disk");
}
