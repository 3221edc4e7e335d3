//! Tests what a task gets at its image's `VOLUME`, and what is left of that when the task goes.

use std::fs;

use interfaces::runtime::{ContainerBackend, ContainerConfig};
use types::last_copy::DeletionPermit;
use types::{Mount, MountKind};

use crate::odd_image::{self, Entry};
use crate::support::{TestHost, block_on, with};

pub(crate) const TESTS: &[crate::Test] = &[
    ("an_image_volume_hides_no_mount", || block_on(an_image_volume_hides_no_mount())),
    ("data_around_an_empty_mount_stays", || block_on(data_around_an_empty_mount_stays())),
    ("a_data_directory_stays", || block_on(a_data_directory_stays())),
    ("code_around_a_mount_is_updated", || block_on(code_around_a_mount_is_updated())),
    ("data_that_release_0_5_hid_stays", || block_on(data_that_release_0_5_hid_stays())),
    ("written_volumes_are_retained", || block_on(written_volumes_are_retained())),
];

fn volume(source: &str, target: &str) -> Mount {
    Mount { source: source.into(), target: target.into(), ..Mount::default() }
}

/// Runs the tasks of one slot, one after the other.
struct Slot<'a> {
    host: &'a TestHost,
    service: &'a str,
    image: Vec<Entry<'a>>,
    mounts: Vec<Mount>,
}

impl Slot<'_> {
    async fn config(&self, id: &str, script: &str) -> ContainerConfig {
        with(odd_image::container(self.host, id, &self.image, script).await, |config| {
            config.name = format!("{}.1.{id}", self.service);
            config.labels.insert("com.docker.swarm.service.name".into(), self.service.into());
            config.spec.mounts.clone_from(&self.mounts);
        })
    }

    /// Returns the task's output, and removes its container.
    async fn run(&self, id: &str, script: &str) -> String {
        let (exit, output) = self.host.run(&self.config(id, script).await).await;
        assert_eq!(exit.code, 0, "{id}: {output}");
        self.host.runtime.remove(id).await.unwrap();
        output
    }
}

fn names(host: &TestHost) -> Vec<String> {
    host.runtime.volumes().list().unwrap().into_iter().map(|volume| volume.name).collect()
}

/// Returns the content of the file `rows` in each retained volume.
fn retained_rows(host: &TestHost) -> Vec<String> {
    let retained = names(host).into_iter().filter(|name| name.contains(".kept-"));
    let read = |name: String| fs::read_to_string(host.runtime.volumes().path(&name).join("rows"));
    retained.map(|name| read(name).unwrap()).collect()
}

async fn an_image_volume_hides_no_mount() {
    let host = TestHost::new().await;
    let directory = host.dir.path().join("pg");
    fs::create_dir(&directory).unwrap();
    let bind = Mount { kind: MountKind::Bind, ..volume(directory.to_str().unwrap(), "/pg") };
    for (id, mount) in [("volume", volume("data", "/pg")), ("bind", bind)] {
        let image = vec![Entry::Volume("/pg/data/")];
        let slot = Slot { host: &host, service: id, image, mounts: vec![mount] };
        slot.run(&format!("{id}1"), "echo one >/pg/data/rows").await;
        assert_eq!(slot.run(&format!("{id}2"), "cat /pg/data/rows").await, "one\n");
    }
    assert!(directory.join("data/rows").exists());

    let mounts = vec![Mount { kind: MountKind::Tmpfs, ..volume("", "/pg") }];
    let slot = Slot { host: &host, service: "db", image: vec![Entry::Volume("/pg/data")], mounts };
    slot.run("memory", "echo one >/pg/data/rows").await;
    assert_eq!(names(&host), ["data"]);
}

