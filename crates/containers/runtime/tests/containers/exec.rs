//! Tests exec processes, attaching and health checks.

use interfaces::runtime::{ContainerBackend, ContainerState, HealthCounts, RuntimeError};
use runtime::{AttachOptions, ExecConfig, OutputReader, StreamEvent};
use types::Healthcheck;

use crate::support::{TestHost, block_on, eventually, shell, timeout, with};

pub(crate) const TESTS: &[crate::Test] = &[
    ("exec_runs_in_the_container", || block_on(a_program_joins())),
    ("exec_sets_user_workdir_and_env", || block_on(exec_takes_what_is_asked_for())),
    ("exec_has_a_terminal", || block_on(exec_has_a_terminal())),
    ("exec_receives_input", || block_on(exec_receives_input())),
    ("a_container_can_be_attached_to", || block_on(a_container_can_be_attached_to())),
    ("exec_outlives_the_daemon", || block_on(exec_outlives_the_daemon())),
    ("health_checks_report_status", || block_on(health_checks_report_status())),
];

pub(crate) const BOTH: AttachOptions =
    AttachOptions { stdin: false, stdout: true, stderr: true, recent: true, lossless: true };

pub(crate) fn command(script: &str) -> ExecConfig {
    let args = ["/bin/sh", "-c", script].map(str::to_owned).to_vec();
    ExecConfig { args, ..ExecConfig::default() }
}

/// Reads both output streams of a program until it ends, and returns them with its exit code.
pub(crate) async fn read(reader: &mut OutputReader) -> (String, String, i32) {
    let mut out = Vec::new();
    let mut err = Vec::new();
    loop {
        match timeout(reader.next()).await {
            Some(StreamEvent::Output { stderr: false, bytes }) => out.extend(bytes),
            Some(StreamEvent::Output { stderr: true, bytes }) => err.extend(bytes),
            Some(StreamEvent::Exited(code)) => {
                return (String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap(), code);
            }
            other => panic!("{other:?} after {out:?}"),
        }
    }
}

/// Runs a program in a container to its end.
pub(crate) async fn exec(
    host: &TestHost,
    container: &str,
    config: ExecConfig,
) -> (String, String, i32) {
    let id = host.runtime.create_exec(container, config).unwrap();
    let (mut reader, _writer) = host.runtime.start_exec(&id, Some(BOTH)).await.unwrap().unwrap();
    read(&mut reader).await
}

async fn a_program_joins() {
    let host = TestHost::new().await;
    host.start(&shell("a", "echo inside > /tmp/file; sleep 1000")).await.unwrap();
    eventually("the file is there", async || {
        exec(&host, "a", command("test -s /tmp/file")).await.2 == 0
    })
    .await;
    let script = "cat /tmp/file; hostname; echo wrong >&2; exit 42";
    let expected = ("inside\nprobe-host\n".to_owned(), "wrong\n".to_owned(), 42);
    assert_eq!(exec(&host, "a", command(script)).await, expected);

    let limits = "grep -E 'CapEff|Seccomp:' /proc/self/status; cat /proc/self/cgroup";
    let (joined, _, _) = exec(&host, "a", command(limits)).await;
    assert!(joined.starts_with("CapEff:\t00000000a80425fb\nSeccomp:\t2\n"), "{joined}");
    let groups = |text: &str| -> Vec<String> {
        text.lines().filter(|line| line.contains(":/")).map(str::to_owned).collect()
    };
    let (first, _, _) = exec(&host, "a", command("cat /proc/1/cgroup")).await;
    assert_eq!(groups(&joined), groups(&first));

    let missing = ExecConfig { args: vec!["nope".into()], ..ExecConfig::default() };
    let id = host.runtime.create_exec("a", missing).unwrap();
    let error = host.runtime.start_exec(&id, None).await.unwrap_err();
    assert!(matches!(error, RuntimeError::NotExecutable { code: 127, .. }), "{error}");
    let state = host.runtime.inspect_exec(&id).unwrap().state;
    assert!(matches!(&state, ContainerState::Exited(exit) if exit.code == 127), "{state:?}");
    let again = host.runtime.start_exec(&id, None).await.unwrap_err().to_string();
    assert!(again.contains("has already run"), "{again}");

    // Programs that were left running end with the container.
    let id = host.runtime.create_exec("a", command("sleep 1000")).unwrap();
    host.runtime.start_exec(&id, None).await.unwrap();
    host.stop("a", 0).await;
    eventually("it ends", async || {
        matches!(host.runtime.inspect_exec(&id).unwrap().state, ContainerState::Exited(_))
    })
    .await;
    let error = host.runtime.create_exec("a", command("true")).unwrap_err().to_string();
    assert!(error.contains("is not running"), "{error}");
}

