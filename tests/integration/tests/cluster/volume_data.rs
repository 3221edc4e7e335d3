//! Checks that a volume's data follows its task, and that replaced data is always retained.

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use integration::steps::cli::save_as_windows;
use integration::steps::metrics::{PORT, Scrape};
use integration::{
    Host, LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, S3_KEY, eventually, import_machine, joined,
};

/// Notes each start and each orderly stop in the volume.
const PROGRAM: &str =
    "trap 'echo stop >>/data/log; exit' TERM; echo start >>/data/log; sleep 999 & wait";

fn ok(host: &Host, line: &str) -> String {
    host.shoal(&line.split(' ').collect::<Vec<_>>()).unwrap().ok().unwrap()
}

fn refused(host: &Host, line: &str, words: &str) {
    let error = host.shoal(&line.split(' ').collect::<Vec<_>>()).unwrap().failure().unwrap();
    assert!(error.contains(words), "{line}: {error}");
}

fn file(host: &Host, volume: &str, name: &str) -> PathBuf {
    host.data_dir().join("volumes").join(volume).join("_data").join(name)
}

fn read(host: &Host, volume: &str, name: &str) -> String {
    fs::read_to_string(file(host, volume, name)).unwrap()
}

fn wait_for_starts(host: &Host, count: usize) {
    eventually(&format!("start {count} on {}", host.name()), LONG, || {
        let log = fs::read_to_string(file(host, "data", "log"))?;
        anyhow::ensure!(log == vec!["start\n"; count].join("stop\n"), "{log:?}");
        Ok(true)
    })
    .unwrap();
}

/// Retries the move, because the leader learns with a delay that an obstacle is gone.
fn move_when_allowed(manager: &Host, to: &Host) {
    let moved = || manager.shoal(&["volume", "move", "data", to.name()])?.ok().map(|_| true);
    eventually("the move", LONG, moved).unwrap();
}

/// Starts the service `app` on the node where its volume `data` is created.
fn create(lab: &Lab, primary: &Host, labels: &[&str]) {
    import_machine(lab).unwrap();
    ok(primary, "volume create data");
    eventually("the volume", LONG, || {
        Ok(lab.host(1).volume_column("data", "Node")? == [primary.name()])
    })
    .unwrap();
    let mount = [&["--mount=source=data,target=/data"], labels].concat().join(",volume-label=");
    let words = "service create -d --name app --no-resolve-image".split(' ');
    let rest = [&mount, MACHINE_MOUNT, MACHINE_IMAGE, "/bin/sh", "-c", PROGRAM];
    lab.host(1).shoal(&words.chain(rest).collect::<Vec<_>>()).unwrap().ok().unwrap();
    wait_for_starts(primary, 1);
}

#[test]
fn data_goes_along_with_a_move_and_a_drain() {
    let lab = joined(1, 2).unwrap();
    let [manager, first, second] = [1, 2, 3].map(|number| lab.host(number));
    create(&lab, first, &[]);
    ok(manager, "service update -d --force app");
    wait_for_starts(first, 2);

    ok(first, &format!("create --name mine -v data:/data {MACHINE_IMAGE} true"));
    refused(manager, "volume move data h3", "container mine");
    ok(first, "rm mine");
    ok(second, "volume create data");
    fs::write(file(second, "data", "log"), "another's").unwrap();
    move_when_allowed(manager, second);
    wait_for_starts(second, 3);
    let kept = second.retained_volume().unwrap();
    ok(second, "volume prune --all --force");
    assert_eq!(read(second, &kept, "log"), "another's");
    eventually("the old folder to go", LONG, || Ok(ok(first, "volume ls -q").is_empty())).unwrap();

    ok(manager, "node update --availability pause h2");
    ok(manager, "node update --availability drain h3");
    wait_for_starts(manager, 4);
    eventually("the line of info", LONG, || {
        Ok(ok(manager, "info").contains("Volumes: 1, 1 more kept, without copy and backup: data"))
    })
    .unwrap();
}

fn wait_for_column(manager: &Host, column: &str, words: &str) {
    eventually(words, LONG, || {
        let output = manager.volume_column("data", column)?.concat();
        anyhow::ensure!(output.contains(words), "{output}");
        Ok(true)
    })
    .unwrap();
}