/// The layout of PostgreSQL 18, with the mount that earlier versions needed.
async fn data_around_an_empty_mount_stays() {
    let mut host = TestHost::new().await;
    let image = vec![Entry::Volume("/pg")];
    let mounts = vec![volume("data", "/pg/data")];
    let slot = Slot { host: &host, service: "db", image: image.clone(), mounts: mounts.clone() };
    slot.run("first", "echo one >/pg/rows; touch /pg/data/.gitkeep").await;
    host.reopen().await;
    host.runtime.expire_task_volumes();

    let mut slot = Slot { host: &host, service: "db", image, mounts };
    let (_, output) = host.run(&slot.config("second", "cat /pg/rows").await).await;
    assert_eq!(output, "one\n");
    let data = host.runtime.slot_volumes("second").await.remove(0);
    assert_eq!(data.target, "/pg");
    host.runtime.remove("second").await.unwrap();

    slot.service = "renamed";
    assert_eq!(slot.run("third", "cat /pg/rows").await, "one\n");
    slot.mounts = vec![volume("data", "/pg")];
    let refusal = host.runtime.create(&slot.config("hiding", "true").await).await.unwrap_err();
    assert!(refusal.to_string().contains(&data.name), "{refusal}");

    slot.service = "stranger";
    let refusal = host.runtime.create(&slot.config("other", "true").await).await.unwrap_err();
    assert!(refusal.to_string().contains(&format!("volume rm {}", data.name)), "{refusal}");

    // Neither a read-only mount nor the removal of the empty volume names the data.
    slot.service = "renamed";
    slot.mounts = vec![Mount { read_only: true, ..volume("data", "/pg/data") }];
    for id in ["reader", "next-reader"] {
        assert_eq!(slot.run(id, "cat /pg/rows").await, "one\n");
    }
    let remove = async |name: &str| {
        let volume = host.runtime.volumes().find(name).unwrap().unwrap();
        host.runtime.remove_volume(&volume, false, DeletionPermit::named_by_user()).await.unwrap();
    };
    remove("data").await;
    slot.mounts = vec![volume("data", "/pg/data")];
    assert_eq!(slot.run("again", "cat /pg/rows").await, "one\n");

    remove(&data.name).await;
    assert_eq!(slot.run("fresh", "ls /pg").await, "data\n");
    assert!(!host.runtime.is_slot_volume_lost(&data.name));
    assert!(host.runtime.is_slot_volume_lost("never-removed"));
}

/// PostgreSQL 18 again, with a dump in the mount, and a detour through version 17.
async fn a_data_directory_stays() {
    let host = TestHost::new().await;
    let mounts = vec![volume("data", "/pg/data")];
    let slot = Slot { host: &host, service: "db", image: vec![Entry::Volume("/pg")], mounts };
    let run = async |id: &str, directory: &str, script: &str| {
        let mut config = slot.config(id, script).await;
        config.spec.env.push(format!("PGDATA={directory}"));
        let (_, output) = host.run(&config).await;
        host.runtime.remove(id).await.unwrap();
        output
    };

    run("first", "/pg/18", "mkdir $PGDATA; echo one >$PGDATA/rows; touch /pg/data/dump").await;
    assert_eq!(run("second", "/pg/18", "cat $PGDATA/rows").await, "one\n");
    run("older", "/pg/data", "echo other >$PGDATA/rows").await;
    assert_eq!(run("rollback", "/pg/18", "cat $PGDATA/rows").await, "one\n");
}

async fn code_around_a_mount_is_updated() {
    let host = TestHost::new().await;
    // WordPress unpacks its code at the first start, and fills its mount.
    let wordpress = "[ -e /www/code ] || cp /code /www/; touch /www/content/theme; cat /www/code";
    for (service, file, script) in
        [("wordpress", "code", wordpress), ("plain", "www/code", "cat /www/code")]
    {
        for version in ["1", "2"] {
            let image = vec![Entry::Volume("/www"), Entry::File(file, version)];
            let mounts = vec![volume(service, "/www/content")];
            let slot = Slot { host: &host, service, image, mounts };
            assert_eq!(slot.run(&format!("{service}{version}"), script).await, version);
        }
    }

    // A volume that has once been the slot's data never expires.
    let mounts = vec![volume("uploads", "/www/uploads")];
    let slot = Slot { host: &host, service: "blog", image: vec![Entry::Volume("/www")], mounts };
    slot.run("empty", "echo one >/www/rows").await;
    slot.run("upload", "touch /www/uploads/photo").await;
    host.runtime.expire_task_volumes();
    let all = host.runtime.volumes().list().unwrap();
    assert_eq!(all.iter().filter(|it| it.kept.is_some() && !it.is_expiring()).count(), 1);
}

