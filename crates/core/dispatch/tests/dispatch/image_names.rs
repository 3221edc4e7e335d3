//! Who may give, change, withdraw and prune the name of an image.

use dispatch::{decide_images, decide_name, decide_offer, decide_prune, decide_withdrawal};
use state::{Change, ChangeAuthor, Snapshot, SnapshotBuilder};
use testkit::{apply, fixture, node_id};
use types::{Fault, ImageOrigin, Node, NodeRole, SharedImage, labels, limits};

const APP: &str = "docker.io/my/app:1";
const HOSTED: &str = "registry.example/my/app:1";

fn id(digit: char) -> String {
    format!("sha256:{}", digit.to_string().repeat(64))
}

/// A report that also claims everything that the leader has to decide for itself.
fn report(name: &str, digit: char) -> SharedImage {
    SharedImage {
        name: name.into(),
        id: id(digit),
        origin: ImageOrigin::Built,
        architecture: "amd64".into(),
        node: node_id("m"),
        is_current: true,
        replicas: vec![node_id("m")],
        named_by: Some(NodeRole::Manager),
        version: 0,
        pruned_by: Vec::new(),
        index: None,
    }
}

fn set_worker_images(view: &mut Snapshot, value: &str) {
    let cluster = (**view.cluster().unwrap()).clone();
    let mut spec = Box::new(cluster.spec);
    spec.labels.insert(labels::WORKER_IMAGES.into(), value.into());
    let expect = cluster.meta.spec_version;
    apply(view, ChangeAuthor::Api, Change::UpdateCluster { expect, spec });
}

/// Like [`default_cluster`], but it accepts images from workers.
fn cluster(lines: &str) -> Snapshot {
    let mut view = default_cluster(lines);
    set_worker_images(&mut view, "on");
    view
}

/// The manager m, the workers v and w, and these lines.
fn default_cluster(lines: &str) -> Snapshot {
    let mut view = fixture(&format!("node m ready\nnode v ready\nnode w ready\n{lines}")).view;
    let promotion = Change::SetNodeRole { id: node_id("m"), role: NodeRole::Manager };
    apply(&mut view, ChangeAuthor::Cluster, promotion);
    view
}

fn node(view: &Snapshot, name: &str) -> Node {
    (**view.node(node_id(name)).unwrap()).clone()
}

fn store(view: &mut Snapshot, records: impl IntoIterator<Item = SharedImage>) {
    for record in records {
        apply(view, ChangeAuthor::Api, Change::SetImage(Box::new(record)));
    }
    for change in decide_images(view) {
        apply(view, ChangeAuthor::Dispatch, change);
    }
}

fn name(view: &mut Snapshot, by: &str, report: SharedImage) -> Result<(), Fault> {
    let record = decide_name(view, &node(view, by), report)?;
    store(view, record);
    Ok(())
}

fn meaning(view: &Snapshot, name: &str) -> Option<(String, bool)> {
    view.image_named(name).map(|image| (image.id.clone(), image.is_from_worker()))
}

fn at_level(format_level: u32, view: &Snapshot) -> Snapshot {
    let mut restore = SnapshotBuilder::new(1, base::Timestamp(1));
    restore.cluster(types::Cluster { format_level, ..(**view.cluster().unwrap()).clone() });
    view.nodes().for_each(|node| restore.node((**node).clone()));
    restore.finish().unwrap()
}

#[test]
fn a_worker_changes_and_withdraws_only_its_own_names() {
    for (holder, is_own) in [("m", false), ("v", false), ("w", true)] {
        let mut view = cluster("");
        name(&mut view, holder, report(APP, 'a')).unwrap();
        let withdrawn = decide_withdrawal(&view, &node(&view, "w"), &(APP.into(), id('a')));
        assert_eq!(withdrawn.is_some(), is_own, "{holder}");
        assert_eq!(name(&mut view, "w", report(APP, 'b')).is_ok(), is_own, "{holder}");
        let expected = (id(if is_own { 'b' } else { 'a' }), holder != "m");
        assert_eq!(meaning(&view, APP), Some(expected));
    }
}

#[test]
fn a_manager_takes_over_a_workers_name_also_for_the_same_image() {
    let mut view = cluster("");
    name(&mut view, "w", report(APP, 'a')).unwrap();
    name(&mut view, "m", report(APP, 'a')).unwrap();
    assert_eq!(meaning(&view, APP), Some((id('a'), false)));
    assert!(name(&mut view, "w", report(APP, 'b')).is_err());
}

