//! Builds an image and runs it as a standalone container, with no node, membership or API.
//!
//! This binary is also the shim and netd. It needs root, and runs in namespaces of its own.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use base::IdGenerator;
use builder::{BuildCache, BuildHost, Builder, BuilderConfig, StepOrder};
use buildkit::BuildJob;
use buildkit::proto::Exporter;
use docker_api::object::create::CreateRequest;
use events::EventLog;
use futures::StreamExt as _;
use image_sharing::ImageSharing;
use interfaces::SharedIds;
use interfaces::membership::NoCluster;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use node_network::{NetworkAttacher, NodeNetwork};
use peers::Peers;
use runtime::ContainerRuntime;
use standalone::{ContainerGoal, Supervisor, WaitCondition};

const BUSYBOX: &str = "/bin/busybox";
const DOCKERFILE: &str = r#"
FROM scratch
COPY busybox /busybox
RUN ["/busybox", "sh", "-c", "echo exit 7 >/script"]
CMD ["/busybox", "sh", "/script"]
"#;

fn main() -> ExitCode {
    shim::run_if_shim();
    netd::run_if_netd();
    let tests: [testkit::Test; 1] = [("a_built_image_runs_without_a_node", in_namespaces)];
    testkit::run_tests(&tests, || (), || ())
}

fn in_namespaces() {
    if unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).is_err() {
        return testkit::skip("needs root");
    }
    let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
    mount(None::<&str>, "/", None::<&str>, private, None::<&str>).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let run_dir = dir.path().join("run");
    std::fs::create_dir(&run_dir).unwrap();
    // One unmount then removes everything that is mounted below it.
    mount(Some("tmpfs"), &run_dir, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let host = open_host(&dir.path().join("data"), &run_dir).await;
        let network = host.networks.network().clone();
        let runtime = host.runtime.clone();
        let test = tokio::spawn(build_and_run(host, dir.path().join("data")));
        let result = tokio::time::timeout(Duration::from_secs(120), test).await;
        network.remove_all().await.unwrap();
        runtime.release_cgroups().await.unwrap();
        result.unwrap().unwrap();
    });
    nix::mount::umount2(&run_dir, nix::mount::MntFlags::MNT_DETACH).unwrap();
}

async fn open_host(data_dir: &Path, run_dir: &Path) -> BuildHost {
    std::fs::create_dir(data_dir).unwrap();
    let instance = format!("t{}", std::process::id());
    let runtime = ContainerRuntime::open(runtime::RuntimeOptions {
        data_dir: data_dir.into(),
        run_dir: run_dir.into(),
        instance_id: instance.clone(),
        binary: std::env::current_exe().unwrap(),
        cgroup_parent: "/shoal-test".into(),
        insecure_registries: Vec::new(),
        registry_mirrors: Vec::new(),
        plugins: Default::default(),
        cdi_dirs: Vec::new(),
        defaults: types::daemon::ContainerDefaults::default(),
    });
    let runtime = runtime.await.unwrap();
    let network = NodeNetwork::open(node_network::NodeNetworkOptions {
        web: node_network::WebOptions::default(),
        defaults: types::daemon::NetworkDefaults::default(),
        data_dir: data_dir.into(),
        plugins: Default::default(),
        run_dir: run_dir.into(),
        keys_dir: data_dir.join("keys"),
        instance,
        encryption: Default::default(),
        unrelated_traffic: Default::default(),
        build: "test".into(),
    });
    let ids = SharedIds::new(IdGenerator::new(1));
    let cluster = Arc::new(NoCluster);
    let networks = NetworkAttacher::new(network.await.unwrap(), cluster.clone(), ids.clone());
    let peers = Arc::new(Peers::new(cluster.clone()));
    let architecture = std::env::consts::ARCH.to_owned();
    let sharing =
        ImageSharing::open(data_dir, runtime::platform::host(), runtime.clone(), cluster, peers);
    BuildHost {
        runtime,
        networks: Arc::new(networks),
        image_sharing: Arc::new(sharing),
        events: EventLog::default(),
        ids,
        architecture,
        cpus: 1,
    }
}

async fn build_and_run(host: BuildHost, data_dir: std::path::PathBuf) {
    let cache = BuildCache::open(&host.runtime, &data_dir, BuilderConfig::default()).await.unwrap();
    let events = host.events.clone();
    let networks = Arc::clone(&host.networks);
    let containers =
        Supervisor::open(host.runtime.clone(), networks, events.clone(), host.ids.clone());
    let containers = containers.await.unwrap();
    let builder = Builder::new(host, cache, BuilderConfig::default());

    let attrs = [("name".to_owned(), "app:1".to_owned())].into();
    let exporters = vec![Exporter { kind: "moby".into(), attrs }];
    let job = BuildJob { id: "job".into(), exporters, ..BuildJob::default() };
    let archive = futures::stream::iter([Ok(context().into())]).boxed();
    let upload = builder.upload(&job, archive).await.unwrap();
    builder.build(&job, Some(upload), StepOrder::Concurrent).await.unwrap();

    let request = CreateRequest::parse(serde_json::json!({ "Image": "app:1" })).unwrap();
    containers.create("app", request).await.unwrap();
    let container = containers.all().pop().unwrap();
    let exit = Supervisor::wait(Arc::clone(&container), WaitCondition::NextExit);
    assert!(containers.start(&container).await.unwrap());
    assert_eq!(exit.await.0, 7);
    containers.remove(&container, ContainerGoal::Removed).await.unwrap();
    containers.close().await;

    let actions: Vec<String> = events.follow().0.into_iter().map(|event| event.action).collect();
    for action in ["tag", "start", "die", "destroy"] {
        assert!(actions.iter().any(|seen| seen == action), "{action} is not in {actions:?}");
    }
}

fn context() -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(DOCKERFILE.len() as u64);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    archive.append_data(&mut header, "Dockerfile", DOCKERFILE.as_bytes()).unwrap();
    archive.append_path_with_name(BUSYBOX, "busybox").unwrap();
    archive.into_inner().unwrap()
}
