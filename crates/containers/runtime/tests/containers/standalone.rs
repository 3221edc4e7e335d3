//! Tests standalone containers: their runs, streams, limits, shared namespaces and events.

use std::path::Path;
use std::sync::Arc;

use base::Nanos;
use interfaces::runtime::{ContainerBackend, ContainerState, Health, LogOptions};
use parking_lot::Mutex;
use runtime::{AttachOptions, ContainerEvent, ResourceLimits, RuntimeEvent, StandaloneConfig};
use shim::cgroup::Cgroups;
use types::{Healthcheck, LogDriver};

use crate::exec::{BOTH, command, exec, read};
use crate::support::{IMAGE, TestHost, block_on, eventually, shell, timeout};

pub(crate) const TESTS: &[crate::Test] = &[
    ("standalone_runs_keep_layer_and_logs", || block_on(runs_keep_layer_and_logs())),
    ("standalone_runs_of_another_boot_are_lost", || block_on(runs_of_another_boot_are_lost())),
    ("standalone_failed_runs_can_be_retried", || block_on(failed_runs_are_armed_again())),
    ("standalone_clients_lose_no_output", || block_on(clients_lose_no_output())),
    ("standalone_input_ends_only_if_asked", || block_on(input_ends_only_if_asked())),
    ("standalone_pause_outlives_the_daemon", || block_on(pause_outlives_the_daemon())),
    ("standalone_limits_change_while_it_runs", || block_on(limits_change_while_it_runs())),
    ("standalone_namespaces_are_shared", || block_on(namespaces_are_shared())),
    ("standalone_events_come_before_waiters", || block_on(events_come_before_waiters())),
    ("standalone_log_drivers_get_lines_once", || block_on(log_drivers_get_lines_once())),
];

impl TestHost {
    /// Creates a standalone container that runs a script. It is not durable, which makes the tests
    /// faster.
    pub(crate) async fn create_standalone(
        &self,
        id: &str,
        script: &str,
        change: impl FnOnce(&mut StandaloneConfig),
    ) -> StandaloneConfig {
        let mut config = StandaloneConfig {
            container: shell(id, script),
            image_name: IMAGE.into(),
            ..StandaloneConfig::default()
        };
        change(&mut config);
        let image = self.runtime.find_image(&config.image_name).await.unwrap().unwrap();
        config.container.spec.image = image.id;
        self.runtime.create_standalone(&config, b"first".to_vec()).await.unwrap();
        config
    }

    pub(crate) async fn start_run(&self, config: &StandaloneConfig, run: u64) {
        self.runtime.prepare_run(config, run).await.unwrap();
        self.runtime.start(&config.container.id).await.unwrap();
    }

    /// The output of one whole run, which succeeds.
    pub(crate) async fn run_once(&self, config: &StandaloneConfig, run: u64) -> String {
        self.runtime.prepare_run(config, run).await.unwrap();
        let started = self.runtime.start_attached(&config.container.id, vec![BOTH]).await;
        let (out, err, code) = read(&mut started.unwrap()[0].0).await;
        assert_eq!((err.as_str(), code), ("", 0), "{out}");
        out
    }

    fn run_and_state(&self, id: &str) -> (u64, ContainerState) {
        self.runtime.inspect(id).map(|facts| (facts.run, facts.state)).unwrap()
    }
}