#[test]
fn a_worker_cannot_take_a_name_of_a_registry_or_disturb_a_pinned_image() {
    let mut view = cluster(&format!("service web replicas=1 image=my/app@{}", id('a')));
    name(&mut view, "m", report(APP, 'a')).unwrap();
    let withdrawn = decide_withdrawal(&view, &node(&view, "m"), &(APP.into(), id('a')));
    store(&mut view, withdrawn);
    let pulled = "docker.io/library/nginx:latest";
    let mut description = node(&view, "m").description;
    description.images = vec![pulled.into(), format!("docker.io/library/nginx@{}", id('f'))];
    let description = Box::new(description);
    apply(
        &mut view,
        ChangeAuthor::Dispatch,
        Change::DescribeNode { id: node_id("m"), description },
    );
    let foreign = SharedImage { architecture: "s390x".into(), ..report("docker.io/my/app:0", 'a') };
    for (report, message) in [
        (report(HOSTED, 'b'), "registry host"),
        (report(pulled, 'b'), "belongs to node m"),
        (report(APP, 'a'), "belongs to node m"),
        (foreign, "a different architecture"),
    ] {
        let fault = name(&mut view, "w", report).unwrap_err();
        assert!(fault.message.contains(message), "{fault}");
    }
    name(&mut view, "m", report(HOSTED, 'b')).unwrap();
}

#[test]
fn one_worker_cannot_fill_the_table() {
    let mut view = cluster("");
    for tag in 0..limits::IMAGES_PER_WORKER_MAX {
        let own = SharedImage {
            node: node_id("w"),
            named_by: Some(NodeRole::Worker),
            ..report(&format!("docker.io/my/many:{tag}"), 'a')
        };
        apply(&mut view, ChangeAuthor::Api, Change::SetImage(Box::new(own)));
    }
    assert!(decide_name(&view, &node(&view, "w"), report(APP, 'b')).is_err());
    assert!(decide_name(&view, &node(&view, "v"), report(APP, 'b')).is_ok());
}

#[test]
fn turning_worker_images_off_ends_their_names_and_takes_no_new_ones() {
    let mut view = cluster("");
    name(&mut view, "w", report(APP, 'a')).unwrap();
    name(&mut view, "m", report(HOSTED, 'b')).unwrap();
    set_worker_images(&mut view, "off");
    assert_eq!((meaning(&view, APP), meaning(&view, HOSTED)), (None, Some((id('b'), false))));
    assert!(name(&mut view, "w", report(APP, 'c')).is_err());
}

#[test]
fn by_default_a_worker_names_nothing_but_may_load_what_a_manager_has_named() {
    let mut view = default_cluster("");
    let fault = name(&mut view, "w", report(APP, 'a')).unwrap_err();
    assert!(fault.message.contains("build or load it on a manager"), "{fault}");

    name(&mut view, "m", report(APP, 'a')).unwrap();
    name(&mut view, "w", report(APP, 'a')).unwrap();
    assert_eq!(meaning(&view, APP), Some((id('a'), false)));
}

#[test]
fn the_upgrade_keeps_only_the_worker_names_that_services_use() {
    const UNUSED: &str = "docker.io/my/unused:1";
    const MOUNTED: &str = "docker.io/my/assets:1";
    let with_service = default_cluster("service web replicas=1 image=my/app:1");
    let mut view = at_level(7, &with_service);
    let web = with_service.service_by_name("web").unwrap();
    let mut spec = types::ServiceSpec::clone(&web.spec);
    spec.task.container.mounts.push(types::Mount {
        kind: types::MountKind::Image,
        source: MOUNTED.into(),
        target: "/assets".into(),
        ..Default::default()
    });
    let creation = Change::CreateService { id: web.id, spec: spec.into() };
    apply(&mut view, ChangeAuthor::Api, creation);
    name(&mut view, "w", report(APP, 'a')).unwrap();
    name(&mut view, "w", report(UNUSED, 'b')).unwrap();
    name(&mut view, "w", report(MOUNTED, 'd')).unwrap();

    apply(&mut view, ChangeAuthor::Cluster, Change::RaiseFormatLevel(8));
    assert_eq!((meaning(&view, APP), meaning(&view, UNUSED)), (Some((id('a'), true)), None));
    assert_eq!(meaning(&view, MOUNTED), Some((id('d'), true)));
    assert!(name(&mut view, "w", report(APP, 'c')).is_err());
    name(&mut view, "w", report(APP, 'a')).unwrap();

    // Neither another setting nor a prune, which rewrites the record, ends the approval.
    let cluster = (**view.cluster().unwrap()).clone();
    let expect = cluster.meta.spec_version;
    let spec = Box::new(cluster.spec);
    apply(&mut view, ChangeAuthor::Api, Change::UpdateCluster { expect, spec });
    let record = (**view.image_named(APP).unwrap()).clone();
    store(&mut view, [SharedImage { pruned_by: vec![node_id("v")], ..record }]);
    assert_eq!(meaning(&view, APP), Some((id('a'), true)));

    set_worker_images(&mut view, "off");
    assert_eq!(meaning(&view, APP), None);
}

#[test]
fn records_of_format_3_get_their_rank_when_the_level_rises() {
    let mut view = at_level(3, &cluster("node b ready label.shoal.builder=true"));
    let hijacked = "registry.example/my/app:2";
    let accepted_by_format_3 =
        [("b", HOSTED, 'a'), ("w", APP, 'b'), ("w", hijacked, 'c')].map(|(node, name, id)| {
            SharedImage { node: node_id(node), named_by: None, ..report(name, id) }
        });
    store(&mut view, accepted_by_format_3);
    apply(&mut view, ChangeAuthor::Cluster, Change::RaiseFormatLevel(4));
    assert_eq!(meaning(&view, HOSTED), Some((id('a'), false)));
    assert_eq!(meaning(&view, APP), Some((id('b'), true)));
    assert_eq!(meaning(&view, hijacked), None);
    assert!(name(&mut view, "b", report(HOSTED, 'd')).is_err(), "a builder is a worker now");
}

