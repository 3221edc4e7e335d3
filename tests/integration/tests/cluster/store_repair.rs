//! Tests managers whose Raft files are damaged, or have been replaced with an older copy.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use integration::steps::cli::run;
use integration::{Host, IMAGE, LONG, Webhook, common_state, eventually, joined};

pub(crate) const FORCE: &str = "swarm init --force-new-cluster";

pub(crate) fn create_configs(host: &Host, prefix: &str, count: usize) {
    let file = host.folder().join("config");
    fs::write(&file, "x".repeat(500)).unwrap();
    for number in 0..count {
        let command = format!("config create {prefix}{number} {}", file.display());
        eventually("a write", LONG, || host.run(&command).map(|_| true)).unwrap();
    }
}

/// Waits until the command's output has this text, and returns the output.
pub(crate) fn wait_for_text(host: &Host, command: &str, text: &str) -> String {
    eventually(&format!("`{command}` to say `{text}`"), LONG, || {
        let output = host.attempt(command)?;
        let said = output.out + &output.err;
        anyhow::ensure!(said.contains(text), "{said}");
        Ok(Some(said))
    })
    .unwrap()
}

fn contents(dir: PathBuf) -> BTreeMap<String, Vec<u8>> {
    let read = |entry: fs::DirEntry| {
        (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap())
    };
    fs::read_dir(dir).unwrap().map(|entry| read(entry.unwrap())).collect()
}

fn empty_raft_dir(host: &Host) {
    let names = contents(host.raft_dir()).into_keys();
    names.for_each(|name| fs::remove_file(host.raft_dir().join(name)).unwrap());
}

#[test]
fn a_damaged_manager_rejoins_under_a_new_id_and_raises_an_alert() {
    let lab = joined(3, 0).unwrap();
    let first = lab.host(1);
    let damaged = lab.host(3);
    let webhook = Webhook::serve(first).unwrap();
    run(first, &format!("alert add ops --after 1s --url {}", webhook.url("/")));
    create_configs(first, "c", 10);
    let before = damaged.raft_id().unwrap();

    damaged.stop().unwrap();
    damaged.lose_end_of_log().unwrap();
    let doctor = format!("doctor --data-dir {}", damaged.data_dir().display());
    wait_for_text(damaged, &doctor, "a committed record is damaged");
    damaged.start().unwrap();

    wait_for_text(first, "status", "has been fetched again");
    wait_for_text(first, "node ls -f name=h3 --format {{.ManagerStatus}}", "Reachable");
    assert_ne!(damaged.raft_id().unwrap(), before);
    assert_eq!(damaged.kept_logs().len(), 1);
    eventually("one state", LONG, || common_state(lab.hosts(), None).map(|_| true)).unwrap();
    let is_alert = |body: &String| body.contains("Raft store");
    eventually("an alert", LONG, || Ok(webhook.received("/").iter().any(is_alert))).unwrap();
}

#[test]
fn a_sole_manager_gives_up_damaged_entries_only_when_told_to() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    create_configs(host, "c", 20);
    host.stop().unwrap();
    host.lose_end_of_log().unwrap();
    let mut damaged = contents(host.raft_dir());

    host.start().unwrap();
    wait_for_text(host, "status", "--force-new-cluster --accept-loss");
    let refused = host.attempt(FORCE).unwrap().failure().unwrap();
    assert!(refused.contains("--accept-loss") && refused.contains("entries are lost"), "{refused}");
    assert!(contents(host.raft_dir()) == damaged, "a refusal has changed a file");

    let forced = host.attempt(&format!("{FORCE} --accept-loss")).unwrap();
    assert!(forced.code == 0 && forced.err.contains("later entries are lost"), "{forced:?}");
    // The lost block had between four and eight of the configs.
    let names = run(host, "config ls --format {{.Name}}");
    let kept = names.lines().count();
    assert!((12..=16).contains(&kept), "{names}");
    assert!((0..kept).all(|number| names.lines().any(|it| it == format!("c{number}"))), "{names}");

    damaged.remove("log-spare.wal");
    assert!(contents(host.kept_logs()[0].join("raft")) == damaged, "the originals are not kept");
    wait_for_text(host, "status", "swarm.orphaned-");
}

#[test]
fn a_sole_manager_writes_deleted_files_again_before_it_stops() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    create_configs(host, "c", 3);

    empty_raft_dir(host);
    fs::remove_dir(host.raft_dir()).unwrap();
    host.stop().unwrap();
    host.start().unwrap();
    wait_for_text(host, "config ls", "c2");
    wait_for_text(host, "status", "written again from memory");

    host.stop().unwrap();
    host.save_raft_files().unwrap();
    empty_raft_dir(host);
    let doctor = format!("doctor --data-dir {}", host.data_dir().display());
    wait_for_text(host, &doctor, "the Raft files are missing");
    host.start().unwrap();
    wait_for_text(host, "info", "Put the files back");
    host.stop().unwrap();
    host.revert_raft_files().unwrap();
    host.start().unwrap();
    wait_for_text(host, "config ls", "c2");
}

