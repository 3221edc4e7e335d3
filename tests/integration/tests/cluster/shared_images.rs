//! Checks that images reach every node without a registry, or while the registry is down.

use integration::steps::cli::run;
use integration::steps::images::{cluster, create_image, has, load, wait_for_copies};
use integration::steps::metrics::Scrape;
use integration::{Host, IMAGE, LONG, Registry, SHORT, eventually};

const APP: &str = "my/app";

fn counted(host: &Host, way: &str) -> u64 {
    let name = format!("shoal_image_{way}_bytes_total");
    Scrape::of(host, host).unwrap().value(&name, &[]).unwrap() as u64
}

/// Bytes that have left the host, relayed ones included.
fn transmitted(host: &Host) -> u64 {
    let links = host.inside("ip", &["-j", "-s", "link", "show", "eth0"]).unwrap().json().unwrap();
    links[0]["stats64"]["tx"]["bytes"].as_u64().unwrap()
}

#[test]
fn an_image_outlives_the_node_that_made_it() {
    let lab = cluster(4, 2);
    let manager = lab.host(1);
    let builder = lab.host(3);
    let late = lab.host(4);
    run(manager, "swarm update --worker-images on");
    load(builder);
    let id = create_image(builder, IMAGE, APP, 1_000);
    builder.join(manager, "worker").unwrap();
    wait_for_copies(&lab, &id, 2);
    let created = manager
        .docker(lab.folder(), &["service", "create", "-d", "--name", "web", "--replicas", "6", APP])
        .unwrap();
    let warning = format!("image {APP}:latest comes from worker h3\n");
    assert_eq!((created.code, created.err), (0, warning));
    manager.wait_for_running("web", 6, LONG).unwrap();
    assert_eq!(manager.spread("web").unwrap().len(), 3);
    assert!(run(manager, "service inspect web").contains(&format!("{APP}:latest@{id}")));

    // The tag moves to a new image, and the service keeps the one that it has pinned.
    run(manager, &format!("create --name source {APP}"));
    let newer = run(manager, &format!("commit source {APP}"));
    builder.cut().unwrap();
    builder.kill().unwrap();
    late.join(manager, "worker").unwrap();
    run(manager, "service scale -d web=7");
    eventually("a task on the new node", LONG, || Ok(manager.spread("web")?.contains_key("h4")))
        .unwrap();
    assert!(has(late, &id));
    run(
        manager,
        &format!(
            "service create -q --name new --no-resolve-image --constraint node.hostname==h4 {APP}"
        ),
    );
    assert!(run(late, &format!("image inspect {APP}")).contains(&newer));
}

/// `SHOAL_IMAGE_MB` sets the size.
#[test]
fn the_building_node_sends_an_image_once_and_only_missing_layers_travel() {
    let bytes =
        std::env::var("SHOAL_IMAGE_MB").map_or(20, |text| text.parse().unwrap()) * 1_000_000;
    let lab = cluster(6, 6);
    let builder = lab.host(1);
    load(builder);
    create_image(builder, IMAGE, APP, bytes);
    run(builder, &format!("service create -d --name web --replicas 6 {APP}"));
    builder.wait_for_running("web", 6, LONG).unwrap();
    assert_eq!(builder.spread("web").unwrap().len(), 6);
    let sent = counted(builder, "sent");
    let wire = transmitted(builder);
    println!("a layer of {bytes} bytes: {sent} of layers sent, {wire} on the wire");
    assert!(bytes <= sent && sent <= wire && wire <= bytes * 3 / 2, "{sent}, {wire}");

    let before = counted(lab.host(6), "received");
    create_image(builder, APP, APP, 10_000);
    run(lab.host(6), &format!("create {APP}"));
    assert!((10_000..20_000).contains(&(counted(lab.host(6), "received") - before)));
}

#[test]
fn a_loaded_image_passes_firewalls_and_goes_with_its_copies() {
    let lab = cluster(3, 3);
    let manager = lab.host(1);
    let loader = lab.host(2);
    run(manager, "swarm update --worker-images on");
    // This makes the other worker keep the image replica.
    run(manager, "node update --availability drain h1");
    let wall = "add table inet wall; add chain inet wall in { type filter hook input \
                priority 0; }; \
                add rule inet wall in iifname eth0 tcp flags syn / syn,ack drop";
    loader.inside("nft", &[wall]).unwrap().ok().unwrap();
    load(loader);
    let id = run(loader, &format!("image inspect --format {{{{.Id}}}} {IMAGE}"));
    wait_for_copies(&lab, &id, 2);
    assert!(lab.host(3).log().contains("relaying through the leader"));
    run(lab.host(3), "image prune -a -f");
    assert!(has(lab.host(3), &id));

    run(manager, "node update --availability active h1");
    run(manager, &format!("service create -q --name web --replicas 3 {IMAGE}"));
    assert_eq!(manager.spread("web").unwrap().len(), 3);
    run(manager, "service rm web");
    eventually("the removal", SHORT, || loader.shoal(&["image", "rm", IMAGE])?.ok().map(|_| true))
        .unwrap();
    wait_for_copies(&lab, &id, 0);
}

#[test]
fn a_registry_ranks_below_built_images_and_above_loaded_ones_and_may_be_down() {
    const NAME: &str = "127.0.0.1:5000/team/app:1";
    let lab = cluster(4, 3);
    let registry = Registry::serve(&lab, None).unwrap();
    let manager = lab.host(1);
    let outsider = lab.host(4);
    load(outsider);
    let pushed = create_image(outsider, IMAGE, NAME, 10);
    run(outsider, &format!("image push {NAME}"));
    let runs = |service: &str, node: usize| {
        run(
            manager,
            &format!(
                "service create -q --name {service} --no-resolve-image \
                 --constraint node.hostname==h{node} {NAME}"
            ),
        );
        run(lab.host(node), &format!("image inspect --format {{{{.Id}}}} {NAME}"))
    };
    load(manager);
    run(manager, &format!("image tag {IMAGE} {NAME}"));
    assert_eq!(runs("loaded", 2), pushed);
    let built = create_image(manager, IMAGE, NAME, 10);
    assert_eq!(runs("built", 2), built);
    run(manager, &format!("image pull {NAME}"));
    assert_eq!(runs("pulled", 2), pushed);

    drop(registry);
    // Without a task a node gets nothing that came from a registry.
    eventually("the spare copy to go", SHORT, || Ok(!has(lab.host(3), NAME))).unwrap();
    lab.host(3).shoal(&["create", "--pull", "never", NAME]).unwrap().failure().unwrap();
    assert!(!has(lab.host(3), &pushed));
    assert_eq!(runs("away", 3), pushed);
}