async fn exec_takes_what_is_asked_for() {
    let host = TestHost::new().await;
    let config = with(shell("a", "sleep 1000"), |c| c.spec.env = vec!["A=1".into(), "B=2".into()]);
    host.start(&config).await.unwrap();
    let wanted = ExecConfig {
        env: vec!["B=3".into()],
        workdir: "/etc".into(),
        user: "app".into(),
        ..command("id -u; id -G; pwd; echo $A $B $HOME")
    };
    let (out, _, _) = exec(&host, "a", wanted).await;
    assert_eq!(out, "1000\n1001 77\n/etc\n1 3 /home/app\n");
    let privileged = ExecConfig { privileged: true, ..command("grep CapEff /proc/self/status") };
    let (out, _, _) = exec(&host, "a", privileged).await;
    let own = std::fs::read_to_string("/proc/self/status").unwrap();
    let own = own.lines().find_map(|line| line.strip_prefix("CapBnd:")).unwrap().to_owned();
    assert_eq!(out.trim(), format!("CapEff:{own}"));
    let nobody = ExecConfig { user: "no-such".into(), ..command("true") };
    let id = host.runtime.create_exec("a", nobody).unwrap();
    let error = host.runtime.start_exec(&id, None).await.unwrap_err();
    assert!(matches!(error, RuntimeError::Invalid { field: "user", .. }), "{error}");
    let relative = ExecConfig { workdir: "etc".into(), ..command("true") };
    let id = host.runtime.create_exec("a", relative).unwrap();
    let error = host.runtime.start_exec(&id, None).await.unwrap_err().to_string();
    assert!(error.contains("not absolute"), "{error}");
}

async fn exec_has_a_terminal() {
    let host = TestHost::new().await;
    host.start(&shell("a", "sleep 1000")).await.unwrap();
    let script = "stty size; echo wrong >&2; read line; echo got $line; \
                  until stty size | grep '40 120'; do sleep 0.05; done";
    let wanted = ExecConfig { tty: true, stdin: true, window: Some((30, 100)), ..command(script) };
    let id = host.runtime.create_exec("a", wanted).unwrap();
    let attach = AttachOptions { stdin: true, ..BOTH };
    let started = host.runtime.start_exec(&id, Some(attach)).await.unwrap();
    let (mut reader, mut writer) = started.unwrap();
    let Some(StreamEvent::Output { bytes, .. }) = timeout(reader.next()).await else {
        panic!("no size")
    };
    assert!(bytes.starts_with(b"30 100\r\n"), "{bytes:?}");
    host.runtime.resize_exec(&id, 40, 120).await.unwrap();
    writer.write(b"word\n").await.unwrap();
    let (out, err, code) = read(&mut reader).await;
    assert!(out.ends_with("got word\r\n40 120\r\n"), "{out:?}");
    assert_eq!((err.as_str(), code), ("", 0), "a terminal has one stream");
}

