//! Tests the descriptors, user and privileges that a container's processes start with.

use std::fs;
use std::os::unix::fs::MetadataExt;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use runtime::ExecConfig;
use types::{DeviceMapping, Healthcheck};

use crate::exec::{command, exec};
use crate::odd_image::Entry::File;
use crate::odd_image::container;
use crate::support::{TestHost, block_on, eventually, shell, with};

pub(crate) const TESTS: &[crate::Test] = &[
    ("no_process_gets_the_hosts_null_device", || block_on(stdin_is_the_containers())),
    ("a_replaced_null_device_is_not_used_as_stdin", || block_on(a_replaced_null_is_ignored())),
    ("an_image_cannot_turn_a_user_into_root", || block_on(users_stay_unprivileged())),
    ("only_the_start_of_a_huge_passwd_file_is_read", || block_on(passwd_is_bounded())),
    ("exec_inherits_no_capabilities", || block_on(exec_is_unprivileged())),
    ("a_workdir_cannot_be_a_descriptor_of_the_host", || block_on(workdirs_stay_inside())),
    ("the_shims_binary_cannot_be_changed", || block_on(the_binary_is_read_only())),
    ("a_dead_launcher_is_replaced", || block_on(launcher_is_replaced(Signal::SIGKILL))),
    ("a_hung_launcher_is_replaced", || block_on(launcher_is_replaced(Signal::SIGSTOP))),
    ("a_requested_device_is_always_created", || block_on(requested_devices_win())),
];

/// It only compares inodes, because a `chmod` would break the machine if the guard were missing.
async fn stdin_is_the_containers() {
    let host = TestHost::new().await;
    let script = "stat -L -c '%d %i' /dev/stdin >>/tmp/seen";
    let config = with(shell("a", &format!("{script}; sleep 1000")), |c| {
        c.spec.healthcheck = Some(Healthcheck {
            test: vec!["CMD-SHELL".into(), format!("mkdir /tmp/once && {script}; true")],
            interval: base::Millis(100).into(),
            ..Healthcheck::default()
        });
    });
    host.start(&config).await.unwrap();
    exec(&host, "a", command(script)).await;

    let root = format!("/proc/{}/root", host.pid("a").await);
    let seen = || fs::read_to_string(format!("{root}/tmp/seen")).unwrap();
    eventually("all three processes", async || seen().lines().count() == 3).await;
    let own = fs::metadata(format!("{root}/dev/null")).unwrap();
    assert_ne!(own.dev(), fs::metadata("/dev/null").unwrap().dev());
    assert_eq!(seen(), format!("{} {}\n", own.dev(), own.ino()).repeat(3));
}

async fn a_replaced_null_is_ignored() {
    let host = TestHost::new().await;
    host.start(&shell("a", "sleep 1000")).await.unwrap();
    for create in ["true", "ln -s /etc/passwd null", "mknod null p", "mknod null c 1 5"] {
        let replace = command(&format!("cd /dev && rm -f null && {create}"));
        assert_eq!(exec(&host, "a", replace).await.2, 0);

        let read = command("stat -L -c %F /dev/stdin; head -c 1 | wc -c");
        assert_eq!(exec(&host, "a", read).await.0, "fifo\n0\n", "{create}");
    }
}

async fn users_stay_unprivileged() {
    let host = TestHost::new().await;
    let entries = [
        File("etc/passwd", "1000:x:0:0::/:\nuid:x:4294967295:1::/:\ngid:x:1:4294967295::/:\n"),
        File("etc/group", "2000:x:0:\n3000:x:6:\n"),
    ];
    let mut config = container(&host, "a", &entries, "id -u; id -G; sleep 1000").await;
    config.spec.user = "1000:2000".into();
    config.spec.groups = vec!["3000".into()];
    host.start(&config).await.unwrap();

    eventually("the IDs", async || host.output("a").await.lines().count() == 2).await;
    assert_eq!(host.output("a").await, "1000\n2000 3000\n");
    assert_eq!(exec(&host, "a", command("id -u; id -G")).await.0, "1000\n2000 3000\n");

    for user in ["uid", "gid", "4294967296"] {
        config.id = user.into();
        config.spec.user = user.into();
        let error = host.start(&config).await.expect_err(user).to_string();
        assert!(error.contains("must be in range"), "{user}: {error}");
    }
}

