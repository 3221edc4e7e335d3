//! A primary whose daemon stops or whose disk is missing loses no more than it may.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use integration::steps::advice::follow_advice;
use integration::steps::cli::run;
use integration::steps::sites::{current_path, is_long_run};
use integration::{
    Host, LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, Sites, Uplink, eventually, import_machine,
    joined,
};

/// Notes how many bytes it found, and then keeps appending.
const WRITER: &str = "cat /data/log | wc -c >>/data/found; \
                      trap exit TERM; while echo x >>/data/log; do sleep 0.05; done";

const PRECIOUS: &str = "the only record of something";

pub(crate) fn directory(host: &Host) -> PathBuf {
    host.data_dir().join("volumes/data/_data")
}

fn written(host: &Host) -> u64 {
    fs::metadata(directory(host).join("log")).map_or(0, |file| file.len())
}

fn is_writing(host: &Host) -> bool {
    let before = written(host);
    sleep(Duration::from_millis(700));
    written(host) > before
}

pub(crate) fn wait_for_column(manager: &Host, column: &str, is_met: impl Fn(&str) -> bool) {
    eventually(column, LONG, || {
        let output = manager.volume_column("data", column)?.concat();
        anyhow::ensure!(is_met(&output), "{output}");
        Ok(true)
    })
    .unwrap();
}

pub(crate) fn status(manager: &Host) -> String {
    manager.attempt("status").unwrap().out
}

pub(crate) fn wait_for_status(manager: &Host, text: &str) {
    eventually(text, LONG, || {
        let output = status(manager);
        anyhow::ensure!(output.contains(text), "{output}");
        Ok(true)
    })
    .unwrap();
}

pub(crate) fn wait_for_copy(manager: &Host, standby: &Host) {
    wait_for_column(manager, "Copy", |copy| {
        copy.starts_with(standby.name()) && copy.contains(" old")
    });
}

/// Starts the service `app` on `primary`, which must have the volume `data` already.
pub(crate) fn create(lab: &Lab, primary: &Host, labels: &[&str], options: &[&str]) {
    import_machine(lab).unwrap();
    wait_for_column(lab.host(1), "Node", |node| node == primary.name());
    let mount = [&["--mount=source=data,target=/data"], labels].concat().join(",volume-label=");
    let head = ["service", "create", "-d", "--name", "app", "--no-resolve-image", &mount];
    let rest = [MACHINE_MOUNT, MACHINE_IMAGE, "/bin/sh", "-c", WRITER];
    lab.host(1).shoal(&[&head, options, &rest].concat()).unwrap().ok().unwrap();
    eventually("the first write", LONG, || Ok(written(primary) > 0)).unwrap();
}

#[test]
fn a_task_is_paused_without_its_daemon_and_an_orderly_stop_loses_nothing() {
    let lab = joined(1, 2).unwrap();
    let [manager, primary, standby] = [1, 2, 3].map(|number| lab.host(number));
    run(primary, "volume create data");
    create(&lab, primary, &["shoal.copies=1", "shoal.max-loss=8s"], &[]);
    let wait_until_guarded = || {
        wait_for_column(manager, "Copy", |copy| copy.starts_with("h3, ") && copy.ends_with(" old"));
        // The status passes through "not ready" on the way.
        sleep(Duration::from_millis(1_500));
        wait_for_column(manager, "Status", str::is_empty);
    };
    wait_until_guarded();
    let task = manager.running_tasks("app").unwrap().remove(0).id;

    primary.kill().unwrap();
    eventually("the pause", LONG, || Ok(!is_writing(primary))).unwrap();
    primary.start().unwrap();
    eventually("the task to resume", LONG, || Ok(is_writing(primary))).unwrap();
    assert_eq!(manager.running_tasks("app").unwrap()[0].id, task, "it was paused, not killed");
    assert!(!run(primary, "ps").contains("Paused"));

    wait_until_guarded();
    primary.stop().unwrap();
    let confirmed = written(primary);
    eventually("the failover", LONG, || Ok(directory(standby).join("found").exists())).unwrap();
    eventually("the new task's note", LONG, || {
        let found = fs::read_to_string(directory(standby).join("found"))?;
        anyhow::ensure!(found.lines().last() == Some(&confirmed.to_string()), "{found:?}");
        Ok(true)
    })
    .unwrap();
    assert_eq!(written(primary), confirmed);
    assert!(!status(manager).contains("dismiss-loss"));
    assert!(run(manager, "explain service app").contains("nothing was lost"));
}

