//! Checks that writes and confirmed reads stay linearizable while one of three managers is faulty.
//!
//! Each round applies the fault to the leader or to a follower, in turn. `SHOAL_ROUNDS` sets the
//! number of rounds, which is 1 by default. The managers write snapshots all the time, and the
//! history ends with a read of each manager's own files.

mod client;

use std::fs;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use integration::steps::faults::SmallDisk;
use integration::{
    Action, Anomaly, Host, LONG, Lab, SHORT, WriteOutcome, check_linearizable, eventually, joined,
};

use self::client::Register;

/// Longer than an election takes.
const FAULT_TIME: Duration = Duration::from_secs(3);
const CLIENTS_PER_HOST: usize = 2;
const CLIENT_PAUSE: Duration = Duration::from_millis(25);

/// Stops the clients even if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the leader in even rounds, and a follower in odd ones.
fn choose_victim(lab: &Lab, round: usize) -> &Host {
    let leader =
        integration::eventually("a leader", LONG, || lab.host(1).leader().map(Some)).unwrap();
    lab.hosts().iter().find(|host| (host.name() == leader) == round.is_multiple_of(2)).unwrap()
}

/// `fault` gets a host and the round. It breaks the host, calls [`hold`], and repairs it.
fn check_under(lab: &Lab, fault: impl Fn(&Host, usize)) {
    let rounds = std::env::var("SHOAL_ROUNDS").map_or(1, |text| text.parse().unwrap());
    lab.host(1).run("swarm update --snapshot-interval 20").unwrap();
    let register = Register::create(lab.host(1), "register");
    let is_over = AtomicBool::new(false);
    let has_written = [false; 3].map(AtomicBool::new);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        for (host, has_written) in
            lab.hosts().iter().zip(&has_written).flat_map(|it| [it; CLIENTS_PER_HOST])
        {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    has_written.fetch_or(register.update(host), Ordering::Relaxed);
                    std::thread::sleep(CLIENT_PAUSE);
                }
            });
        }
        for round in 0..rounds {
            fault(choose_victim(lab, round), round);
            has_written.iter().for_each(|flag| flag.store(false, Ordering::Relaxed));
            let have_all_written = || has_written.iter().all(|flag| flag.load(Ordering::Relaxed));
            eventually("a write through each manager", LONG, || Ok(have_all_written())).unwrap();

            // A second fault would cost the quorum until the manager votes again, and its former
            // Raft ID has been removed. No command shows that last step.
            let followers = || anyhow::Ok(lab.host(1).run("node ls")?.matches("Reachable").count());
            eventually("three voters", LONG, || Ok(followers()? == 2)).unwrap();
            if round + 1 < rounds {
                hold();
            }
        }
    });
    eventually("one state on all managers", LONG, || register.read_files(lab).map(|()| true))
        .unwrap();

    let history = register.history();
    let count = |wanted: WriteOutcome| {
        let has = |action| matches!(action, Action::Write { outcome, .. } if outcome == wanted);
        history.iter().filter(|operation| has(operation.action)).count()
    };
    println!(
        "{} calls, with {} acknowledged writes and {} without an answer",
        history.len(),
        count(WriteOutcome::Acknowledged),
        count(WriteOutcome::Unknown)
    );
    let reads = history.iter().filter(|it| matches!(it.action, Action::Read(_))).count();
    assert!(reads >= count(WriteOutcome::Acknowledged).max(1), "only {reads} confirmed reads");
    assert_eq!(check_linearizable(&history), Ok(()));
}

fn hold() {
    std::thread::sleep(FAULT_TIME);
}

/// Forms a cluster of hosts that need some preparation first.
fn form_cluster(lab: &Lab) {
    let first = lab.host(1);
    lab.hosts().iter().for_each(|host| host.start().unwrap());
    first.run(&format!("swarm init --advertise-addr {}", first.address())).unwrap();
    lab.hosts()[1..].iter().for_each(|host| host.join(first, "manager").unwrap());
}

#[test]
fn a_killed_manager() {
    check_under(&joined(3, 0).unwrap(), |host, _| {
        host.kill().unwrap();
        hold();
        host.start().unwrap();
    });
}

#[test]
fn a_log_that_loses_its_end() {
    check_under(&joined(3, 0).unwrap(), |host, _| {
        host.kill().unwrap();
        host.lose_end_of_log().unwrap();
        host.start().unwrap();
    });
}

#[test]
fn an_older_copy_of_the_files() {
    check_under(&joined(3, 0).unwrap(), |host, _| {
        host.kill().unwrap();
        host.save_raft_files().unwrap();
        host.start().unwrap();
        hold();

        let before = host.raft_id().unwrap();
        host.kill().unwrap();
        host.revert_raft_files().unwrap();
        host.start().unwrap();
        eventually("the manager to rejoin", LONG, || Ok(host.raft_id()? != before)).unwrap();
    });
}

