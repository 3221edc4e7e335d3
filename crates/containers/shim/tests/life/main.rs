//! Tests a container under its shim, without a daemon. This binary is both the test runner and the
//! shim.
//!
//! The tests cover behaviour that only shows while a process runs, joins or exits. They need root,
//! and work on cgroup v1, hybrid and v2. Arguments select tests by part of their name.

#![allow(unsafe_code, clippy::unwrap_used)] // A test: see the lints of the workspace.

mod support;

use std::process::ExitCode;

use shim::launch::{HealthCheckConfig, LaunchExtras};
use shim::oci::{Hook, Rlimit};
use shim::proto::{ShimReport, ShimRequest};
use testkit::eventually;
use testkit::{Test, run_tests};

use crate::support::{Container, ShimInput, script};

const TESTS: &[Test] = &[
    ("the_host_is_hidden_before_exec", the_host_cannot_be_seen),
    ("the_root_mount_makes_syncs_durable", syncs_last),
    ("a_timed_out_check_is_killed_with_its_children", late_checks_end_whole),
    ("a_container_with_groups_of_its_own_is_joined", groups_are_joined),
    ("a_key_press_arrives_once_with_an_init", keys_arrive_once),
    ("processes_get_the_original_open_file_limit", open_files),
    ("a_config_can_be_executed", configs_run),
    ("a_client_disconnect_sends_a_hangup", hang_up),
    ("the_exit_is_reported_although_the_shim_cannot_log", full_log),
    ("the_shim_ignores_stray_signals_but_its_programs_do_not", stray_signals),
];

fn main() -> ExitCode {
    shim::run_if_shim();
    run_tests(TESTS, support::prepare, support::remove)
}

/// Hooks inspect the container's process before its exec: first while it is still privileged, then
/// from inside the container after it has dropped privileges.
fn the_host_cannot_be_seen() {
    let hook = |script: String| {
        let args = ["sh".into(), "-c".into(), script].to_vec();
        let env = vec!["PATH=/usr/bin:/bin".into()];
        vec![Hook { path: "/bin/sh".into(), args, env, timeout: None }]
    };
    let seen = support::top().join("seen");
    let find = r#"pid=$(sed 's/.*"pid":\([0-9]*\).*/\1/')"#;
    let look = format!("{find}; readlink /proc/$pid/fd/* > {}", seen.display());
    let mut given = ShimInput::new("cat /seen; echo nothing else");
    given.config.hooks.create_runtime = hook(look);
    given.config.hooks.start_container =
        hook("ls -l /proc/$PPID/fd | grep /dev/null > /seen; true".into());
    let (_, from_inside) = Container::start(given).wait();
    assert_eq!(from_inside, "nothing else\n");
    let open = std::fs::read_to_string(&seen).unwrap();
    assert!(open.contains("pipe:"), "its own streams: {open}");
    let is_hosts = |line: &&str| {
        ["cgroup", "lock", ".log", "memfd", "/dev/null"].iter().any(|word| line.contains(word))
    };
    assert_eq!(open.lines().filter(is_hosts).collect::<Vec<_>>(), [""; 0]);
}

fn full_log() {
    let mut given = ShimInput::new("sleep 0.3; exit 7");
    given.shim_log = Some("/dev/full".into());
    let container = Container::start(given);
    // The exit record can't replace a directory.
    std::fs::create_dir_all(container.dir().join(shim::files::EXIT)).unwrap();
    assert_eq!(container.wait().0, 7);
}

fn stray_signals() {
    let look = "grep -E 'SigIgn|SigBlk' /proc/self/status";
    let seen = support::top().join("hook-signals");
    let mut given = ShimInput::new(&format!("sleep 0.3; {look}"));
    given.config.hooks.create_runtime = vec![Hook {
        path: "/bin/sh".into(),
        args: ["sh".into(), "-c".into(), format!("exec {look} > {}", seen.display())].to_vec(),
        env: vec!["PATH=/usr/bin:/bin".into()],
        timeout: None,
    }];
    let container = Container::start(given);
    for signal in [libc::SIGTERM, libc::SIGUSR1, libc::SIGALRM, libc::SIGXFSZ, libc::SIGRTMAX()] {
        container.signal_shim(signal);
    }
    let (_, inside) = container.wait();
    let masks = inside + &std::fs::read_to_string(seen).unwrap();
    let masks = masks.lines().map(|line| u64::from_str_radix(&line[8..], 16).unwrap());
    // BusyBox's shell ignores SIGQUIT itself.
    let masks: Vec<u64> = masks.map(|mask| mask & !(1 << (libc::SIGQUIT - 1))).collect();
    assert_eq!(masks, [0; 4]);
}