#[test]
fn an_unmounted_disk_is_missing_data_and_prune_and_scaling_leave_it_alone() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let target = lab.folder().join("backups");
    run(host, &format!("volume create --label shoal.backup={} data", target.display()));
    let disk = lab.folder().join("disk");
    fs::create_dir(&disk).unwrap();
    let mount = || {
        let status = Command::new("mount").arg("--bind").arg(&disk).arg(directory(host)).status();
        assert!(status.unwrap().success());
    };
    let unmount = || Command::new("umount").arg("-l").arg(directory(host)).status().unwrap();
    mount();
    create(&lab, host, &[], &["--mount=target=/data/inner"]);
    wait_for_column(host, "Status", |output| output.contains("/data/inner are not protected"));
    let rejection = host.shoal(&["service", "scale", "-d", "app=2"]).unwrap().failure().unwrap();
    assert!(rejection.contains("only one writer"), "{rejection}");

    run(host, "service scale app=0");
    eventually("the container to go", LONG, || Ok(run(host, "ps -aq").is_empty())).unwrap();
    run(host, "volume prune --all --force");
    assert_eq!(run(host, "volume ls -q"), "data");

    assert!(unmount().success());
    wait_for_column(host, "Status", |output| output.contains("is not mounted"));
    run(host, "service scale -d app=1");
    eventually("the task's reason", LONG, || {
        Ok(run(host, "explain service app").contains("the data of its volume data is missing"))
    })
    .unwrap();
    assert_eq!(fs::read_dir(directory(host)).unwrap().count(), 0);
    mount();
    eventually("the task", LONG, || Ok(is_writing(host))).unwrap();
    unmount();
}

/// Starts `app` on h2 with its standby on h3, and waits until the copy has the file `precious`.
fn replicated(labels: &[&str]) -> Lab {
    let lab = joined(1, 2).unwrap();
    let [manager, primary] = [1, 2].map(|number| lab.host(number));
    run(manager, "node update --availability pause h1");
    run(primary, "volume create data");
    fs::write(directory(primary).join("precious"), PRECIOUS).unwrap();
    create(&lab, primary, &[&["shoal.copies=1"], labels].concat(), &[]);
    wait_for_column(manager, "Copy", |copy| copy.starts_with("h3, ") && copy.ends_with(" old"));
    lab
}

#[test]
fn a_restore_of_lost_data_does_not_overwrite_the_copy_of_a_standby_that_was_down() {
    let share = tempfile::tempdir().unwrap();
    let lab = replicated(&[&format!("shoal.backup={}", share.path().display())]);
    let [manager, primary, standby] = [1, 2, 3].map(|number| lab.host(number));
    let precious = directory(primary).join("precious");
    standby.kill().unwrap();
    wait_for_column(manager, "Status", |status| status.contains("is down"));
    // From here on only the standby has the file.
    fs::remove_file(precious).unwrap();
    run(manager, "volume backup data");
    fs::rename(directory(primary), lab.folder().join("lost")).unwrap();
    wait_for_column(manager, "Status", |status| status.contains("its data is missing"));
    wait_for_status(manager, "`shoal volume restore data`");
    run(manager, "volume restore data");

    standby.start().unwrap();
    let retained = standby.data_dir().join("volumes").join(standby.retained_volume().unwrap());
    assert_eq!(fs::read_to_string(retained.join("_data/precious")).unwrap(), PRECIOUS);
}

#[test]
fn damage_that_only_the_promotion_finds_is_shown() {
    let lab = replicated(&[]);
    let [manager, primary, standby] = [1, 2, 3].map(|number| lab.host(number));
    fs::rename(directory(primary), lab.folder().join("lost")).unwrap();
    // The standby now waits for its lease promise to expire.
    wait_for_column(manager, "Status", |status| status.contains("starting on h3"));
    let copy = fs::read_dir(standby.data_dir().join("volumes/.copies")).unwrap().next().unwrap();
    for object in fs::read_dir(copy.unwrap().path().join(".copy/objects")).unwrap() {
        let path = object.unwrap().path();
        if fs::read(&path).unwrap() == PRECIOUS.as_bytes() {
            fs::write(path, "").unwrap();
        }
    }
    wait_for_column(manager, "Status", |status| status.contains("a copy with 1 damaged blocks"));

    wait_for_status(manager, "`shoal volume dismiss-loss data`");
    follow_advice(&lab, manager, "writes-lost");
    assert!(!status(manager).contains("dismiss-loss"));
}

#[test]
fn a_host_that_shuts_down_hands_its_volume_to_the_standby() {
    let lab = replicated(&[]);
    let [manager, primary, standby] = [1, 2, 3].map(|number| lab.host(number));
    run(manager, "node update --availability active h1");
    let confirmed = written(primary);

    run(primary, "system stop");
    assert!(written(standby) >= confirmed);
    primary.kill().unwrap();
    eventually("the new task", LONG, || Ok(is_writing(standby))).unwrap();

    // The only manager would be a poor standby, so the volume waits for the host to return.
    sleep(Duration::from_secs(4));
    assert!(manager.volume_column("data", "Copy").unwrap().concat().contains("none yet"));

    primary.start().unwrap();
    wait_for_copy(manager, primary);
    assert_eq!(run(primary, "volume ls -q"), "", "nothing is retained");
    assert!(!status(manager).contains("dismiss-loss"));
}

