//! A manager inspects, removes, moves and restores the volumes of any node.

use std::fs;
use std::path::PathBuf;

use integration::steps::cli::run;
use integration::{Host, LONG, MACHINE_IMAGE, MACHINE_MOUNT, eventually, import_machine, joined};

fn refused(host: &Host, line: &str, words: &str) {
    let error = host.attempt(line).unwrap().failure().unwrap();
    assert!(error.contains(words), "{line}: {error}");
}

fn file(host: &Host, volume: &str, name: &str) -> PathBuf {
    host.data_dir().join("volumes").join(volume).join("_data").join(name)
}

fn rows(host: &Host, volume: &str) -> String {
    fs::read_to_string(file(host, volume, "rows")).unwrap_or_default()
}

/// Creates a volume that no service knows, and waits until the manager lists it.
fn fill(manager: &Host, host: &Host, volume: &str, options: &str) {
    run(host, &format!("volume create {options}{volume}"));
    fs::write(file(host, volume, "rows"), format!("{volume} of {}", host.name())).unwrap();
    let is_listed = || Ok(manager.volume_column(volume, "Node")?.contains(&host.name().into()));
    eventually("the volume's report", LONG, is_listed).unwrap();
}

fn retained_name(output: &str) -> &str {
    output.split([' ', ';', '\n']).find(|word| word.contains(".kept-")).unwrap()
}

#[test]
fn a_name_reaches_another_node_only_if_it_is_unambiguous() {
    let lab = joined(1, 2).unwrap();
    let [manager, second, third] = [1, 2, 3].map(|number| lab.host(number));
    lab.hosts().iter().for_each(|host| fill(manager, host, "data", ""));

    assert_eq!(run(manager, "volume inspect --format {{.Node}} --node h3 data").trim(), "h3");
    refused(manager, "volume move data h1", "--node h2");
    run(manager, "volume rm data");
    assert_eq!([rows(manager, "data"), rows(second, "data")], ["", "data of h2"]);
    for command in ["rm", "inspect"] {
        refused(manager, &format!("volume {command} data"), "--node h3");
        refused(manager, &format!("volume {command} absent"), "no such volume");
        refused(manager, &format!("volume {command} --node h2 absent"), "h2 has no volume absent");
        refused(second, &format!("volume {command} absent"), "no such volume");
    }

    run(manager, "volume rm --node h3 data");
    assert_eq!(rows(third, "data"), "");
    assert_eq!(run(manager, "volume inspect --format {{.Node}} data").trim(), "h2");
    assert!(manager.attempt("volume rm -f data").unwrap().err.contains("--node h2"));

    assert_eq!(run(manager, "volume move data h3").trim(), "data is on h3");
    assert_eq!(rows(third, "data"), "data of h2");
    let is_retired = || Ok(manager.volume_column("data", "Node")? == ["h3"]);
    eventually("the old directory's removal", LONG, is_retired).unwrap();
    run(manager, "volume rm data");
    let is_empty = || Ok(run(manager, "volume ls --cluster -q").is_empty());
    eventually("the record's removal", LONG, is_empty).unwrap();

    // A service's data is remembered after its node has left, until a user removes it.
    import_machine(&lab).unwrap();
    fill(manager, third, "lost", "");
    let create = "service create -d --name=app --no-resolve-image --mount=source=lost,target=/data";
    run(manager, &format!("{create} {MACHINE_MOUNT} {MACHINE_IMAGE} /bin/sleep 1000"));
    eventually("the task", LONG, || Ok(manager.running_tasks("app")?.len() == 1)).unwrap();
    run(manager, "service rm app");
    run(manager, "node rm --force h3");
    assert_eq!(manager.volume_column("lost", "Name").unwrap(), ["lost"]);
    run(manager, "volume rm lost");
    assert!(is_empty().unwrap());
}

#[test]
fn a_backup_of_production_replaces_the_data_of_staging_on_its_own_node() {
    let lab = joined(1, 1).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    import_machine(&lab).unwrap();
    fill(manager, manager, "prod", &format!("--label shoal.backup={}/a ", lab.folder().display()));
    fill(manager, worker, "staging", "");
    let script = "cp /data/rows /data/found; trap exit TERM; while sleep 0.1; do :; done";
    let head = ["service", "create", "-d", "--name=app", "--no-resolve-image", MACHINE_MOUNT];
    let rest = ["--mount=source=staging,target=/data", MACHINE_IMAGE, "/bin/sh", "-c", script];
    manager.shoal(&[&head[..], &rest].concat()).unwrap().ok().unwrap();
    let wait_for_start = |rows: &str| {
        let has_found = || Ok(fs::read_to_string(file(worker, "staging", "found"))? == rows);
        eventually("the task's start", LONG, has_found).unwrap();
    };
    wait_for_start("staging of h2");
    let backup = || manager.attempt("volume backup prod")?.ok().map(|_| true);
    eventually("the backup", LONG, backup).unwrap();

    refused(manager, "volume rm staging", "service app mounts it");
    refused(manager, "volume restore prod --from staging", "staging has no backups");
    refused(manager, "volume restore staging --from prod --at 48h", "the oldest backup is");
    let output = run(manager, "volume restore staging --from prod");
    assert!(output.contains("staging now has the data of prod's backup"), "{output}");
    wait_for_start("prod of h1");

    let retained = retained_name(&output);
    run(manager, &format!("volume move {retained} h1"));
    run(manager, "volume prune --all --force --filter label!=shoal.backup");
    assert_eq!(rows(manager, retained), "staging of h2");
    assert!(manager.volume_column(retained, "Status").unwrap().concat().contains("kept, was"));
    run(manager, &format!("volume move {retained} h2"));
    run(manager, &format!("volume use {retained}"));
    wait_for_start("staging of h2");

    fill(manager, worker, "spare", "");
    let output = run(manager, "volume restore spare --from prod");
    let retained = retained_name(&output);
    assert_eq!([rows(worker, "spare"), rows(worker, retained)], ["prod of h1", "spare of h2"]);
    run(manager, &format!("volume rm {retained}"));
    assert_eq!(rows(worker, retained), "");
}