async fn data_that_release_0_5_hid_stays() {
    let mut host = TestHost::new().await;
    let image = vec![Entry::Volume("/pg/data")];
    // That release created this container for an image's `VOLUME`, and recorded no origin.
    let mounts = vec![volume("data", "/pg"), volume("", "/pg/data")];
    let slot = Slot { host: &host, service: "db", image: image.clone(), mounts };
    for id in ["older", "newer"] {
        host.run(&slot.config(id, &format!("echo {id} >/pg/data/rows")).await).await;
    }
    for mut volume in host.runtime.volumes().list().unwrap() {
        volume.task = None;
        let record = host.runtime.volumes().dir().join(&volume.name).join("volume.json");
        fs::write(record, serde_json::to_vec(&volume).unwrap()).unwrap();
    }
    host.reopen().await;
    for id in ["older", "newer"] {
        host.runtime.remove(id).await.unwrap();
    }

    let slot = Slot { host: &host, service: "db", image, mounts: vec![volume("data", "/pg")] };
    assert_eq!(slot.run("upgraded", "cat /pg/data/rows").await, "newer\n");
    assert_eq!(retained_rows(&host), ["older\n"]);

    let mounts = vec![volume("data", "/pg/data")];
    let moved = Slot { host: &host, service: "renamed", image: slot.image.clone(), mounts };
    let refusal = host.runtime.create(&moved.config("moved", "true").await).await.unwrap_err();
    assert!(refusal.to_string().contains("not in the new mount"), "{refusal}");

    fs::write(host.runtime.volumes().path("data").join("data/rows"), "copied").unwrap();
    // The copy may have been interrupted, so only the user can give up the original.
    let (_, output) = host.run(&slot.config("copying", "cat /pg/data/rows").await).await;
    assert_eq!(output, "newer\n");
    let original = host.runtime.slot_volumes("copying").await.remove(0);
    host.runtime.remove("copying").await.unwrap();

    host.runtime.leave_slot_volumes("db", &[&original.name]);
    assert_eq!(slot.run("migrated", "cat /pg/data/rows").await, "copied");
    host.runtime.expire_task_volumes();
    assert_eq!(retained_rows(&host), ["older\n", "newer\n"]);
}

async fn written_volumes_are_retained() {
    let host = TestHost::new().await;
    let image = vec![Entry::Volume("/cache"), Entry::File("cache/seed", "from the image")];
    let mut slot = Slot { host: &host, service: "web", image, mounts: Vec::new() };
    slot.run("reader", "cat /cache/seed").await;
    assert!(names(&host).is_empty());

    for (index, rows) in ["first", "the largest", "crash", "crash", "last"].iter().enumerate() {
        let script = format!("[ ! -e /cache/rows ] && echo -n {rows} >/cache/rows");
        slot.run(&format!("writer{index}"), &script).await;
    }
    let mut rows = retained_rows(&host);
    rows.sort();
    assert_eq!(rows, ["first", "last", "the largest"]);

    // A volume that a service mounts by name no longer expires.
    let store = host.runtime.volumes();
    let old = ["web.1-cache.kept-20200101-000000", "web.1-cache.kept-20200101-000001"];
    for (name, old) in names(&host).iter().zip(old) {
        assert!(name.starts_with("web.1-cache.kept-"), "{name}");
        fs::rename(store.dir().join(name), store.dir().join(old)).unwrap();
    }
    slot.mounts = vec![volume(old[0], "/cache")];
    slot.run("rescuer", "cat /cache/rows").await;
    host.runtime.expire_task_volumes();
    assert_eq!(old.map(|name| store.path(name).exists()), [true, false]);
    assert_eq!(names(&host).len(), 2);
}
