//! Puts a container in each kind of sandbox through the same life: a user namespace, runc, crun and
//! gVisor.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use base::Millis;
use interfaces::runtime::{ContainerBackend, ContainerConfig, ContainerState, RuntimeError};
use nix::time::{ClockId, clock_gettime};
use runtime::ExecConfig;
use shim::cgroup::Cgroups;
use types::sandbox::{OciRuntime, SandboxSettings};
use types::{Healthcheck, Mount};

use crate::exec::{BOTH, command, exec};
use crate::fields::{file, found_below, given};
use crate::support::{TestHost, block_on, eventually, probe, shell, with};

pub(crate) const TESTS: &[crate::Test] = &[
    ("a_container_in_a_user_namespace_is_supervised", || block_on(is_supervised(USERNS))),
    ("a_container_of_runc_is_supervised", || block_on(is_supervised("real-runc"))),
    ("a_container_of_crun_is_supervised", || block_on(is_supervised("crun"))),
    ("a_container_of_gvisor_is_supervised", || block_on(is_supervised(GVISOR))),
    ("another_runtime_applies_the_filter_and_limits", || block_on(confinement_holds())),
    ("a_checks_timeout_excludes_the_runtimes_delay", || block_on(slow_checks_pass())),
    ("a_slow_runtime_has_the_whole_lease_to_start", || block_on(slow_start_ends_with_lease())),
    ("a_runtime_that_breaks_a_guarantee_starts_nothing", || block_on(bad_runtimes_fail())),
];

pub(crate) const USERNS: &str = "userns";
const GVISOR: &str = "runsc";

/// Returns the runtimes that every test host has.
pub(crate) fn settings() -> SandboxSettings {
    let runtime = |path: PathBuf| OciRuntime { path, ..OciRuntime::default() };
    let runtimes = [
        ("real-runc", runtime("runc".into())),
        ("crun", runtime(script_path("crun"))),
        (GVISOR, OciRuntime { is_gvisor: true, ..runtime("runsc".into()) }),
        ("missing", runtime("/no/such/runtime".into())),
        ("hidden", runtime(script_path("hidden"))),
        ("slow", runtime(script_path("slow"))),
        ("late", runtime(script_path("late"))),
    ];
    let runtimes = runtimes.into_iter().map(|(name, runtime)| (name.to_owned(), runtime)).collect();
    SandboxSettings { runtimes, ..SandboxSettings::default() }
}

fn script_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("runtime-{name}"))
}

fn write_script(name: &str, body: &str) {
    let draft = script_path(&format!("{name}.{}", std::process::id()));
    std::fs::write(&draft, format!("#!/bin/sh\n{body}\n")).unwrap();
    safefs::set_mode(std::fs::File::open(&draft).unwrap(), 0o755).unwrap();
    std::fs::rename(draft, script_path(name)).unwrap();
}