#[test]
fn a_primary_that_has_lost_its_task_database_keeps_its_task() {
    if !integration::steps::sites::is_long_run() {
        return;
    }
    let lab = replicated(&[]);
    let primary = lab.host(2);
    let before = integration::containers(primary).unwrap();

    primary.stop().unwrap();
    fs::remove_file(primary.data_dir().join("swarm/tasks.db")).unwrap();
    primary.start().unwrap();

    // Only the claimed task's loop can renew its lease.
    sleep(types::volume_policy::LEASE.as_duration() + Duration::from_secs(3));
    assert_eq!(integration::containers(primary).unwrap(), before);
    assert!(is_writing(primary));
}

#[test]
fn a_primary_and_its_standby_reconnect_without_a_manager() {
    let lab = replicated(&["shoal.max-loss=6s"]);
    let [manager, primary, standby] = [1, 2, 3].map(|number| lab.host(number));
    manager.cut().unwrap();

    for restarted in [standby, primary] {
        restarted.kill().unwrap();
        restarted.start().unwrap();
        wait_for_sync(primary, standby, &format!("{} has restarted", restarted.name()));
        eventually("the task", LONG, || Ok(is_writing(primary))).unwrap();
    }
}

/// Adds a file with this text to the volume, and waits until the standby has received it.
pub(crate) fn wait_for_sync(primary: &Host, standby: &Host, text: &str) {
    fs::write(directory(primary).join(text), text).unwrap();
    eventually(text, LONG, || {
        let mut grep = Command::new("grep");
        grep.args(["-rqs", "--include=state", text])
            .arg(standby.data_dir().join("volumes/.copies"));
        Ok(grep.status()?.success())
    })
    .unwrap();
}

#[test]
fn a_former_standby_retains_the_writes_that_a_rollback_has_undone() {
    let lab = replicated(&["shoal.max-loss=6s"]);
    let [manager, primary, standby] = [1, 2, 3].map(|number| lab.host(number));
    let volume = primary.data_dir().join("volumes/data");
    let snapshot = lab.folder().join("snapshot");
    run(manager, "service scale app=0");
    assert!(Command::new("cp").arg("-a").args([&volume, &snapshot]).status().unwrap().success());
    wait_for_sync(primary, standby, "newer");

    standby.kill().unwrap();
    primary.kill().unwrap();
    fs::rename(&volume, lab.folder().join("undone")).unwrap();
    fs::rename(snapshot, volume).unwrap();
    primary.start().unwrap();
    run(manager, "node update --availability active h1");
    run(manager, "node update --availability drain h3");
    wait_for_copy(manager, manager);

    standby.start().unwrap();
    let retained = standby.retained_volume().unwrap();
    assert!(standby.data_dir().join("volumes").join(&retained).join("_data/newer").exists());
    wait_for_status(manager, &retained);
}

#[test]
fn two_homes_keep_replicating_while_the_only_manager_is_unreachable() {
    if !is_long_run() {
        return;
    }
    let sites = Sites::new(&[Uplink::Open, Uplink::Home, Uplink::Home]).unwrap();
    sites.form_cluster().unwrap();
    let [manager, primary, standby] = [1, 2, 3].map(|number| sites.lab.host(number));
    run(manager, "node update --availability drain h1");
    run(primary, "volume create data");
    create(&sites.lab, primary, &["shoal.copies=1", "shoal.max-loss=8s"], &[]);
    wait_for_column(manager, "Copy", |copy| copy.starts_with("h3, ") && copy.ends_with(" old"));
    eventually("a direct path", LONG, || Ok(current_path(primary, standby) == "direct")).unwrap();

    sites.filter_internet("ip daddr 198.18.1.2 drop").unwrap();
    sleep(Duration::from_secs(25));
    assert!(is_writing(primary));
    assert!(!primary.log().contains("relaying through the leader"));

    standby.kill().unwrap();
    standby.start().unwrap();
    wait_for_sync(primary, standby, "through the tunnel");
    eventually("the task", LONG, || Ok(is_writing(primary))).unwrap();
}

#[test]
fn a_task_keeps_writing_if_its_standby_fails_right_after_a_sync() {
    if !testkit::is_long_run() {
        return testkit::skip("set SHOAL_LONG_TESTS=1 to wait out max-loss");
    }
    let lab = joined(1, 2).unwrap();
    let [manager, primary, standby] = [1, 2, 3].map(|number| lab.host(number));
    run(primary, "volume create data");
    create(&lab, primary, &["shoal.copies=1"], &[]);
    wait_for_copy(manager, standby);

    let syncs = || primary.log().matches("sync confirmed").count();
    let before = syncs();
    eventually("two more syncs", LONG, || Ok(syncs() > before + 1)).unwrap();
    standby.cut().unwrap();

    // The deadline of the sync before the last one has passed by then.
    sleep(Duration::from_secs(20));
    assert!(is_writing(primary));
}