#[test]
fn a_cluster_whose_managers_all_have_damaged_files_survives_a_shutdown() {
    let lab = joined(3, 0).unwrap();
    create_configs(lab.host(1), "c", 10);
    eventually("one state", LONG, || common_state(lab.hosts(), None).map(|_| true)).unwrap();

    lab.hosts().iter().for_each(empty_raft_dir);
    lab.hosts().iter().for_each(|host| host.stop().unwrap());
    lab.hosts().iter().for_each(|host| host.start().unwrap());

    wait_for_text(lab.host(1), "config ls", "c9");
    assert!(lab.hosts().iter().all(|host| host.kept_logs().is_empty()));
}

#[test]
fn a_manager_whose_files_are_replaced_while_it_runs_keeps_its_later_changes() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    host.save_raft_files().unwrap();
    host.revert_raft_files().unwrap();
    create_configs(host, "c", 3);

    wait_for_text(host, "status", "written again from memory");
    host.kill().unwrap();
    host.start().unwrap();
    wait_for_text(host, "config ls", "c2");
}

#[test]
fn a_manager_without_files_that_was_demoted_returns_as_a_worker() {
    let lab = joined(3, 0).unwrap();
    let emptied = lab.host(3);
    emptied.stop().unwrap();
    empty_raft_dir(emptied);
    eventually("a demotion", LONG, || lab.host(1).run("node demote h3").map(|_| true)).unwrap();

    emptied.start().unwrap();
    wait_for_text(emptied, "info --format {{.Swarm.LocalNodeState}}", "active");
    wait_for_text(lab.host(1), "node ls -f name=h3 --format {{.Status}}", "Ready");
}

#[test]
fn a_stale_manager_names_the_one_that_has_more_instead_of_forcing_a_cluster() {
    let lab = joined(4, 0).unwrap();
    let fresh = lab.host(2);
    let stale = lab.host(4);
    stale.stop().unwrap();
    create_configs(fresh, "c", 3);
    eventually("one state", LONG, || common_state(&lab.hosts()[..3], None).map(|_| true)).unwrap();

    // The two that return keep asking each other for votes, and have a leader on record.
    lab.hosts()[..3].iter().for_each(|host| host.kill().unwrap());
    fresh.start().unwrap();
    stale.start().unwrap();
    let refused = wait_for_text(stale, FORCE, "has changes that this one lacks");
    assert!(refused.contains(&fresh.address().to_string()), "{refused}");

    wait_for_text(fresh, FORCE, "Swarm initialized");
    wait_for_text(fresh, "config ls", "c2");
}

#[test]
fn a_manager_reports_the_entries_that_a_reverted_majority_has_lost() {
    let lab = joined(3, 0).unwrap();
    let (witness, others) = lab.hosts().split_first().unwrap();
    for host in others {
        host.stop().unwrap();
        host.save_raft_files().unwrap();
        host.start().unwrap();
    }
    create_configs(witness, "early", 3);
    eventually("one state", LONG, || common_state(lab.hosts(), None).map(|_| true)).unwrap();

    lab.hosts().iter().for_each(|host| host.stop().unwrap());
    for host in others {
        host.revert_raft_files().unwrap();
        host.start().unwrap();
    }
    create_configs(&others[0], "late", 20);
    witness.start().unwrap();

    wait_for_text(&others[0], "status", "the other managers have lost entries");
    eventually("one state", LONG, || common_state(lab.hosts(), None).map(|_| true)).unwrap();
    assert!(!run(witness, "config ls").contains("early"));
    assert_eq!(witness.kept_logs().len(), 1);
}