#[test]
fn an_empty_primary_starts_no_task_and_does_not_wipe_the_copy() {
    let lab = joined(1, 1).unwrap();
    let standby = lab.host(1);
    let primary = lab.host(2);
    ok(primary, "volume create data");
    fs::write(file(primary, "data", "precious"), "all there").unwrap();
    create(&lab, primary, &["shoal.copies=1"]);
    wait_for_column(standby, "Copy", "old");
    // Both, so that there is no failover however long this takes.
    standby.kill().unwrap();
    primary.pull_plug().unwrap();
    primary.start_without_volumes().and_then(|()| standby.start()).unwrap();
    eventually("the task's reason", LONG, || {
        Ok(ok(standby, "explain service app").contains("the data of its volume data is missing"))
    })
    .unwrap();
    refused(standby, "volume move data h1", "its data is missing");
    assert_eq!(ok(primary, "volume ls -q"), "");

    ok(primary, "volume create data");
    let kept = standby.retained_volume().unwrap();
    eventually("its report", LONG, || Ok(standby.volume_column(&kept, "Node")? == ["h1"])).unwrap();
    ok(standby, &format!("volume use {kept}"));
    assert_eq!(read(standby, "data", "precious"), "all there");
}

#[test]
fn an_unused_volume_survives_a_lost_directory_but_not_its_removal_and_has_metrics() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    manager.stop().unwrap();
    manager.set_daemon_options(&["--metrics-addr", &format!("0.0.0.0:{PORT}")]);
    manager.start().unwrap();
    let metric = |name: &str, node| {
        let labels = [("volume", "data"), ("node", node)];
        Scrape::of(manager, manager).unwrap().value(&format!("shoal_volume_{name}"), &labels)
    };
    let labels = "--label shoal.copies=1 --label shoal.max-loss=6s --label shoal.backup";
    ok(worker, &format!("volume create {labels}={}/backups data", lab.folder().display()));
    wait_for_column(manager, "Copy", "old");
    assert_eq!((metric("backup_age_seconds", "h2"), metric("loss_seconds", "h2")), (None, None));
    let started = Instant::now();
    let mut count = 0;
    ok(manager, "volume backup data");
    eventually("a round with the file", LONG, || {
        count += 1;
        fs::write(lab.folder().join("next"), format!("{count:1000}"))?;
        fs::rename(lab.folder().join("next"), file(worker, "data", "precious"))?;
        Ok(metric("round_bytes", "h2") == Some(1_000.0))
    })
    .unwrap();
    for name in ["copy_age_seconds", "backup_age_seconds", "pause_seconds"] {
        assert!(metric(name, "h2").unwrap() <= started.elapsed().as_secs_f64(), "{name}");
    }

    fs::rename(worker.data_dir().join("volumes/data"), lab.folder().join("gone")).unwrap();
    wait_for_column(manager, "Status", "its data is missing on h2");
    assert_eq!(metric("attention", "h2"), Some(1.0));
    ok(manager, "volume start data --accept-loss");
    assert_eq!(read(manager, "data", "precious").len(), 1_000);
    assert!(
        (1.0..started.elapsed().as_secs_f64()).contains(&metric("loss_seconds", "h1").unwrap())
    );

    wait_for_column(manager, "Copy", "old");
    ok(manager, "volume rm data");
    eventually("the copy and the record to go", LONG, || {
        let count = |host: &Host, dir| fs::read_dir(host.data_dir().join(dir)).map(Iterator::count);
        let left = count(worker, "volumes/.copies")? + count(manager, "volumes/.tombstones")?;
        Ok(left == 0 && ok(manager, "volume ls --cluster -q").is_empty())
    })
    .unwrap();
}