/// Reports the test as skipped if this machine lacks the sandbox.
pub(crate) fn is_available(host: &TestHost, sandbox: &str) -> bool {
    // crun refuses a hybrid host whose v2 hierarchy has controllers, so it doesn't get to see that.
    let hide = r#"umount /sys/fs/cgroup/unified 2>/dev/null; exec crun "$@""#;
    write_script("crun", &format!(r#"exec unshare -m sh -c '{hide}' crun "$@""#));

    let runs = |words: &[&str]| {
        Command::new(words[0]).args(&words[1..]).output().is_ok_and(|it| it.status.success())
    };
    let is_there = match sandbox {
        USERNS => host.runtime.userns_problem().is_none(),
        GVISOR => runs(&["runsc", "--network=none", "--overlay2=none", "do", "true"]),
        name => runs(&[name.trim_start_matches("real-"), "--version"]),
    };
    if !is_there {
        testkit::skip(format!("{sandbox} doesn't work on this machine"));
    }
    is_there
}

pub(crate) fn inside(sandbox: &str, config: ContainerConfig) -> ContainerConfig {
    with(config, |c| match sandbox {
        USERNS => c.spec.set_sandbox("auto", ""),
        runtime => c.spec.set_sandbox("", runtime),
    })
}

async fn is_supervised(sandbox: &str) {
    let mut host = TestHost::new().await;
    if !is_available(&host, sandbox) {
        return;
    }

    start_with_everything(&host, sandbox).await;
    host.reopen().await;
    execs_and_health_checks_work(&host).await;

    execs_wait_for_a_thaw_and_are_hung_up(&host).await;

    host.runtime.pause("a").await.unwrap();
    host.runtime.unpause("a").await.unwrap();

    // The lease sends the stop signal, through the init process, even without a daemon.
    host.runtime.extend_isolation_deadline("a", Millis(since_boot() + 300)).await;
    host.reopen().await;
    assert_eq!(host.wait("a").await.code, 9);
    assert_eq!(host.output("a").await, "1000 ready\n");
    assert_eq!(std::fs::read(host.runtime.volumes().path("data").join("f")).unwrap(), b"kept\n");

    let missing = with(inside(sandbox, shell("b", "")), |c| c.spec.command = vec!["nope".into()]);
    let error = host.start(&missing).await.unwrap_err();
    assert!(matches!(error, RuntimeError::NotExecutable { code: 127, .. }), "{error}");

    host.run(&inside(sandbox, shell("writer", "touch /tmp/new"))).await;
    assert!(host.runtime.changes("writer").await.unwrap().contains(&("/tmp/new".to_owned(), 1)));

    dies_with_its_shim(host, sandbox).await;
}

fn since_boot() -> u64 {
    Millis::from_duration(clock_gettime(ClockId::CLOCK_BOOTTIME).unwrap().into()).0
}

async fn start_with_everything(host: &TestHost, sandbox: &str) {
    let script = "trap 'exit 9' TERM; echo kept > /tmp/f; echo $(id -u) ready > /dev/stdout; \
                  while :; do sleep 0.1; done";
    let config = with(inside(sandbox, shell("a", script)), |c| {
        let spec = &mut c.spec;
        spec.user = "app".into();
        spec.init = Some(true);
        spec.secrets = vec![types::FileReference { in_place: false, ..file("password") }];
        spec.mounts =
            vec![Mount { source: "data".into(), target: "/tmp".into(), ..<_>::default() }];
        spec.labels.insert(types::labels::ISOLATION_STOP.into(), "15s".into());
        spec.labels.insert("shoal.secret-env.PASSWORD".into(), "password".into());
        spec.healthcheck = Some(Healthcheck {
            test: vec!["CMD-SHELL".into(), "test -e /tmp/well || exec sleep 1000".into()],
            interval: Millis(100).into(),
            timeout: Millis(1_000).into(),
            retries: 1,
            ..Healthcheck::default()
        });
    });

    host.runtime.create(&config).await.unwrap();
    host.runtime.set_secrets_and_configs("a", vec![given(0, &password())]).await.unwrap();
    host.runtime.extend_isolation_deadline("a", Millis(since_boot() + 600_000)).await;
    host.runtime.start("a").await.unwrap();
    eventually("it is ready", async || host.output("a").await.contains("ready")).await;
}

/// Computed at run time, because this binary is in the image.
fn password() -> String {
    "BATTERY STAPLE".to_lowercase()
}

async fn execs_and_health_checks_work(host: &TestHost) {
    let script = "cat /run/secrets/password; echo ,$PASSWORD; stat -c %u:%g /run/secrets/password; \
                  echo wrong >&2; exit 42";
    let expected = format!("{0},{0}\n1000:1001\n", password());
    assert_eq!(exec(host, "a", command(script)).await, (expected, "wrong\n".into(), 42));
    assert_eq!(found_below(host.dir.path(), password().as_bytes()), [] as [PathBuf; 0]);

    let terminal = ExecConfig { tty: true, user: "0".into(), ..command("test -t 0 && id -u") };
    assert_eq!(exec(host, "a", terminal).await.0.trim(), "0");

    let checks = || host.runtime.inspect("a").unwrap().checks;
    eventually("two checks time out", async || {
        checks().iter().filter(|it| it.code == -1).count() > 1
    })
    .await;
    eventually("another check hangs", async || has_hung_check(host).await).await;

    exec(host, "a", command("touch /tmp/well")).await;
    eventually("a check passes", async || checks().last().is_some_and(|it| it.code == 0)).await;

    // gVisor kills in the background.
    eventually("the hung checks are killed", async || !has_hung_check(host).await).await;
}

async fn has_hung_check(host: &TestHost) -> bool {
    // Every check's shell has the same words in its arguments, even if it is about to pass.
    let (commands, _, _) = exec(host, "a", command("ps -o args")).await;
    commands.lines().any(|line| line.contains("sleep 1000") && !line.contains("test -e"))
}

async fn execs_wait_for_a_thaw_and_are_hung_up(host: &TestHost) {
    // This is how a volume's sync freezes a container, without the daemon's pause.
    let cgroups = Cgroups::detect().unwrap();
    let group = host.group().join("a");
    cgroups.freeze(&group, Duration::from_secs(30)).unwrap();
    let thaw = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        cgroups.thaw(&group).unwrap();
    };
    let (result, ()) = tokio::join!(exec(host, "a", command("exit 3")), thaw);
    assert_eq!(result, (String::new(), String::new(), 3));

    let id = host.runtime.create_exec("a", command("echo up; exec sleep 999")).unwrap();
    let (mut reader, mut writer) = host.runtime.start_exec(&id, Some(BOTH)).await.unwrap().unwrap();
    reader.next().await.unwrap();
    writer.hang_up().await.unwrap();
    let has_ended =
        || matches!(host.runtime.inspect_exec(&id).unwrap().state, ContainerState::Exited(_));
    eventually("it is hung up", async || has_ended()).await;
}

async fn dies_with_its_shim(host: TestHost, sandbox: &str) {
    host.start(&inside(sandbox, shell("c", "sleep 1000"))).await.unwrap();
    let status = std::fs::read_to_string(format!("/proc/{}/status", host.pid("c").await)).unwrap();
    let shim = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap().trim();

    let cgroups = Cgroups::detect().unwrap();
    let group = host.group().join("c");
    assert!(!cgroups.processes(&group).is_empty());

    // A daemon would kill the container itself, but not while it thinks that the shim is alive.
    let lock = host.run_dir().join("containers/c").join(shim::files::LOCK);
    std::fs::remove_file(&lock).unwrap();
    let lock = std::fs::File::create(lock).unwrap();
    lock.lock().unwrap();

    let shim = nix::unistd::Pid::from_raw(shim.parse().unwrap());
    nix::sys::signal::kill(shim, nix::sys::signal::SIGKILL).unwrap();
    eventually("its processes are gone", async || cgroups.processes(&group).is_empty()).await;
    assert!(matches!(host.state("c").await, Some(ContainerState::Running { .. })));
}

async fn confinement_holds() {
    let host = TestHost::new().await;
    for sandbox in ["real-runc", "crun"].into_iter().filter(|it| is_available(&host, it)) {
        let eperm = libc::EPERM.to_string();
        let enosys = libc::ENOSYS.to_string();
        let cases = [
            ("clone", 0, "ok"),
            ("clone", libc::CLONE_NEWUSER.into(), &eperm),
            ("syscall", libc::SYS_clone3, &enosys),
            ("syscall", libc::SYS_keyctl, &eperm),
            ("socket", libc::AF_UNIX.into(), "ok"),
            ("socket", libc::AF_ALG.into(), &eperm),
            ("socket", libc::AF_VSOCK.into(), &eperm),
        ];
        for (index, (kind, number, expected)) in cases.into_iter().enumerate() {
            let config = probe(&format!("{sandbox}-{index}"), &[kind, &number.to_string()]);
            let (_, output) = host.run(&inside(sandbox, config)).await;
            assert_eq!(output.trim(), expected, "{sandbox}: {kind} {number}");
        }

        let device = inside(sandbox, probe(&format!("{sandbox}-device"), &["device", "1", "1"]));
        assert_eq!(host.run(&device).await.1, format!("mknod ok\nopen {eperm}\n"), "{sandbox}");

        let mut greedy = inside(sandbox, probe(&format!("{sandbox}-oom"), &["allocate", "200"]));
        greedy.resources.limits.memory_bytes = 48 << 20;
        let (exit, _) = host.run(&greedy).await;
        assert_eq!((exit.code, exit.oom), (137, true), "{sandbox}");

        let profile = r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
            {"names": ["syncfs"], "action": "SCMP_ACT_ERRNO", "errnoRet": 99}]}"#;
        let mut custom =
            probe(&format!("{sandbox}-own"), &["syscall", &libc::SYS_syncfs.to_string()]);
        let privileges = custom.spec.privileges.get_or_insert_default();
        (privileges.seccomp_mode, privileges.seccomp_profile) = ("custom".into(), profile.into());
        assert_eq!(host.run(&inside(sandbox, custom)).await.1, "99\n", "{sandbox}");
    }
}

