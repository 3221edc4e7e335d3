//! Tests how far other nodes trust a worker's images, and what a prune removes from the cluster.

use integration::steps::cli::{CREATE, run};
use integration::steps::images::{cluster, create_image, has, load, wait_for_copies};
use integration::{Host, IMAGE, Registry, SHORT, eventually};

/// The ID of the image that a new container of this name gets on the host.
fn resolved_image_id(host: &Host, name: &str) -> String {
    let container = run(host, &format!("create {name}"));
    let id = run(host, &format!("inspect --format {{{{.Image}}}} {container}"));
    run(host, &format!("rm {container}"));
    id
}

fn failure(host: &Host, line: &str) -> String {
    host.shoal(&line.split(' ').collect::<Vec<_>>()).unwrap().failure().unwrap()
}

/// Builds on this base, and returns everything that the command has printed.
fn build_on(host: &Host, base: &str, name: &str) -> (bool, String) {
    let dir = host.folder().join("derived");
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join("Dockerfile"), format!("FROM {base}\nENV HOST={}", host.name()))
        .unwrap();
    let built = host.shoal(&["build", "-t", name, &dir.to_string_lossy()]).unwrap();
    (built.code == 0, built.out + &built.err)
}

#[test]
fn a_worker_adds_names_of_its_own_and_redefines_none() {
    const HOSTED: &str = "127.0.0.1:5000/team/app:1";
    let lab = cluster(3, 3);
    let [manager, worker, other] = [1, 2, 3].map(|number| lab.host(number));
    load(manager);
    let trusted = create_image(manager, IMAGE, "team/app", 10);

    let (is_built, printed) = build_on(worker, IMAGE, "worker/early");
    assert!(is_built && printed.contains("build or load it on a manager"), "{printed}");
    failure(manager, "create --pull never worker/early");
    run(manager, "swarm update --worker-images on");

    for (name, reason) in [("team/app", "belongs to node h1"), (HOSTED, "registry host")] {
        let (is_built, printed) = build_on(worker, IMAGE, name);
        assert!(is_built && printed.contains(reason), "{printed}");
    }
    let tagged = worker.shoal(&["image", "tag", "team/app", HOSTED]).unwrap();
    assert!(tagged.code == 0 && tagged.err.contains("registry host"), "{}", tagged.err);
    assert_ne!(resolved_image_id(worker, "team/app"), trusted, "the worker keeps its own build");
    assert_eq!([manager, other].map(|host| resolved_image_id(host, "team/app")), [&*trusted; 2]);
    failure(manager, &format!("create --pull never {HOSTED}"));
    run(worker, "image rm team/app");
    assert_eq!(resolved_image_id(worker, "team/app"), trusted);

    let own = create_image(worker, IMAGE, "worker/app", 10);
    assert_eq!([manager, other].map(|host| resolved_image_id(host, "worker/app")), [&*own; 2]);
    let (is_built, printed) = build_on(manager, "worker/app", "team/derived");
    assert!(!is_built && printed.contains("builds on other nodes cannot use it"), "{printed}");
    failure(other, "create --pull never docker.io/worker/app");
    assert!(failure(other, "image rm worker/app").contains("remove it on a manager"));

    // A pinned service keeps the image, but the tag no longer points to it.
    run(manager, &format!("{CREATE} --name web --constraint node.hostname==h1 worker/app"));
    run(manager, "swarm update --worker-images off");
    eventually("the name to end", SHORT, || Ok(!has(manager, "worker/app"))).unwrap();
    failure(manager, "create --pull never worker/app");
    assert!(has(manager, &own) && has(worker, "worker/app"));
    assert!(
        build_on(worker, IMAGE, "worker/new").1.contains("does not accept images from workers")
    );
}

#[test]
fn a_registry_outranks_a_worker_and_only_its_manifest_proves_a_digest() {
    const HOSTED: &str = "127.0.0.1:5000/library/app:latest";
    let lab = integration::Lab::new(3).unwrap();
    let registry = Registry::serve(&lab, None).unwrap();
    let config = lab.folder().join("mirror.toml");
    std::fs::write(&config, r#"registry_mirrors = ["http://127.0.0.1:5000"]"#).unwrap();
    for host in lab.hosts() {
        host.set_daemon_options(&["--config", &config.to_string_lossy()]);
        host.start().unwrap();
    }
    let [manager, worker, other] = [1, 2, 3].map(|number| lab.host(number));
    run(manager, &format!("swarm init --advertise-addr {}", manager.address()));
    [worker, other].iter().for_each(|host| host.join(manager, "worker").unwrap());
    run(manager, "swarm update --worker-images on");
    load(worker);
    let own = create_image(worker, IMAGE, "app", 10);
    assert_eq!(resolved_image_id(manager, "app"), own, "no registry has the name yet");

    let pushed = create_image(worker, IMAGE, HOSTED, 10);
    run(worker, &format!("image push {HOSTED}"));
    assert_eq!(resolved_image_id(manager, "app"), pushed);
    let digest = run(worker, &format!("image inspect --format {{{{.RepoDigests}}}} {HOSTED}"));
    let pinned = digest.trim_matches(['[', ']']);

    drop(registry);
    let only_there = "--no-resolve-image --constraint node.hostname==h3";
    run(manager, &format!("{CREATE} --name web {only_there} {pinned}"));
    assert_eq!(run(other, &format!("image inspect --format {{{{.Id}}}} {pinned}")), pushed);
}

#[test]
fn a_prune_frees_one_node_and_removes_no_name_from_the_cluster() {
    let lab = cluster(2, 2);
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    load(manager);
    let id = run(manager, &format!("image inspect --format {{{{.Id}}}} {IMAGE}"));
    wait_for_copies(&lab, &id, 2);
    let layer = std::fs::read_dir(worker.data_dir().join("layers")).unwrap().flatten();
    let outline = layer.map(|layer| layer.path().join("outline")).find(|path| path.exists());
    let program = outline.unwrap().with_file_name("fs/whoami");
    let intact = std::fs::read(&program).unwrap();
    std::fs::write(&program, "damaged").unwrap();
    run(manager, "image prune -a -f");
    assert!(has(manager, &id), "the spare copy is damaged");
    std::fs::write(&program, intact).unwrap();
    eventually("the prune", SHORT, || {
        run(manager, "image prune -a -f");
        Ok(!has(manager, &id))
    })
    .unwrap();
    run(worker, "image prune -a -f");
    assert!(has(worker, &id), "the last copy stays");
    assert!(failure(worker, &format!("image rm {id}")).contains("last intact copy"));
    assert_eq!(resolved_image_id(manager, IMAGE), id);
}