async fn passwd_is_bounded() {
    let host = TestHost::new().await;
    let passwd = format!("early:x:1:1::/:\n{}\nlate:x:2:2::/:\n", "#".repeat(5 << 20));
    let mut config = container(&host, "early", &[File("etc/passwd", &passwd)], "id -u").await;
    config.spec.user = "early".into();
    assert_eq!(host.run(&config).await.1, "1\n");

    config.id = "late".into();
    config.spec.user = "late".into();
    let error = host.start(&config).await.unwrap_err().to_string();
    assert!(error.contains("unable to find user late"), "{error}");
}

async fn exec_is_unprivileged() {
    let host = TestHost::new().await;
    let config = with(shell("a", "sleep 1000"), |c| c.spec.groups = vec!["77".into()]);
    host.start(&config).await.unwrap();

    let script = "id -u; id -G; grep -E 'Cap(Inh|Eff|Amb)' /proc/self/status | cut -f 2";
    for privileged in [false, true] {
        let wanted = ExecConfig { user: "1".into(), privileged, ..command(script) };
        let expected = format!("1\n0 77\n{}", "0000000000000000\n".repeat(3));
        assert_eq!(exec(&host, "a", wanted).await.0, expected);
    }
}

async fn workdirs_stay_inside() {
    let host = TestHost::new().await;
    host.start(&shell("a", "sleep 1000")).await.unwrap();
    for number in 3..20 {
        let workdir = format!("/proc/self/fd/{number}");
        let wanted = ExecConfig { workdir: workdir.clone(), ..command("true") };
        let id = host.runtime.create_exec("a", wanted).unwrap();
        assert!(host.runtime.start_exec(&id, None).await.is_err(), "exec in {workdir}");

        let config = with(shell(&format!("fd{number}"), "true"), |c| c.spec.workdir = workdir);
        assert!(host.start(&config).await.is_err(), "{}", config.id);
    }
}

/// A container whose command is `/proc/self/exe` gets this file. Without its execute bits, the
/// daemon couldn't start another container.
async fn the_binary_is_read_only() {
    let host = TestHost::new().await;
    host.start(&shell("a", "sleep 1000")).await.unwrap();
    let shim = parent_of(host.pid("a").await);
    let binary = fs::File::open(format!("/proc/{shim}/exe")).unwrap();

    let facts = binary.metadata().unwrap();
    assert!(safefs::set_mode(&binary, facts.mode()).is_err());
    assert!(safefs::set_owner(&binary, facts.uid(), facts.gid()).is_err());
}

fn parent_of(pid: impl std::fmt::Display) -> i32 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap().trim().parse().unwrap()
}

async fn launcher_is_replaced(signal: Signal) {
    let host = TestHost::new().await;
    host.start(&shell("a", "sleep 1000")).await.unwrap();
    let first = host.pid("a").await;
    let shim = parent_of(first);
    let line = fs::read_to_string(format!("/proc/{shim}/cmdline")).unwrap();
    assert!(line.starts_with("shoal\0shim\0/") && line.contains("/containers/a\0"), "{line:?}");

    let launcher = parent_of(shim);
    kill(Pid::from_raw(launcher), signal).unwrap();
    let state = || fs::read_to_string(format!("/proc/{launcher}/stat")).unwrap();
    eventually("the signal", async || [") Z ", ") T "].iter().any(|it| state().contains(it))).await;

    host.start(&shell("b", "sleep 1000")).await.unwrap();
    assert_ne!(parent_of(parent_of(host.pid("b").await)), launcher);
    eventually("its exit", async || !fs::exists(format!("/proc/{launcher}")).unwrap()).await;

    assert_eq!(host.pid("a").await, first);
    assert_eq!(exec(&host, "a", command("echo alive")).await.0, "alive\n");
}

async fn requested_devices_win() {
    let host = TestHost::new().await;
    let zero_at = |path: &str| DeviceMapping {
        path_on_host: "/dev/zero".into(),
        path_in_container: path.into(),
        ..DeviceMapping::default()
    };
    for (id, privileged) in [("privileged", true), ("plain", false)] {
        let config = with(shell(id, "stat -c %t:%T /dev/renamed /dev/random"), |c| {
            c.spec.host.privileged = privileged;
            c.spec.host.devices = vec![zero_at("/dev/renamed"), zero_at("/dev/random")];
        });
        assert_eq!(host.run(&config).await.1, "1:5\n1:5\n", "{id}");
    }
}