async fn slow_checks_pass() {
    let host = TestHost::new().await;
    if !is_available(&host, "real-runc") {
        return;
    }
    write_script("slow", r#"case " $* " in *" exec "*) sleep 2 ;; esac; exec runc "$@""#);

    let config = with(inside("slow", shell("a", "sleep 1000")), |c| {
        c.spec.healthcheck = Some(Healthcheck {
            test: vec!["CMD-SHELL".into(), "true".into()],
            interval: Millis(100).into(),
            timeout: Millis(1_500).into(),
            ..Healthcheck::default()
        });
    });
    host.start(&config).await.unwrap();

    let checks = || host.runtime.inspect("a").unwrap().checks;
    eventually("a check ends", async || !checks().is_empty()).await;
    assert_eq!(checks()[0].code, 0, "{}", checks()[0].output);
}

async fn slow_start_ends_with_lease() {
    let host = TestHost::new().await;
    if !is_available(&host, "real-runc") {
        return;
    }
    write_script("late", r#"case " $* " in *" create "*) sleep 2 ;; esac; exec runc "$@""#);

    for (id, lease_ms, starts) in [("a", 600_000, true), ("b", 1_500, false)] {
        let config = with(inside("late", shell(id, "sleep 1000")), |c| {
            c.spec.labels.insert(types::labels::ISOLATION_STOP.into(), "15s".into());
        });
        host.runtime.create(&config).await.unwrap();
        host.runtime.extend_isolation_deadline(id, Millis(since_boot() + lease_ms)).await;
        let started = host.runtime.start(id).await;
        assert_eq!(started.is_ok(), starts, "{started:?}");
    }
}

async fn bad_runtimes_fail() {
    let host = TestHost::new().await;
    // Like a virtual machine's monitor, its process has the host's root and the shim's cgroup.
    let fake = r#"while [ $# -gt 0 ]; do
        [ "$1" != --pid-file ] || { sleep 2 & echo $! > "$2"; }; shift; done"#;
    write_script("hidden", fake);

    for (runtime, words) in [
        ("unknown", "this node has no runtime unknown"),
        ("missing", "cannot run /no/such/runtime"),
        ("hidden", "didn't put the container into its cgroup"),
    ] {
        let error = host.start(&inside(runtime, shell(runtime, "true"))).await.unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
    }
}