async fn runs_keep_layer_and_logs() {
    let mut host = TestHost::new().await;
    let script = "echo x >> /count; wc -l < /count";
    let kept = host.create_standalone("kept", script, |c| c.durable = true).await;
    let volatile = host.create_standalone("volatile", script, |_| ()).await;
    assert!(host.runtime.start("kept").await.is_err());
    let follow = LogOptions { follow: true, ..LogOptions::default() };
    assert_eq!(host.lines("kept", follow).await, []);
    host.runtime.remove_image(IMAGE, true).await.unwrap();
    for config in [&kept, &volatile] {
        let id = &config.container.id;
        assert_eq!(host.run_once(config, 1).await, "1\n");
        assert!(host.runtime.prepare_run(config, 1).await.is_err(), "it has begun");
        host.runtime.prepare_run(config, 2).await.unwrap();
        host.reopen().await;
        assert_eq!(
            host.run_and_state(id),
            (2, ContainerState::Created),
            "the exit is that of run 1"
        );
        assert_eq!(host.run_once(config, 2).await, "2\n");
        assert_eq!(host.output(id).await, "1\n2\n");
    }
    host.runtime.save_settings("kept", b"second".to_vec()).await.unwrap();
    host.runtime.rename("kept", "other").await.unwrap();
    host.runtime.remove("volatile").await.unwrap();
    let before = host.runtime.inspect("kept").unwrap();
    assert!(before.standalone && before.started_at.is_some() && before.name == "other");
    host.reopen().await;
    assert_eq!(host.runtime.containers(), [before]);
    assert_eq!(host.runtime.observe().await.unwrap(), []);
    let settings = host.runtime.standalone_settings().await.unwrap();
    assert_eq!(settings, [("kept".to_owned(), b"second".to_vec())]);
}

async fn runs_of_another_boot_are_lost() {
    let mut host = TestHost::new().await;
    let ran = host.create_standalone("ran", "echo x >> /count; wc -l < /count", |_| ()).await;
    host.create_standalone("new", "true", |_| ()).await;
    host.run_once(&ran, 1).await;
    let lock = std::fs::File::open(host.run_dir().join("containers/ran/lock")).unwrap();
    lock.lock().unwrap();
    for facts in host.runtime.containers() {
        let record = facts.dir.join("container.json");
        let text = std::fs::read_to_string(&record).unwrap();
        std::fs::write(record, text.replace(host.runtime.boot_id(), "earlier")).unwrap();
    }
    std::fs::remove_file(host.data_dir().join("containers/ran/exit.json")).unwrap();
    safefs::remove(&host.run_dir().join("containers")).unwrap();
    host.reopen().await;
    assert_eq!(host.run_and_state("new"), (0, ContainerState::Created));
    assert_eq!(host.run_and_state("ran"), (1, ContainerState::Lost));
    assert_eq!(host.run_once(&ran, 2).await, "2\n");
}

async fn failed_runs_are_armed_again() {
    let mut host = TestHost::new().await;
    let mut config = host
        .create_standalone("a", "id -u", |c| {
            c.container.spec.user = "nosuch".into();
            c.limits.read_bps = vec![("/dev/nosuch".into(), 1)];
        })
        .await;
    let error = host.runtime.prepare_run(&config, 1).await.unwrap_err().to_string();
    assert!(error.ends_with("stat /dev/nosuch: no such file or directory"), "{error}");
    config.limits = ResourceLimits::default();
    host.runtime.prepare_run(&config, 1).await.unwrap();
    let error = host.runtime.start_attached("a", vec![BOTH]).await.unwrap_err().to_string();
    assert!(error.contains("unable to find user nosuch"), "{error}");
    config.container.spec.user = "app".into();
    host.runtime.prepare_run(&config, 1).await.unwrap();
    host.reopen().await;
    assert_eq!(host.run_and_state("a"), (1, ContainerState::Created));
    let (exit, out) = tokio::join!(biased; host.wait("a"), host.run_once(&config, 1));
    assert_eq!((exit.code, out.as_str()), (0, "1000\n"));
}

async fn clients_lose_no_output() {
    let host = TestHost::new().await;
    let config = host
        .create_standalone("a", "head -c 400000 /dev/zero", |c| c.container.log_files = 0)
        .await;
    host.runtime.prepare_run(&config, 1).await.unwrap();
    let wanted = AttachOptions { stdout: true, ..AttachOptions::default() };
    let clients = host.runtime.start_attached("a", vec![wanted; 3]).await.unwrap();
    // The client doesn't read until the container has exited.
    host.wait("a").await;
    host.runtime.remove("a").await.unwrap();
    for (mut reader, _) in clients {
        assert_eq!(read(&mut reader).await.0.len(), 400_000);
    }
}