#[test]
fn after_a_restore_the_newest_build_wins_if_its_node_may_name_it() {
    let mut file = cluster("");
    name(&mut file, "m", report(APP, 'a')).unwrap();
    let in_file = file.image_named(APP).unwrap().version;
    let mut view = file.restored(9, file.time());
    let promotion = Change::SetNodeRole { id: node_id("v"), role: NodeRole::Manager };
    apply(&mut view, ChangeAuthor::Cluster, promotion);
    let offer = |view: &mut Snapshot, by, digit, version| {
        let offered = SharedImage { version, ..report(APP, digit) };
        let record = decide_offer(view, &node(view, by), offered).unwrap_or_default();
        store(view, record);
        meaning(view, APP).unwrap().0
    };
    assert_eq!(offer(&mut view, "w", 'e', in_file + 9), id('a'), "a worker");
    assert_eq!(offer(&mut view, "v", 'b', 0), id('a'), "from outside the cluster");
    assert_eq!(offer(&mut view, "v", 'c', in_file + 5), id('c'));
    assert_eq!(offer(&mut view, "m", 'b', in_file + 2), id('c'), "an older build");
    name(&mut view, "m", report(APP, 'd')).unwrap();
    assert_eq!(offer(&mut view, "v", 'c', in_file + 5), id('d'), "built since the restore");
}

#[test]
fn a_prune_frees_a_node_only_when_another_replica_has_the_image() {
    let mut view = cluster("");
    name(&mut view, "m", report(APP, 'a')).unwrap();
    let manager = node(&view, "m");
    assert!(decide_prune(&view, &manager, &id('a'), |node| node.id == manager.id).is_err());
    let records = decide_prune(&view, &manager, &id('a'), |_| true).unwrap();
    store(&mut view, records);
    let mut replicas = view.image_named(APP).unwrap().replicas.clone();
    replicas.sort();
    let mut workers = [node_id("v"), node_id("w")];
    workers.sort();
    assert_eq!(replicas, workers);
}

#[test]
fn an_image_of_a_service_keeps_two_copies() {
    let mut view = cluster("service web replicas=0 image=my/app:1");
    apply(&mut view, ChangeAuthor::Api, Change::RemoveNode(node_id("v")));
    name(&mut view, "m", report(APP, 'a')).unwrap();
    assert!(decide_prune(&view, &node(&view, "m"), &id('a'), |_| true).is_err());
}

#[test]
fn an_image_that_loses_its_name_in_the_upgrade_stays_while_it_may_be_needed() {
    let service = "service web replicas=0 image=registry.example/my/app:1";
    for (services, origin, stays) in [(service, "w", true), ("", "gone", true), ("", "w", false)] {
        let mut view = cluster(services);
        store(
            &mut view,
            [SharedImage { node: node_id(origin), named_by: None, ..report(HOSTED, 'a') }],
        );
        apply(&mut view, ChangeAuthor::Cluster, Change::RaiseFormatLevel(4));
        store(&mut view, []);
        assert_eq!((meaning(&view, HOSTED), view.images().count()), (None, usize::from(stays)));
        name(&mut view, "m", report(HOSTED, 'b')).unwrap();
        assert_eq!(view.images().count(), 1);
    }
}

#[test]
fn a_lone_node_prunes_only_images_that_no_service_names() {
    for (image, is_pruned) in [("my/app:1", false), ("other", true)] {
        let mut view = fixture(&format!("node m ready\nservice web replicas=0 image={image}")).view;
        let promotion = Change::SetNodeRole { id: node_id("m"), role: NodeRole::Manager };
        apply(&mut view, ChangeAuthor::Cluster, promotion);
        name(&mut view, "m", report(APP, 'a')).unwrap();
        let records = decide_prune(&view, &node(&view, "m"), &id('a'), |_| true);
        store(&mut view, records.unwrap_or_default());
        assert_eq!(view.images().count() == 0, is_pruned, "{image}");
    }
}

#[test]
fn a_multi_platform_image_is_stored_under_the_id_of_its_index() {
    let variant = |digit, architecture: &str| types::ImageVariant {
        id: id(digit),
        platform: types::Platform {
            os: "linux".into(),
            architecture: architecture.into(),
            variant: String::new(),
        },
    };
    let index = types::ImageIndex::new(vec![variant('a', "amd64"), variant('b', "arm64")]).unwrap();
    let mut view = cluster("");
    name(&mut view, "m", SharedImage { index, ..report(APP, 'a') }).unwrap();
    let stored = view.image_named(APP).unwrap();
    assert!(stored.index.is_some() && stored.id != id('a'));
}
