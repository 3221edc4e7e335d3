//! Controls the mock CSI driver, and checks what it and the tasks have done.

use std::collections::BTreeSet;
use std::fs;

use integration::steps::busybox;
use integration::{CsiStorage, Host, LONG, Lab, SHORT, Task, eventually};
use serde_json::{Value, json};

pub(super) struct Storage(CsiStorage);

impl Storage {
    /// Installs the driver on every host, with these settings.
    pub(super) fn install(lab: &Lab, settings: &str) -> Self {
        let storage = CsiStorage::new(lab).unwrap();
        fs::create_dir(storage.dir.join("witness")).unwrap();
        std::thread::scope(|scope| {
            for (host, number) in lab.hosts().iter().zip(1..) {
                let storage = &storage;
                scope.spawn(move || storage.install(host, number, settings).unwrap());
            }
        });

        for host in lab.hosts() {
            wait_for_text(lab.host(1), &format!("node inspect {}", host.name()), "disk-host-");
        }
        Self(storage)
    }

    /// Has the cluster install the driver from the lab's registry, with the same ID on all nodes.
    pub(super) fn install_for_cluster(lab: &Lab) -> Self {
        let storage = CsiStorage::new(lab).unwrap();
        fs::create_dir(storage.dir.join("witness")).unwrap();
        let remote = "127.0.0.1:5000/disks:1";
        let install = "install --cluster --grant-all-permissions --alias disks";

        for command in [
            format!("create {remote} {}", storage.plugin.display()),
            format!("push {remote}"),
            format!("rm {remote}"),
            format!("{install} {remote} NODE=disk-host-1 ZONE=z1"),
        ] {
            lab.host(1).run(&format!("plugin {command}")).unwrap();
        }
        Self(storage)
    }

    /// Creates one of the files that `csi_driver.py` describes.
    pub(super) fn set(&self, name: &str, content: &str) {
        fs::write(self.0.dir.join(name), content).unwrap();
    }

    pub(super) fn clear(&self, name: &str) {
        fs::remove_file(self.0.dir.join(name)).unwrap();
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.dir.join(name).exists()
    }

    /// Waits until a call is held, and returns the number of the host whose driver has it.
    pub(super) fn wait_until_held(&self) -> usize {
        let number = eventually("the held call", LONG, || {
            let node = fs::read_to_string(self.0.dir.join("held"))?;
            Ok(node.strip_prefix("disk-host-").and_then(|number| number.parse().ok()))
        });
        self.clear("held");
        number.unwrap()
    }

    fn state(&self) -> Value {
        self.0.state().unwrap()
    }

    pub(super) fn volumes(&self) -> Vec<Value> {
        self.state()["volumes"].as_object().unwrap().values().cloned().collect()
    }

    pub(super) fn volume(&self, name: &str) -> Value {
        let has_name = |it: &Value| it["name"].as_str().unwrap().starts_with(name);
        self.volumes().into_iter().find(has_name).unwrap()
    }

    /// Returns the calls that have succeeded, each with its node, and without the queries.
    pub(super) fn calls(&self) -> Vec<String> {
        serde_json::from_value(self.state()["calls"].take()).unwrap()
    }

    /// Creates a service whose tasks keep writing to `volume`, and note each write outside it.
    pub(super) fn create_writer(&self, manager: &Host, options: &str, volume: &str) {
        let witness = self.0.dir.join("witness");
        let options = format!(
            "{options} --stop-signal KILL --restart-delay 100ms --env TASK={{{{.Task.ID}}}} \
             --mount type=cluster,source={volume},target=/data \
             --mount type=bind,source={},target=/witness \
             --label shoal.follow-volume./witness=off",
            witness.display()
        );
        let write = "echo $TASK > /data/writer; echo $TASK >> /witness/writes";
        busybox::create(manager, &options, &format!("while :; do {write}; sleep 0.1; done"));
    }

    /// Waits until the service's only task runs on `host`, and has written to its volume.
    pub(super) fn wait_for_writer(&self, manager: &Host, service: &str, host: &Host) -> Task {
        let found = eventually(&format!("a writer on {}", host.name()), LONG, || {
            let tasks = manager.tasks(service)?;
            let last = self.writers().pop();
            let is_writer = |it: &&Task| it.is_running() && Some(&it.id) == last.as_ref();
            let task = tasks.iter().find(is_writer).filter(|task| task.node == host.name());
            anyhow::ensure!(task.is_some(), "{tasks:#?}\n{}", self.state());
            Ok(task.cloned())
        });
        found.unwrap()
    }

    /// Returns the writers in the order of their turns.
    fn writers(&self) -> Vec<String> {
        let text = fs::read_to_string(self.0.dir.join("witness/writes")).unwrap_or_default();
        let mut writers: Vec<String> = text.lines().map(String::from).collect();
        writers.dedup();
        writers
    }

    pub(super) fn wait_until_released(&self) {
        eventually("the end of all attachments and mounts", LONG, || {
            let is_free = |volume: &Value| {
                ["attached", "staged", "published"].iter().all(|kind| volume[kind] == json!({}))
            };
            anyhow::ensure!(self.volumes().iter().all(is_free), "{}", self.state());
            Ok(true)
        })
        .unwrap();
    }

    /// Checks that no call broke a rule, and that no task wrote after its successor had begun.
    #[track_caller]
    pub(super) fn assert_no_violations(&self) {
        assert_eq!(self.state()["violations"], json!([]), "{}", self.state());
        let writers = self.writers();
        assert_eq!(writers.len(), BTreeSet::from_iter(&writers).len(), "{writers:?}");
    }
}

/// Waits until a command prints `part`, whatever its exit status.
#[track_caller]
pub(super) fn wait_for_text(host: &Host, command: &str, part: &str) {
    eventually(&format!("{part:?} in `{command}`"), SHORT, || {
        let output = host.attempt(command)?;
        anyhow::ensure!(output.out.contains(part), "{}{}", output.out, output.err);
        Ok(true)
    })
    .unwrap();
}
