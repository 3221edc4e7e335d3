//! Checks that tasks never wait for the network map, and never overtake their own networks.

use interfaces::ChangeBatch;
use slices::{Scope, SliceUpdate};
use state::{ChangeSet, EntryStamp};
use types::{Attachment, TaskNetwork, TaskState};

use super::*;

fn overlay() -> NetworkId {
    NetworkId(service_id("back").0)
}

/// Applies changes as the store does, and keeps their events for the dispatcher.
struct Log {
    view: Snapshot,
    changes: interfaces::ChangeLog,
    cursor: interfaces::ChangeCursor,
}

impl Log {
    fn of(scene: &Scene) -> Self {
        let changes = interfaces::ChangeLog::default();
        Self { view: scene.dispatcher.view.clone(), cursor: changes.watch(), changes }
    }

    fn apply(&mut self, author: ChangeAuthor, change: Change) {
        let stamp = EntryStamp { index: self.view.index() + 1, time: self.view.time() };
        let mut events = Vec::new();
        self.view.apply(stamp, &ChangeSet::one(author, change), &mut events).unwrap();
        self.changes.publish(&self.view, "", &events);
    }

    fn create_overlay(&mut self) {
        let spec = Arc::new(NetworkSpec { name: "back".into(), ipv4: true, ..<_>::default() });
        self.apply(ChangeAuthor::Api, Change::CreateNetwork { id: overlay(), spec });
        let subnets = vec![Subnet::new("10.1.0.0/24".parse().unwrap(), None, None)];
        let allocation = Change::AllocateNetwork { id: overlay(), vni: 4_097, mtu: 1_450, subnets };
        self.apply(ChangeAuthor::Allocator, allocation);
    }

    fn start_task(&mut self, slot: u32, node: &str, network: Option<NetworkId>) {
        let service = service_id("web");
        let creation = Change::CreateTasks {
            service,
            revision: self.view.service(service).unwrap().revision,
            seed: slot.into(),
            desired: TaskState::Running,
            slots: vec![(slot, slot)],
            nodes: Vec::new(),
        };
        self.apply(ChangeAuthor::Orchestrator, creation);

        let task = self.view.new_tasks(service).next().unwrap();
        let attachments = Vec::from_iter(network.map(|network| {
            let third = u8::from(network == overlay());
            Attachment { network, v4: Some([10, third, 0, 10 + slot as u8].into()), v6: None }
        }));
        let network = TaskNetwork { attachments, ..TaskNetwork::default() };
        self.apply(ChangeAuthor::Allocator, Change::AttachTasks(vec![(task, network)]));
        self.apply(ChangeAuthor::Scheduler, Change::AssignTasks(vec![(task, node_id(node))]));
    }

    fn take(&mut self) -> (ChangeBatch, Option<Snapshot>) {
        self.cursor.try_next_with_state().unwrap()
    }

    /// Flushes after a batch, while the store already has this log's latest state.
    fn deliver(&self, scene: &mut Scene, (batch, state): (ChangeBatch, Option<Snapshot>)) {
        scene.dispatcher.store = interfaces::AnyStore::new(ReadOnlyStore::new(self.view.clone()));
        scene.dispatcher.led_term = Some(1);
        scene.dispatcher.mark(&batch, state);
        scene.dispatcher.flush();
    }

    fn flush(&mut self, scene: &mut Scene) -> Vec<Out> {
        let batch = self.take();
        self.deliver(scene, batch);
        scene.take_sent()
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_without_networks_does_not_wait_for_an_unconfirmed_map() {
    let mut scene = Scene::on_ingress();
    let mut log = Log::of(&scene);
    scene.mark_node();
    log.start_task(3, "a", None);

    let sent = log.flush(&mut scene);
    assert!(matches!(sent[..], [Out::Assignments(_)]), "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn a_task_is_sent_at_once_with_only_its_own_network() {
    let mut scene = Scene::on_ingress();
    let mut log = Log::of(&scene);
    let confirmed = log.view.index();
    log.start_task(3, "a", Some(NetworkId::MAX));
    log.flush(&mut scene);

    log.create_overlay();
    log.start_task(4, "a", Some(overlay()));
    let sent = log.flush(&mut scene);
    let [Out::Slices(update), Out::Assignments(_)] = &sent[..] else { panic!("{sent:?}") };
    let update = SliceUpdate::try_from(update.clone()).unwrap();
    assert!(update.slices.iter().all(|slice| slice.key().scope == Scope::Network(overlay())));
    assert_eq!(update.index, confirmed, "a partial update proves nothing about other networks");

    // The node has every slice, but only a confirmation shows that it has applied them.
    let epoch = log.view.cluster().unwrap().epoch;
    scene.dispatcher.handle_programmed(node_id("a"), v1::Programmed { epoch, index: confirmed });
    scene.dispatcher.flush();
    assert_eq!(count_maps(&scene.take_sent()), 1);
    assert!(!scene.dispatcher.has_reached(log.view.index()));
    scene.confirm();
    assert!(scene.dispatcher.has_reached(log.view.index()));
}

#[tokio::test(start_paused = true)]
async fn an_update_never_has_an_index_whose_changes_it_lacks() {
    let mut scene = Scene::on_ingress();
    scene.confirm();
    let mut log = Log::of(&scene);
    log.start_task(3, "a", Some(NetworkId::MAX));
    let index = log.view.index();
    let batch = log.take();

    // The store publishes its state before the events.
    log.start_task(4, "a", Some(NetworkId::MAX));
    log.deliver(&mut scene, batch);
    let sent = scene.take_sent();
    let [Out::Slices(update), Out::Assignments(tasks)] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!((update.index, tasks.index), (index, index));
}
