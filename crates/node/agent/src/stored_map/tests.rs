//! Tests what the next daemon finds in the run directory.

use std::fs;
use std::sync::Arc;

use slices::{EncodedPart, Endpoint, Item, Scope, Slice, SliceKey, web_part_id};
use testkit::{node_id, service_id};
use types::web::WebPart;
use types::{EndpointPart, LocalNodePart, NetworkId, TaskId};

use super::*;

struct Host {
    run_dir: tempfile::TempDir,
    file: MapFile,
    map: NodeMap,
}

impl Host {
    /// Has a map with one endpoint.
    fn new() -> Self {
        let run_dir = tempfile::tempdir().unwrap();
        let file = MapFile::new(run_dir.path(), "boot");
        let map = NodeMap::open(Some(file.clone()), node_id("a"), 0);
        let mut host = Self { run_dir, file, map };

        let own = Some(LocalNodePart {
            node: node_id("a"),
            number: 1,
            data_path_port: 4789,
            encryption: types::LocalEncryption { generation: 1, ..Default::default() },
            address: None,
        });
        let update = SliceUpdate { own, slices: vec![slice(0, "first")], ..Default::default() };
        host.map.apply(update, Millis::ZERO).unwrap();
        host
    }

    fn send(&mut self, slice: Arc<Slice>) {
        let update = SliceUpdate { slices: vec![slice], ..Default::default() };
        self.map.apply(update, Millis::ZERO).unwrap();
    }

    fn stored_names(&self) -> Option<Vec<String>> {
        let map = self.file.load(owner())?;
        assert!(map.full && map.own.is_some());
        Some(map.endpoints.into_iter().flat_map(|part| part.names).collect())
    }

    fn bytes(&self) -> Vec<u8> {
        fs::read(self.file.path()).unwrap()
    }
}

fn owner() -> MapOwner {
    MapOwner { node: Some(node_id("a")), order_index: 0 }
}

fn key(number: u32) -> SliceKey {
    let item = Item::Endpoints(Some(service_id("web")), number);
    SliceKey { scope: Scope::Network(NetworkId::MAX), item }
}

fn slice(number: u32, name: &str) -> Arc<Slice> {
    let part = EndpointPart {
        network: NetworkId::MAX,
        task: TaskId(base::Id::from_u128(u128::from(number) + 1).unwrap()),
        service: Some(service_id("web")),
        node: node_id("b"),
        number: 2,
        v4: Some([10, 0, 0, 2].into()),
        v6: None,
        names: vec![name.into()],
        serving: true,
        is_abandoned: false,
        own_ports: Vec::new(),
    };
    let part = EncodedPart::endpoint(&Endpoint { part, version: 0 }, None);
    Slice::new(key(number), [&part]).into()
}

#[test]
fn the_next_daemon_starts_from_the_last_map() {
    let mut host = Host::new();
    host.send(slice(1, "second"));
    host.send(slice(2, "third"));
    host.send(slice(1, "renamed"));
    host.send(Slice::new(key(0), []).into());
    assert_eq!(host.stored_names().unwrap(), ["renamed", "third"]);

    let mut next = NodeMap::open(Some(host.file.clone()), node_id("a"), 0);
    assert_eq!(next.inventory(), host.map.inventory());
    let first = next.apply(SliceUpdate::default(), Millis::ZERO).unwrap();
    assert_eq!((first.full, first.endpoints.len()), (true, 2));
    assert_eq!(host.stored_names().unwrap(), ["renamed", "third"]);
}

#[test]
fn private_keys_are_not_stored() {
    let mut host = Host::new();
    let key = types::RedactedString("SECRET".into());
    let part = Arc::new(WebPart::Certificate { name: "a.test".into(), chain: "x".into(), key });
    let key = SliceKey { scope: Scope::Web, item: Item::Web(web_part_id(&part.key())) };
    let has_key = |bytes: &[u8]| bytes.windows(6).any(|window| window == b"SECRET");

    host.send(Slice::new(key, [&EncodedPart::web(&part.key(), &part)]).into());
    assert!(!has_key(&host.bytes()) && host.file.load(owner()).unwrap().web.is_empty());
    host.map.rewrite(Millis::ZERO);
    assert!(!has_key(&host.bytes()) && host.file.load(owner()).unwrap().web.is_empty());
}