fn syncs_last() {
    let (code, output) = Container::start(ShimInput::new("grep ' / overlay ' /proc/mounts")).wait();
    assert!(code == 0 && !output.contains("volatile"), "{output}");
}

fn check(text: &str, timeout_ms: u64) -> HealthCheckConfig {
    HealthCheckConfig {
        args: script(text),
        interval_ms: 1_000,
        timeout_ms,
        retries: 3,
        start_period_ms: 0,
        start_interval_ms: 1_000,
    }
}

fn late_checks_end_whole() {
    let mut given = ShimInput::new("sleep 1000");
    given.launch.more.health = Some(check("sleep 4321 & sleep 4321; true", 200));
    let mut container = Container::start(given);
    container
        .next_report(|report| matches!(report, ShimReport::Health(health) if health.code == -1));
    let left = || container.commands().iter().filter(|item| item.contains("4321")).count();
    eventually("nothing of the check is left", || left() == 0);
}

/// Only cgroup v2 rejects a process in a cgroup that delegates its controllers.
fn groups_are_joined() {
    let make = "cd /sys/fs/cgroup; mkdir inner && echo 1 > inner/cgroup.procs && \
                echo +memory > cgroup.subtree_control; cd /; sleep 1000";
    let own = "test ! -e /sys/fs/cgroup/cgroup.procs || grep -q '^0::/inner$' /proc/self/cgroup";
    let mut given = ShimInput::new(make);
    given.launch.more.health = Some(check(own, 10_000));
    let mut container = Container::start(given);
    container
        .next_report(|report| matches!(report, ShimReport::Health(health) if health.code == 0));
}

/// Checks that typed keys go to the foreground process group of the terminal, in which an init that
/// passes signals on must not be.
fn keys_arrive_once() {
    let tell = "trap 'echo interrupted; exit 5' INT; \
                read pid name state parent group session terminal front rest < /proc/$$/stat; \
                echo process $pid, group $group, in front $front; read line";
    let mut given = ShimInput::new(tell);
    given.config.process.terminal = true;
    given.launch.more =
        LaunchExtras { init: true, stdin: true, hold: true, ..LaunchExtras::default() };
    let mut container = Container::start(given);
    let output = container.next_report(|report| matches!(report, ShimReport::Output { .. }));
    let ShimReport::Output { bytes, .. } = output else { unreachable!() };
    assert_eq!(String::from_utf8_lossy(&bytes), "process 2, group 2, in front 2\r\n");
    container.send(&ShimRequest::Input(vec![3]));
    assert_eq!(container.wait().0, 5);
}

fn open_files() {
    let limits = "ulimit -Sn; ulimit -Hn";
    let hard =
        nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE).unwrap().1;
    let mut given = ShimInput::new(limits);
    given.variables = vec![("SHOAL_OPEN_FILES", "321".into())];
    assert_eq!(Container::start(given.clone()).wait().1, format!("321\n{hard}\n"));
    let own = Rlimit { kind: "RLIMIT_NOFILE".into(), soft: 100, hard: 200 };
    given.config.process.rlimits = vec![own];
    assert_eq!(Container::start(given).wait().1, "100\n200\n", "a service's own");
}

fn configs_run() {
    let mut given = ShimInput::new("");
    given.files = vec!["#!/bin/sh\necho ran\n"];
    given.config.process.args = vec!["/given/0".into()];
    assert_eq!(Container::start(given).wait(), (0, "ran\n".into()));
}

fn hang_up() {
    let mut container =
        Container::start(ShimInput::new("trap 'exit 9' HUP; sleep 4321 & echo ready; wait"));
    // The shell's own command line has that number too, even before it has set its trap.
    let is_sleep = |item: &String| item.contains("4321") && !item.contains("trap");
    eventually("it sleeps", || container.commands().iter().any(is_sleep));
    container.send(&ShimRequest::HangUp);
    assert_eq!(container.wait().0, 9);
}