#[test]
fn a_frozen_manager() {
    check_under(&joined(3, 0).unwrap(), |host, _| {
        host.freeze().unwrap();
        hold();
        host.thaw().unwrap();
    });
}

#[test]
fn a_partition() {
    check_under(&joined(3, 0).unwrap(), |host, _| {
        host.cut().unwrap();
        hold();
        host.reconnect().unwrap();
    });
}

#[test]
fn a_one_way_partition() {
    let lab = joined(3, 0).unwrap();
    check_under(&lab, |host, round| {
        // Dropping all packets in one direction would stall TCP in both. Instead, the host can't
        // call the others, or they can't call it.
        let port = if round % 4 < 2 { "sport" } else { "dport" };
        let chain = format!("type filter hook input priority -300; tcp {port} 2377 drop;");
        let table = format!("table inet fault {{ chain input {{ {chain} }}; }}");
        host.inside("nft", &[&table]).unwrap().ok().unwrap();
        hold();
        host.inside("nft", &["delete table inet fault"]).unwrap().ok().unwrap();
    });
}

#[test]
fn a_full_disk() {
    let lab = Lab::new(3).unwrap();
    let disks: Vec<SmallDisk<'_>> =
        lab.hosts().iter().map(|it| SmallDisk::below(it, 256)).collect();
    form_cluster(&lab);
    check_under(&lab, |host, _| {
        let disk = &disks[lab.hosts().iter().position(|it| it.name() == host.name()).unwrap()];
        disk.fill();
        hold();
        disk.free_space();
    });
}

#[test]
fn a_slow_disk() {
    check_under(&joined(3, 0).unwrap(), |host, _| {
        let calls = "fsync,fdatasync";
        let output = Command::new("timeout")
            .args([
                &FAULT_TIME.as_secs().to_string(),
                "strace",
                "-f",
                "-e",
                &format!("trace={calls}"),
            ])
            .args(["-e", &format!("inject={calls}:delay_exit=800000")])
            .args(["-p", &host.pid().unwrap().to_string()])
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let trace = String::from_utf8_lossy(&output.stderr);
        assert!(trace.contains("(DELAYED)"), "{trace}");
    });
}

#[test]
fn a_disk_that_hangs() {
    let lab = Lab::new(3).unwrap();
    lab.hosts().iter().for_each(|host| host.mount_data_disk().unwrap());
    form_cluster(&lab);
    check_under(&lab, |host, _| {
        let other = lab.hosts().iter().find(|it| it.name() != host.name()).unwrap();
        let _stalled = host.stall_disk().unwrap();
        eventually("another leader", LONG, || Ok(other.leader()? != host.name())).unwrap();
        hold();
    });
}

#[test]
fn a_clock_that_jumps_forward_and_back() {
    let lab = Lab::new(3).unwrap();
    let set_offset = |host: &Host, offset: &str| {
        fs::write(host.folder().join("clock.new"), offset).unwrap();
        fs::rename(host.folder().join("clock.new"), host.folder().join("clock")).unwrap();
    };
    for host in lab.hosts() {
        set_offset(host, "+0");
        host.set_wrapper_command(&[
            "env",
            "LD_PRELOAD=/usr/$LIB/faketime/libfaketime.so.1",
            "FAKETIME_NO_CACHE=1",
            "FAKETIME_DONT_FAKE_MONOTONIC=1",
            &format!("FAKETIME_TIMESTAMP_FILE={}", host.folder().join("clock").display()),
        ]);
    }
    form_cluster(&lab);
    check_under(&lab, |host, _| {
        let day = || {
            let info = host.docker(lab.folder(), &["info", "--format", "{{.SystemTime}}"]).unwrap();
            info.ok().unwrap()[.."2000-01-01".len()].to_owned()
        };
        let today = day();
        set_offset(host, "+2d");
        assert_ne!(day(), today);
        hold();
        set_offset(host, "+0");
    });
}

#[test]
fn the_checker_rejects_the_stale_reads_of_an_isolated_manager() {
    let lab = joined(3, 0).unwrap();
    let register = Register::create(lab.host(1), "register");
    let leader = choose_victim(&lab, 0);
    let follower = choose_victim(&lab, 1);
    eventually("the follower's copy", SHORT, || {
        follower.cut()?;
        let has_copy = register.read(follower, true).is_some_and(|read| read.is_unconfirmed);
        if !has_copy {
            follower.reconnect()?;
            register.update(follower);
        }
        Ok(has_copy)
    })
    .unwrap();
    eventually("a write", SHORT, || Ok(register.update(leader))).unwrap();
    register.read(follower, true).unwrap();
    let result = check_linearizable(&register.history());
    assert!(matches!(result, Err(Anomaly::OutOfOrder { .. })), "{result:?}");
}