async fn input_ends_only_if_asked() {
    let host = TestHost::new().await;
    let typing = AttachOptions { stdin: true, ..BOTH };
    for (id, stdin_once, expected) in [("once", true, "1\n"), ("open", false, "1\n2\n")] {
        let config = host
            .create_standalone(id, "head -n 2", |c| {
                (c.stdin_once, c.container.spec.open_stdin) = (stdin_once, true)
            })
            .await;
        host.runtime.prepare_run(&config, 1).await.unwrap();
        let (mut reader, mut writer) =
            host.runtime.start_attached(id, vec![typing]).await.unwrap().remove(0);
        writer.write(b"1\n").await.unwrap();
        writer.close().await.unwrap();
        if !stdin_once {
            writer.write(b"2\n").await.unwrap();
        }
        assert_eq!(read(&mut reader).await.0, expected);
    }
}

async fn pause_outlives_the_daemon() {
    let mut host = TestHost::new().await;
    let config =
        host.create_standalone("a", "trap 'exit 3' TERM; echo up; sleep 1000 & wait", |_| ()).await;
    let cgroups = Cgroups::detect().unwrap();
    let group = host.group().join("a");
    assert!(host.runtime.pause("a").await.is_err());
    host.start_run(&config, 1).await;
    eventually("the trap is set", async || host.output("a").await == "up\n").await;
    host.runtime.pause("a").await.unwrap();
    host.reopen().await;
    assert!(host.runtime.inspect("a").unwrap().paused && cgroups.is_frozen(&group));
    assert!(host.runtime.create_exec("a", command("true")).is_err());
    host.runtime.unpause("a").await.unwrap();
    assert_eq!(exec(&host, "a", command("echo on")).await.0, "on\n");
    host.runtime.pause("a").await.unwrap();
    assert_eq!(host.stop("a", 60_000).await.code, 3);
    host.start_run(&config, 2).await;
    host.runtime.pause("a").await.unwrap();
    timeout(host.runtime.remove("a")).await.unwrap();
    assert!(cgroups.dirs(&group).is_empty());
}

async fn limits_change_while_it_runs() {
    let host = TestHost::new().await;
    let limits = |mib: i64, pids| ResourceLimits {
        memory: mib << 20,
        pids,
        nano_cpus: mib * 10_000_000,
        ..ResourceLimits::default()
    };
    let parent = host.group().join("parent");
    let config = host
        .create_standalone("a", "sleep 1000", |c| {
            (c.limits, c.cgroup_parent) = (limits(32, 20), parent.display().to_string())
        })
        .await;
    host.start_run(&config, 1).await;
    let dirs = Cgroups::detect().unwrap().dirs(&parent.join(types::container_id_for_name("a")));
    let files = match host.runtime.host_features().unified {
        true => ["memory.max", "cpu.max", "pids.max"],
        false => ["memory.limit_in_bytes", "cpu.cfs_quota_us", "pids.max"],
    };
    let value = |file| {
        let text = dirs.iter().find_map(|dir| std::fs::read_to_string(dir.join(file)).ok());
        text.unwrap().split_whitespace().next().unwrap().to_owned()
    };
    assert_eq!(files.map(value), ["33554432", "32000", "20"]);
    // Above the old sum with swap, then below the old limit.
    host.runtime.update_limits("a", &limits(96, 0)).await.unwrap();
    assert_eq!(files.map(value), ["100663296", "96000", "max"]);
    host.runtime.update_limits("a", &limits(16, 30)).await.unwrap();
    assert_eq!(files.map(value), ["16777216", "16000", "30"]);
    host.runtime.remove("a").await.unwrap();
    assert!(!dirs.iter().any(|dir| Path::exists(dir)));
}