#[test]
fn a_start_without_data_retains_an_unrelated_directory_once_it_is_idle() {
    let lab = joined(1, 1).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    ok(manager, "node update --availability pause h1");
    create(&lab, worker, &["shoal.follow-volume=on"]);
    wait_for_starts(worker, 1);
    let other = format!("run -d --name other -v data:/data {MACHINE_MOUNT} {MACHINE_IMAGE}");
    ok(manager, &format!("{other} /bin/sleep 999"));

    fs::write(file(manager, "data", "unrelated"), "").unwrap();
    let record =
        || fs::read_to_string(manager.data_dir().join("volumes/data/volume.json")).unwrap();
    let original = record();

    worker.kill().unwrap();
    ok(manager, "node rm --force h2");
    ok(manager, "node update --availability active h1");
    std::thread::scope(|scope| {
        scope.spawn(|| manager.shoal(&["volume", "start", "data", "--accept-loss"]));
        wait_for_column(manager, "Status", "container other");
        let while_in_use = (record(), file(manager, "data", "log").exists());
        ok(manager, "rm -f other");
        assert_eq!(while_in_use, (original, false));
    });
    wait_for_starts(manager, 1);
    let retained = ok(manager, "volume ls -q -f name=.kept-");
    let has_it = [retained.trim(), "data"].map(|name| file(manager, name, "unrelated").exists());
    assert_eq!(has_it, [true, false]);
}

#[test]
fn services_with_one_volume_name_each_follow_replicate_and_back_up_their_own() {
    let lab = joined(1, 2).unwrap();
    let [manager, second, third] = [1, 2, 3].map(|number| lab.host(number));
    let backup = format!("shoal.backup={}/backups", lab.folder().display());
    create(&lab, manager, &[&backup]);
    let mount = ["--mount=source=data,target=/data", &backup, "shoal.copies=1"];
    let mount = mount.join(",volume-label=");
    let words = "service create -d --name db --no-resolve-image --constraint node.hostname==h2";
    let rest = [&mount, MACHINE_MOUNT, MACHINE_IMAGE, "/bin/sh", "-c", PROGRAM];
    manager.shoal(&words.split(' ').chain(rest).collect::<Vec<_>>()).unwrap().ok().unwrap();
    wait_for_starts(second, 1);
    for (host, owner) in [(manager, "app"), (second, "db")] {
        fs::write(file(host, "data", "owner"), owner).unwrap();
    }

    ok(manager, "service update -d --force --constraint-rm node.hostname==h2 db");
    wait_for_starts(second, 2);
    for command in ["backup data", "restore data", "move data h3", "start --accept-loss data"] {
        let choices = "--node h1 (used by app) or --node h2 (used by db)";
        refused(manager, &format!("volume {command}"), choices);
    }
    refused(manager, "volume backup data --node h3", "volume data is not on h3");
    refused(manager, "volume move data --node h2 h1", "has a volume with that name there");

    for node in ["h1", "h2"] {
        ok(manager, &format!("volume backup data --node {node}"));
        assert_eq!(
            ok(manager, &format!("volume backups -q data --node {node}")).lines().count(),
            1
        );
    }
    eventually("the copy", LONG, || {
        Ok(manager.volume_column("data", "Copy")?.iter().any(|copy| copy.starts_with("h3, ")))
    })
    .unwrap();
    ok(manager, "volume move data --node h2 h3");
    assert_eq!(read(third, "data", "owner"), "db");

    for (host, owner) in [(manager, "app"), (third, "db")] {
        fs::write(file(host, "data", "owner"), "damaged").unwrap();
        ok(manager, &format!("volume restore data --node {}", host.name()));
        assert_eq!(read(host, "data", "owner"), owner);
    }
}

#[test]
fn a_full_standby_says_so_and_catches_up_later() {
    let lab = joined(1, 1).unwrap();
    let primary = lab.host(1);
    let standby = lab.host(2);
    let disk = standby.data_dir().join("volumes").display().to_string();
    standby
        .inside("mount", &["-t", "tmpfs", "-o", "size=8m", "none", &disk])
        .unwrap()
        .ok()
        .unwrap();
    create(&lab, primary, &["shoal.copies=1", "shoal.max-loss=3s"]);
    wait_for_column(primary, "Copy", "old");
    fs::write(file(primary, "data", "large"), "x".repeat(9 << 20)).unwrap();
    wait_for_column(primary, "Status", "No space left");
    refused(primary, "volume move data h2", "No space left");
    wait_for_starts(primary, 1);
    let large = fs::File::options().write(true).open(file(primary, "data", "large"));
    large.unwrap().set_len(1 << 20).unwrap();
    move_when_allowed(primary, standby);
    wait_for_starts(standby, 2);
    assert!(read(standby, "data", "large") == "x".repeat(1 << 20));
}