async fn exec_receives_input() {
    let host = TestHost::new().await;
    host.start(&shell("a", "sleep 1000")).await.unwrap();
    let id = host.runtime.create_exec("a", ExecConfig { stdin: true, ..command("wc -c") }).unwrap();
    let attach = AttachOptions { stdin: true, ..BOTH };
    let started = host.runtime.start_exec(&id, Some(attach)).await.unwrap();
    let (mut reader, mut writer) = started.unwrap();
    let many = vec![b'x'; 3 << 20];
    timeout(writer.write(&many)).await.unwrap();
    writer.close().await.unwrap();
    let (out, _, code) = read(&mut reader).await;
    assert_eq!((out.trim(), code), ("3145728", 0));
}

async fn a_container_can_be_attached_to() {
    let host = TestHost::new().await;
    let script = "echo early; read line; echo got $line; exit 5";
    let config = with(shell("a", script), |c| c.spec.open_stdin = true);
    host.start(&config).await.unwrap();
    eventually("it has begun", async || host.output("a").await.contains("early")).await;
    let attach = AttachOptions { stdin: true, ..BOTH };
    let (mut reader, mut writer) = host.runtime.attach("a", attach).await.unwrap();
    writer.write(b"word\n").await.unwrap();
    let (out, _, code) = read(&mut reader).await;
    assert_eq!((out.as_str(), code), ("early\ngot word\n", 5));
    assert_eq!(host.output("a").await, "early\ngot word\n", "the log has it too");
}

async fn exec_outlives_the_daemon() {
    let mut host = TestHost::new().await;
    host.start(&shell("a", "sleep 1000")).await.unwrap();
    let script = "while [ ! -e /tmp/go ]; do sleep 0.05; done; echo done > /tmp/done";
    let id = host.runtime.create_exec("a", command(script)).unwrap();
    host.runtime.start_exec(&id, None).await.unwrap();
    host.reopen().await;
    eventually("its program goes on", async || {
        exec(&host, "a", command("touch /tmp/go; sleep 0.1; test -s /tmp/done")).await.2 == 0
    })
    .await;
}

async fn health_checks_report_status() {
    let host = TestHost::new().await;
    let check = Healthcheck {
        test: vec!["CMD-SHELL".into(), "echo looked; test -e /tmp/well".into()],
        interval: base::Millis(200).into(),
        timeout: base::Millis(5_000).into(),
        retries: 2,
        ..Healthcheck::default()
    };
    let config = with(shell("a", "sleep 1000"), |c| c.spec.healthcheck = Some(check.clone()));
    host.start(&config).await.unwrap();
    let mut seen = None;
    let ill = |counts: HealthCounts| counts.consecutive_failures >= counts.retries;
    loop {
        let counts = timeout(host.runtime.wait_for_health_change("a", seen)).await;
        assert!(!counts.ever_succeeded);
        seen = Some(counts);
        if ill(counts) {
            break;
        }
    }
    exec(&host, "a", command("touch /tmp/well")).await;
    while !seen.unwrap().ever_succeeded {
        seen = Some(timeout(host.runtime.wait_for_health_change("a", seen)).await);
    }
    assert_eq!(seen.unwrap().consecutive_failures, 0);
    let facts = host.runtime.containers().into_iter().find(|facts| facts.id == "a").unwrap();
    let last = facts.checks.last().unwrap();
    assert_eq!((last.code, last.output.as_str()), (0, "looked\n"));

    let slow = Healthcheck {
        test: vec!["CMD".into(), "sleep".into(), "1000".into()],
        timeout: base::Millis(200).into(),
        retries: 1,
        ..check
    };
    let config = with(shell("slow", "sleep 1000"), |c| c.spec.healthcheck = Some(slow));
    host.start(&config).await.unwrap();
    let mut counts = timeout(host.runtime.wait_for_health_change("slow", None)).await;
    while !ill(counts) {
        counts = timeout(host.runtime.wait_for_health_change("slow", Some(counts))).await;
    }
    let facts = host.runtime.containers().into_iter().find(|facts| facts.id == "slow").unwrap();
    assert!(facts.checks.last().unwrap().output.contains("exceeded timeout"), "{facts:?}");
}