async fn namespaces_are_shared() {
    let host = TestHost::new().await;
    let donor = host
        .create_standalone("donor", "sleep 1000", |c| {
            c.container.spec.host.ipc_mode = "shareable".into();
            c.container.spec.hostname = "web".into();
            c.domainname = "example.org".into();
        })
        .await;
    let joiner = host
        .create_standalone("joiner", "sleep 1000", |c| {
            c.network_of = Some("donor".into());
            c.container.spec.host.ipc_mode = "container:donor".into();
            c.container.spec.host.pid_mode = "container:donor".into();
        })
        .await;
    let error = host.runtime.prepare_run(&joiner, 1).await.unwrap_err().to_string();
    assert!(error.ends_with("is not running"), "{error}");
    host.start_run(&donor, 1).await;
    host.start_run(&joiner, 1).await;
    host.runtime.set_hosts("donor", &[([192, 0, 2, 7].into(), "web".into())]).await.unwrap();
    exec(&host, "donor", command("echo shared > /dev/shm/x")).await;
    let look = "cat /dev/shm/x; hostname; grep 192 /etc/hosts; \
                for n in net ipc pid; do readlink /proc/self/ns/$n; done";
    let seen = exec(&host, "joiner", command(look)).await;
    assert!(seen.0.starts_with("shared\nweb\n192.0.2.7\tweb.example.org web\nnet:"), "{seen:?}");
    assert_eq!(seen, exec(&host, "donor", command(look)).await);
    host.stop("donor", 0).await;
    assert_eq!(host.wait("joiner").await.code, 137);
}

async fn events_come_before_waiters() {
    use ContainerEvent::{Created, ExecExited, Exited, Removed, Started};
    let host = TestHost::new().await;
    let reported = Arc::new(Mutex::new(Vec::new()));
    let list = Arc::clone(&reported);
    host.runtime.on_event(move |event| {
        if let RuntimeEvent::Container(facts, event) = event {
            let is_running = matches!(facts.state, ContainerState::Running { .. });
            list.lock().push((event, is_running));
        }
    });
    let taken = || std::mem::take(&mut *reported.lock());
    let test = vec!["CMD-SHELL".into(), "true".into()];
    let check = Healthcheck { test, interval: Nanos(20_000_000), ..Healthcheck::default() };
    let config = host
        .create_standalone("a", "sleep 1000", |c| c.container.spec.healthcheck = Some(check))
        .await;
    host.start_run(&config, 1).await;
    eventually("two checks", async || host.runtime.inspect("a").unwrap().checks.len() > 1).await;
    let healthy = ContainerEvent::Health(Health::Healthy);
    assert_eq!(taken(), [(Created, false), (Started, true), (healthy, true)]);
    let exec = host.runtime.create_exec("a", command("exit 4")).unwrap();
    assert_eq!(host.runtime.inspect("a").unwrap().exec_ids, [exec.as_str()]);
    read(&mut host.runtime.start_exec(&exec, Some(BOTH)).await.unwrap().unwrap().0).await;
    assert_eq!(taken(), [(ExecExited { exec, code: 4 }, true)]);
    host.runtime.remove("a").await.unwrap();
    assert_eq!(taken(), [(Exited(137), false), (Removed, false)]);
}

async fn log_drivers_get_lines_once() {
    let host = TestHost::new().await;
    let receiver = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = format!("udp://{}", receiver.local_addr().unwrap());
    let driver =
        LogDriver { name: "syslog".into(), options: [("syslog-address".into(), address)].into() };
    let config = host
        .create_standalone("a", "echo x >> /count; wc -l < /count", |c| {
            c.container.log_driver = Some(driver)
        })
        .await;
    for run in 1..=3 {
        host.run_once(&config, run).await;
    }
    host.runtime.remove("a").await.unwrap();
    for run in 1..=3 {
        let mut line = Vec::with_capacity(1024);
        timeout(receiver.recv_buf(&mut line)).await.unwrap();
        let line = String::from_utf8(line).unwrap();
        assert!(line.trim_end().ends_with(&format!(" {run}")), "{run}: {line}");
    }
}