/// Starts an S3 server on the host, and creates the secret `key` for it.
pub(crate) fn serve_s3(lab: &Lab, host: &Host) -> bool {
    let Some(credentials) = integration::serve_s3(lab, host).unwrap() else {
        testkit::skip("S3 is replaced by a directory: `./test packages` gets SeaweedFS");
        return false;
    };
    let secret = lab.folder().join("credentials");
    fs::write(&secret, credentials).unwrap();
    save_as_windows(&secret);
    ok(lab.host(1), &format!("secret create key {}", secret.display()));
    true
}

#[test]
fn backups_in_s3_are_restored_by_shoal_and_by_restic() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let primary = lab.host(2);
    let dir = format!("shoal.backup={}/backups", lab.folder().display());
    let (mut labels, repository) = match serve_s3(&lab, primary) {
        true => (
            vec!["shoal.backup=s3://vault/app", "shoal.backup-secret=key"],
            "s3:http://127.0.0.1:8333/vault/app",
        ),
        false => (vec![&*dir], dir.trim_start_matches("shoal.backup=")),
    };
    labels.extend([
        "shoal.backup-before=cp /data/note /data/dump",
        "shoal.backup-schedule=0 0 29 2 *",
    ]);
    create(&lab, primary, &labels);
    refused(manager, "volume backup data", "shoal.backup-before: exit code 1: cp: ");
    assert_eq!(ok(manager, "volume backups -q").trim(), "data");
    for note in ["one", "two"] {
        fs::write(file(primary, "data", "note"), note).unwrap();
        ok(manager, "volume backup data");
    }
    assert_eq!(ok(manager, "volume backups -q"), "");
    fs::write(file(primary, "data", "note"), "three").unwrap();

    let times = ok(manager, "volume backups data --format {{.Time}}");
    ok(manager, &format!("volume restore data --as first --at {}", times.lines().next().unwrap()));
    assert_eq!(read(primary, "first", "dump"), "one");
    refused(manager, "volume restore data --as first", "exists");
    refused(manager, "volume restore data --as other --at 48h", "the oldest backup is");
    wait_for_starts(primary, 1);
    ok(manager, "volume restore data");
    assert_eq!(read(primary, "data", "note"), "two");
    ok(manager, &format!("volume use {}", primary.retained_volume().unwrap()));
    assert_eq!(read(primary, "data", "note"), "three");
    assert_eq!(read(primary, &primary.retained_volume().unwrap(), "note"), "two");
    wait_for_starts(primary, 2);

    let password = format!("RESTIC_PASSWORD={}", ok(manager, "volume backups --key").trim());
    let restic = [S3_KEY[0], S3_KEY[1], &password, "restic", "--no-cache", "-r", repository];
    let restic =
        |args: &[&str]| primary.inside("env", &[&restic, args].concat()).unwrap().ok().unwrap();
    restic(&["check", "--read-data"]);
    let out = lab.folder().join("out");
    restic(&["restore", "latest", "--path", "/data", "--target", out.to_str().unwrap()]);
    assert_eq!(fs::read_to_string(out.join("data/dump")).unwrap(), "two");

    // Without a copy, a lost directory comes back from the backup.
    fs::rename(primary.data_dir().join("volumes/data"), lab.folder().join("gone")).unwrap();
    wait_for_column(manager, "Status", "its data is missing on h2");
    // Without its data, the task could start on either node.
    ok(manager, "node update --availability pause h1");
    let output = ok(manager, "volume start data --accept-loss");
    assert!(output.contains("started empty"), "{output}");
    wait_for_column(manager, "Status", "backups are paused");
    fs::write(file(primary, "data", "note"), "after the loss").unwrap();
    eventually("the task", LONG, || {
        manager.shoal(&["volume", "backup", "data"])?.ok().map(|_| true)
    })
    .unwrap();
    assert!(ok(manager, "volume restore data").contains("made after the volume started empty"));
    assert_eq!(read(primary, "data", "note"), "two");
}
