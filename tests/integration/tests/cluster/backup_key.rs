//! A volume's backups can be restored with only their password and their target.

use std::fs;

use integration::steps::advice::follow_advice;
use integration::steps::cli::run;
use integration::{Host, IMAGE, LONG, booted, eventually, load_image};

#[test]
fn the_password_comes_before_the_first_backup_and_is_enough_for_a_new_cluster() {
    let lab = booted(2).unwrap();
    load_image(&lab).unwrap();
    let [old, new] = [1, 2].map(|number| lab.host(number));
    let label = format!("shoal.backup={}/share", lab.folder().display());
    let create = format!(
        "service create --name db --mount source=data,target=/data,volume-label={label} {IMAGE}"
    );
    let rows = |host: &Host| host.data_dir().join("volumes/data/_data/rows");
    let init = |host: &Host| run(host, &format!("swarm init --advertise-addr {}", host.address()));
    init(old);

    let create_volume = format!("volume create --label {label} data");
    let container = format!("create --mount source=data,target=/data,volume-label={label} {IMAGE}");
    for command in [&create, &create_volume, &container] {
        let refusal = old.attempt(command).unwrap().failure().unwrap();
        assert!(refusal.contains("`shoal volume backups --key`"), "{command}: {refusal}");
    }
    assert_eq!(run(old, "service ls -q") + &run(old, "volume ls -q"), "");

    // A worker sets the labels of its own volumes without asking the managers.
    new.join(old, "worker").unwrap();
    run(new, &format!("volume create --label {label} other"));
    let password = lab.folder().join("password");
    fs::write(&password, follow_advice(&lab, old, "backup-at-risk")).unwrap();
    run(new, "swarm leave");
    run(new, "volume rm other");
    init(new);

    run(old, &create_volume);
    fs::write(rows(old), "committed").unwrap();
    run(old, &create);
    eventually("the first backup", LONG, || Ok(!old.run("volume backups -q data")?.is_empty()))
        .unwrap();
    run(old, "swarm leave --force");

    run(new, &format!("volume backups --use-key {}", password.display()));
    run(new, &create);
    // No backup of the new, empty volume may hide the old one.
    let is_reported = || Ok(new.attempt("status")?.out.contains("`shoal volume restore data`"));
    eventually("the advice to restore", LONG, is_reported).unwrap();
    assert_eq!(run(new, "volume backups -q data").lines().count(), 1);
    run(new, "volume backup data");
    eventually("the restore", LONG, || new.run("volume restore data").map(|_| true)).unwrap();
    assert_eq!(fs::read_to_string(rows(new)).unwrap(), "committed");
}

#[test]
fn a_backup_to_a_share_that_was_mounted_late_does_not_hide_the_lost_clusters() {
    let lab = booted(2).unwrap();
    load_image(&lab).unwrap();
    let [old, new] = [1, 2].map(|number| lab.host(number));
    let [share, unmounted, password] = ["share", "away", "key"].map(|it| lab.folder().join(it));
    let rows = |host: &Host| host.data_dir().join("volumes/data/_data/rows");
    let deploy = |host: &Host| {
        let mount =
            format!("source=data,target=/data,volume-label=shoal.backup={}", share.display());
        run(host, &format!("service create --name db --mount {mount} {IMAGE}"));
        eventually("a backup", LONG, || Ok(!host.run("volume backups -q data")?.is_empty()))
            .unwrap();
    };
    for host in [old, new] {
        run(host, &format!("swarm init --advertise-addr {}", host.address()));
    }

    fs::write(&password, run(old, "volume backups --key")).unwrap();
    deploy(old);
    fs::write(rows(old), "committed").unwrap();
    eventually("its data", LONG, || old.run("volume backup data").map(|_| true)).unwrap();
    run(old, "swarm leave --force");
    fs::rename(&share, &unmounted).unwrap();

    // The user follows the README at first, and only then remembers the old password.
    let own = run(new, "volume backups --key");
    deploy(new);
    let expect_refusal = |advice: &str| {
        let is_refused = || {
            let output = new.attempt("volume restore data")?;
            assert_ne!(output.code, 0, "an empty backup was restored: {output:?}");
            Ok(output.err.contains(advice))
        };
        eventually("the refusal", LONG, is_refused).unwrap();
    };
    expect_refusal("--use-key");
    run(new, &format!("volume backups --use-key {}", password.display()));
    expect_refusal("cluster's, mount the share");

    let back_up = |options: &str| {
        let line = format!("volume backup {options} data");
        eventually("the backup", LONG, || new.run(&line).map(|_| true)).unwrap();
    };
    back_up("");
    expect_refusal("cluster's, mount the share");
    let passwords = run(new, "volume backups --key");
    assert_eq!(passwords, format!("{}\n{own}", fs::read_to_string(&password).unwrap()));
    let database = Vec::from_iter(fs::read_dir(new.data_dir().join("swarm")).unwrap().flatten());
    let files = Vec::from_iter(database.iter().filter_map(|it| fs::read(it.path()).ok()));
    assert!(files.iter().any(|bytes| String::from_utf8_lossy(bytes).contains("shoal.backup")));
    assert!(!files.iter().any(|bytes| String::from_utf8_lossy(bytes).contains(&own)));
    fs::rename(&share, lab.folder().join("mount-point")).unwrap();
    fs::rename(&unmounted, &share).unwrap();
    back_up("--new-repository");
    back_up("");
    let report = eventually("the restore", LONG, || new.run("volume restore data").map(Some));
    assert!(report.unwrap().contains("made by another cluster"));
    assert_eq!(fs::read_to_string(rows(new)).unwrap(), "committed");
}