#[test]
fn a_reverted_majority_replaces_a_leader_whose_entries_it_refuses() {
    let lab = joined(3, 0).unwrap();
    let (witness, others) = lab.hosts().split_first().unwrap();
    for host in others {
        host.stop().unwrap();
        host.save_raft_files().unwrap();
        host.start().unwrap();
    }
    // Each election raises the term of the witness's last entry, so that it wins the final one.
    for round in 0..6 {
        lab.hosts().iter().for_each(|host| host.kill().unwrap());
        lab.hosts().iter().for_each(|host| host.start().unwrap());
        create_configs(witness, &format!("early{round}-"), 1);
    }
    eventually("one state", LONG, || common_state(lab.hosts(), None).map(|_| true)).unwrap();

    lab.hosts().iter().for_each(|host| host.kill().unwrap());
    for host in others {
        host.revert_raft_files().unwrap();
        host.start().unwrap();
    }
    create_configs(&others[0], "late", 20);
    eventually("one state", LONG, || common_state(others, None).map(|_| true)).unwrap();
    others.iter().for_each(|host| host.kill().unwrap());

    witness.start().unwrap();
    others[0].start().unwrap();
    let is_refused = || Ok(others[0].log().contains("the leader lacks entries"));
    eventually("the refusal", LONG, is_refused).unwrap();
    others[1].start().unwrap();
    wait_for_text(&others[0], "status", "the other managers have lost entries");
    eventually("one state", LONG, || common_state(lab.hosts(), None).map(|_| true)).unwrap();
    assert!(run(witness, "config ls").contains("late19"));
}

#[test]
fn a_manager_ignores_a_reverted_one_that_orders_it_to_be_a_worker() {
    let lab = joined(1, 1).unwrap();
    let [first, second] = [1, 2].map(|number| lab.host(number));
    first.stop().unwrap();
    first.save_raft_files().unwrap();
    first.start().unwrap();
    wait_for_text(first, "node promote h2", "promoted to a manager");
    wait_for_text(first, "node ls", "Reachable");
    create_configs(first, "early", 1);
    lab.hosts().iter().for_each(|host| host.kill().unwrap());

    // The reverted manager repeats its term, and writes other entries with the same IDs.
    first.revert_raft_files().unwrap();
    first.start().unwrap();
    create_configs(first, "late", 20);
    assert!(second.raft_dir().exists());
    second.start().unwrap();

    wait_for_text(first, "info", &format!("on the manager at {}", second.address()));
    let refused = first.attempt(FORCE).unwrap().failure().unwrap();
    assert!(refused.contains("has changes that this one lacks"), "{refused}");
    assert_eq!(second.kept_logs(), Vec::<PathBuf>::new());

    run(second, FORCE);
    wait_for_text(second, "config ls", "early0");
    eventually("h1 to become a worker", LONG, || Ok(!first.raft_dir().exists())).unwrap();
    assert_eq!(first.kept_logs().len(), 1);
}

#[test]
fn a_manager_that_was_demoted_while_it_was_down_keeps_no_log() {
    let lab = joined(3, 0).unwrap();
    let demoted = lab.host(3);
    demoted.stop().unwrap();
    wait_for_text(lab.host(1), "node demote h3", "demoted in the swarm");
    demoted.start().unwrap();

    eventually("the log to go", LONG, || Ok(!demoted.raft_dir().exists())).unwrap();
    assert_eq!(demoted.kept_logs(), Vec::<PathBuf>::new());
}

#[test]
fn a_worker_reports_that_its_only_manager_has_been_reverted() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    manager.stop().unwrap();
    manager.save_raft_files().unwrap();
    manager.start().unwrap();
    create_configs(manager, "c", 40);
    let on_worker = format!("--constraint node.role==worker {IMAGE}");
    run(manager, &format!("service create -q --name before {on_worker}"));

    manager.stop().unwrap();
    manager.revert_raft_files().unwrap();
    manager.start().unwrap();

    let status = wait_for_text(manager, "status", "node h2: it has seen changes");
    assert!(status.contains("--force-new-cluster"), "{status}");
    run(manager, FORCE);
    run(manager, &format!("service create -q --name after {on_worker}"));
    eventually("the report to end", LONG, || {
        Ok(!manager.attempt("status")?.out.contains("it has seen changes"))
    })
    .unwrap();
}

#[test]
fn a_manager_reports_that_it_cannot_store_a_new_unlock_key() {
    let lab = joined(2, 0).unwrap();
    let leader = lab.host(1);
    let blocked = lab.host(2);
    run(leader, "swarm update --autolock");

    // A mount point can't be replaced, so the write fails as it would on a full disk.
    let key = blocked.data_dir().join("swarm/certificates/node.key");
    let is_locked = || Ok(fs::read_to_string(&key)?.starts_with("shoal-locked"));
    eventually("the key to be locked", LONG, is_locked).unwrap();
    let no_text: Option<&str> = None;
    nix::mount::mount(Some(&key), &key, no_text, nix::mount::MsFlags::MS_BIND, no_text).unwrap();

    run(leader, "swarm unlock-key --rotate");
    wait_for_text(leader, "status", "node h2: it cannot store the current unlock key");
    nix::mount::umount(&key).unwrap();
    eventually("the report to end", LONG, || Ok(!leader.attempt("status")?.out.contains("unlock")))
        .unwrap();
}