#[test]
fn a_damaged_or_truncated_map_is_ignored() {
    let mut host = Host::new();
    host.send(slice(1, "second"));
    let intact = host.bytes();

    for at in 0..intact.len() {
        let mut flipped = intact.clone();
        flipped[at] ^= 1;
        for bytes in [&flipped[..], &intact[..at]] {
            fs::create_dir_all(&host.file.dir).unwrap();
            fs::write(host.file.path(), bytes).unwrap();
            assert_eq!(host.stored_names(), None, "byte {at}");
            assert!(!host.file.path().exists());
        }
    }
}

#[test]
fn an_interrupted_append_leaves_the_map_that_was_applied() {
    let host = Host::new();
    let update = SliceUpdate { slices: vec![slice(1, "second")], ..Default::default() };
    fs::write(host.file.path(), [host.bytes(), stored::record(&update)].concat()).unwrap();
    assert_eq!(host.stored_names().unwrap(), ["first"]);
}

#[test]
fn a_map_of_another_boot_or_node_is_ignored() {
    let host = Host::new();
    assert_eq!(MapFile::new(host.run_dir.path(), "next boot").load(owner()), None);

    let host = Host::new();
    assert!(host.file.load(MapOwner { node: None, ..owner() }).is_some());
    assert_eq!(host.file.load(MapOwner { node: Some(node_id("b")), ..owner() }), None);
}

#[test]
fn a_map_is_ignored_if_a_daemon_has_obeyed_orders_without_updating_it() {
    let mut host = Host::new();
    host.map.set_order_index(7, Millis::ZERO);
    assert!(host.file.load(MapOwner { order_index: 7, ..owner() }).is_some());
    assert_eq!(host.file.load(MapOwner { order_index: 8, ..owner() }), None);
}

#[test]
fn a_failed_write_leaves_no_older_map_and_is_retried() {
    let mut host = Host::new();
    let FileState::Current(log) = &mut host.map.state else { panic!("nothing was stored") };
    log.file = File::open(host.file.path()).unwrap();

    host.send(slice(1, "second"));
    host.send(slice(2, "third"));
    assert_eq!(host.stored_names(), None);

    host.map.retry(RETRY_PERIOD);
    assert_eq!(host.stored_names().unwrap(), ["first", "second", "third"]);
}

#[tokio::test(start_paused = true)]
async fn writes_that_keep_failing_are_reported_until_one_succeeds() {
    let mut host = Host::new();
    let FileState::Current(log) = &mut host.map.state else { panic!("nothing was stored") };
    log.file = File::open(host.file.path()).unwrap();
    host.send(slice(1, "second"));

    // A dangling link takes the place of the run directory.
    let run_dir = host.run_dir.path().to_owned();
    fs::remove_dir(&run_dir).unwrap();
    std::os::unix::fs::symlink("missing/run", &run_dir).unwrap();
    tokio::time::advance(RETRY_PERIOD.as_duration() * 2).await;
    host.map.retry(RETRY_PERIOD);
    assert!(host.file.repairs.lasting()[0].starts_with("cannot store the network map"));

    fs::remove_file(&run_dir).unwrap();
    fs::create_dir(&run_dir).unwrap();
    host.map.retry(RETRY_PERIOD.saturating_mul(2));
    assert!(host.file.repairs.lasting().is_empty());
}

#[test]
fn a_map_that_the_agent_has_dropped_is_removed() {
    let mut host = Host::new();
    host.map.clear();
    assert_eq!(host.stored_names(), None);
}

#[test]
fn a_change_costs_only_its_own_bytes_and_the_file_stays_bounded() {
    let mut host = Host::new();
    (1..100).for_each(|number| host.send(slice(number, "task")));
    let before = host.bytes();
    host.send(slice(0, "changed"));
    let after = host.bytes();
    assert!(after[stored::HEADER_BYTES..].starts_with(&before[stored::HEADER_BYTES..]));
    assert!(after.len() - before.len() < 200);

    (0..6_000).for_each(|round| host.send(slice(0, &format!("round-{round}"))));
    assert!((host.bytes().len() as u64) < SLACK_BYTES + 3 * before.len() as u64);
    assert_eq!(host.stored_names().unwrap()[0], "round-5999");
}
