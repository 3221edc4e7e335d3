//! Checks what a node is sent after a step has failed, in a cluster where nothing else happens.

mod lanes;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use interfaces::Clock;
use network_map::Urgency;
use state::{
    Change, ChangeAuthor, FailedStep, PanicGuard, Proposal, Snapshot, StateEvent, StoredObject,
};
use testkit::fake::SimClock;
use testkit::{fixture, node_id, service_id};
use tokio::sync::mpsc;
use types::limits::IDLE_BEAT_PERIOD_MAX;
use types::{NetworkId, NetworkSpec, Subnet, TaskId};
use wire::v1::manager_message::Message as Out;
use wire::v1::{self, Assignments, ManagerMessage};

use crate::dispatcher::event_loop::Dispatcher;
use crate::dispatcher::map_sender::MapSender;
use crate::dispatcher::session::{Inventory, Session};
use crate::dispatcher::tests::ReadOnlyStore;
use crate::dispatcher::update_queue::Priority;
use crate::options::ManagerTiming;

/// Skips the first run of a step, which its caller can't tell from a panic.
#[derive(Debug)]
struct FailsOnce(&'static str, AtomicBool);

impl PanicGuard for FailsOnce {
    fn run(&self, _: &Snapshot, step: &'static str, _: StoredObject, work: &mut dyn FnMut()) {
        if step != self.0 || self.1.swap(true, Ordering::SeqCst) {
            work();
        }
    }

    fn record(&self, _: &Snapshot, _: &'static str, _: StoredObject, _: Option<String>) {}

    fn failed_steps(&self, _: &Snapshot) -> Vec<FailedStep> {
        Vec::new()
    }
}

/// A dispatcher with a new session, whose node has two tasks of one revision.
struct Scene {
    dispatcher: Dispatcher,
    sent: mpsc::Receiver<ManagerMessage>,
}

impl Scene {
    fn failing_once(step: &'static str) -> Self {
        let text = "now 12:00:00
            node a ready
            service web replicas=2
            task web.1 @a running
            task web.2 @a running";
        let guard = FailsOnce(step, AtomicBool::new(false));
        Self::of(fixture(text).view.with_guard(Some(Arc::new(guard))))
    }

    /// Like [`Self::failing_once`], but the node is on the ingress network, and has its first map.
    fn on_ingress() -> Self {
        let mut view = Self::failing_once("no step").dispatcher.view.clone();
        let id = NetworkId::MAX;
        let name = "ingress".into();
        let spec = Arc::new(NetworkSpec { name, ingress: true, ipv4: true, ..<_>::default() });
        testkit::apply(&mut view, ChangeAuthor::Api, Change::CreateNetwork { id, spec });

        let net = "10.0.0.0/24".parse().unwrap();
        let gateway = "10.0.0.1".parse().unwrap();
        let subnets = vec![Subnet { net, range: None, gateway, cursor: 0 }];
        let allocation = Change::AllocateNetwork { id, vni: 4_096, mtu: 1_450, subnets };
        testkit::apply(&mut view, ChangeAuthor::Allocator, allocation);

        let mut scene = Self::of(view);
        scene.dispatcher.flush();
        scene.take_sent();
        scene
    }

    fn of(view: Snapshot) -> Self {
        let store = ReadOnlyStore::new(view);
        let clock = interfaces::AnyClock::new(SimClock::default());
        let (mut dispatcher, _) =
            Dispatcher::new(interfaces::AnyStore::new(store), clock, ManagerTiming::default());
        dispatcher.rescan();
        dispatcher.rebuild_network_map();

        let sent = connect(&mut dispatcher, "a");
        Self { dispatcher, sent }
    }

    /// Flushes, and confirms the network map as the node would.
    fn flush(&mut self) -> Option<Assignments> {
        self.dispatcher.flush();
        let sent = self.take_sent();
        if count_maps(&sent) > 0 {
            self.confirm();
        }
        sent.into_iter().find_map(|sent| match sent {
            Out::Assignments(assignments) => Some(assignments),
            _ => None,
        })
    }

    async fn wait_until_due(&self) {
        self.dispatcher.clock.sleep_until(self.dispatcher.flush.due_at().unwrap()).await;
    }

    fn take_sent(&mut self) -> Vec<Out> {
        std::iter::from_fn(|| self.sent.try_recv().ok()?.message).collect()
    }

    fn confirm(&mut self) {
        let epoch = self.dispatcher.view.cluster().unwrap().epoch;
        let index = self.dispatcher.view.index();
        self.dispatcher.handle_programmed(node_id("a"), v1::Programmed { epoch, index });
    }

    fn session(&mut self) -> &mut Session {
        self.dispatcher.sessions.get_mut(&node_id("a")).unwrap()
    }

    /// Flushes after a change to the node's network map.
    fn change_network_map(&mut self) {
        self.session().network_map.reset();
        self.dispatcher.networks.queue.push(node_id("a"), Priority::Routine);
        self.dispatcher.flush();
    }

    /// Makes the node's network map count as outdated, although none of its slices has changed.
    fn mark_node(&mut self) {
        self.dispatcher.networks.mark(&StateEvent::Node(node_id("a")));
    }
}

/// Opens a session whose node has reported its tasks, and returns the node's end of it.
fn connect(dispatcher: &mut Dispatcher, node: &str) -> mpsc::Receiver<ManagerMessage> {
    let (tx, sent) = mpsc::channel(64);
    let mut session = Session::new(1, String::new(), tx);
    session.has_hello = true;
    session.network_map = MapSender::new(Some(v1::SliceInventory::default()), false);
    session.inventory = Inventory::Settled;
    dispatcher.sessions.insert(node_id(node), session);
    dispatcher.tasks.push(node_id(node));
    sent
}

fn count_maps(sent: &[Out]) -> usize {
    sent.iter().filter(|message| matches!(message, Out::Slices(_))).count()
}

#[tokio::test]
async fn no_order_is_older_than_the_welcome() {
    let mut scene = Scene::failing_once("no step");
    // The dispatcher reads the store for a new session, before it has seen that entry's events.
    let view = &mut scene.dispatcher.view;
    view.apply_proposal(view.index() + 1, &Proposal::new(view.time(), Vec::new()), &mut Vec::new());

    scene.dispatcher.handle_hello(node_id("a"), v1::Hello::default());
    let stamp = scene.take_sent().into_iter().find_map(|sent| match sent {
        Out::Welcome(welcome) => welcome.stamp,
        _ => None,
    });
    assert!(stamp.unwrap().index <= scene.flush().unwrap().index);
}

#[tokio::test(start_paused = true)]
async fn an_owed_full_set_schedules_its_own_flush() {
    let mut scene = Scene::failing_once("assignment");
    assert!(!scene.flush().unwrap().full);
    scene.dispatcher.tasks.push(node_id("a"));
    assert!(!scene.flush().unwrap().full);

    scene.wait_until_due().await;
    let sent = scene.flush().unwrap();
    assert_eq!((sent.full, sent.tasks.len()), (true, 2));
    assert_eq!(scene.dispatcher.flush.due_at(), None);
}

#[tokio::test(start_paused = true)]
async fn a_failed_update_is_retried_after_a_delay() {
    let mut scene = Scene::failing_once("node-updates");
    let before = scene.dispatcher.clock.monotonic();
    assert_eq!(scene.flush(), None);

    assert!(scene.dispatcher.flush.due_at().unwrap().0 >= before.0 + super::RESEND_DELAY.0);
    scene.wait_until_due().await;
    assert!(scene.flush().unwrap().full);
}

#[tokio::test]
async fn a_task_is_never_sent_without_its_revision() {
    let mut scene = Scene::failing_once("assignment");
    let sent = scene.flush().unwrap();
    assert_eq!((sent.revisions.len(), sent.tasks.len()), (1, 1));
}

#[tokio::test]
async fn a_node_confirms_only_the_network_changes_that_it_was_sent() {
    let mut scene = Scene::failing_once("no step");
    let index = scene.dispatcher.view.index();
    scene.dispatcher.flush();
    assert!(!scene.dispatcher.has_reached(index));

    scene.confirm();
    assert!(scene.dispatcher.has_reached(index));
    assert!(!scene.dispatcher.has_reached(index + 1));

    let map = &mut scene.session().network_map;
    assert_eq!(map.applied_index(index + 1), index + 1, "that change didn't affect it");
    map.mark(Urgency::Bulk);
    assert_eq!(map.applied_index(index + 1), index);
}

#[tokio::test]
async fn a_node_has_one_network_update_outstanding() {
    for changes in [10, 10_000] {
        let mut scene = Scene::failing_once("no step");
        scene.flush();
        (0..changes).for_each(|_| scene.change_network_map());
        assert_eq!(count_maps(&scene.take_sent()), 1);
        assert_eq!(scene.dispatcher.flush.due_at(), None, "waiting for it costs nothing");

        scene.confirm();
        assert!(scene.dispatcher.flush.due_at().is_some());
        scene.dispatcher.flush();
        assert_eq!(count_maps(&scene.take_sent()), 1);
    }
}

#[tokio::test]
async fn a_nodes_first_tasks_follow_its_first_map() {
    let mut scene = Scene::failing_once("no step");
    scene.flush();
    scene.change_network_map();
    scene.take_sent();

    scene.session().forget_sent();
    scene.dispatcher.tasks.push(node_id("a"));
    scene.dispatcher.flush();
    let mut sent = scene.take_sent();
    sent.retain(|it| !matches!(it, Out::Directive(_) | Out::Images(_)));
    assert!(matches!(sent[..], [Out::Slices(_), .., Out::Assignments(_)]), "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_stops_reading_keeps_its_session_and_catches_up() {
    let mut scene = Scene::failing_once("no step");
    for _ in 0..1_000 {
        scene.dispatcher.sessions.get_mut(&node_id("a")).unwrap().forget_sent();
        scene.dispatcher.tasks.push(node_id("a"));
        scene.dispatcher.flush();
        scene.confirm();
    }

    while scene.sent.try_recv().is_ok() {}
    scene.dispatcher.clock.sleep_until(super::RESEND_DELAY).await;
    assert_eq!(scene.flush().unwrap().tasks.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_drain_ends_when_its_last_node_turns_out_to_need_no_update() {
    let mut scene = Scene::on_ingress();
    let confirmed = scene.dispatcher.view.index();
    let networks = &mut scene.dispatcher.networks;
    testkit::apply(&mut networks.view, ChangeAuthor::Api, Change::RemoveService(service_id("web")));
    let task = TaskId(NetworkId::MAX.0);
    let now = scene.dispatcher.clock.monotonic();
    networks.draining.should_delay_stop(task, &[NetworkId::MAX], confirmed + 1, now);

    scene.mark_node();
    scene.dispatcher.flush();
    assert_eq!(scene.dispatcher.networks.draining.held_count(), 1);

    scene.confirm();
    for _ in 0..2 {
        assert!(scene.dispatcher.flush.due_at().is_some(), "nothing would release the stop");
        scene.dispatcher.flush();
    }
    assert_eq!(scene.dispatcher.networks.draining.held_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_owes_a_confirmation_gets_no_turn_but_is_woken() {
    let mut scene = Scene::on_ingress();
    let now = scene.dispatcher.clock.monotonic();
    scene.session().record_heartbeat(Some(IDLE_BEAT_PERIOD_MAX), now);

    scene.mark_node();
    scene.dispatcher.queue_outdated_nodes();
    assert!(scene.dispatcher.networks.queue.is_empty());
    assert!(matches!(scene.take_sent()[..], [Out::HeartbeatRequest(_)]), "it has tasks");
}

#[tokio::test]
async fn a_new_leader_reads_its_inbox_between_batches_of_reconnected_nodes() {
    for size in [300, 500] {
        let names = Vec::from_iter((0..size).map(|number| format!("n{number}")));
        let text = String::from_iter(names.iter().map(|name| format!("node {name} ready\n")));
        let mut dispatcher = Scene::of(fixture(&format!("{text}node a ready")).view).dispatcher;
        dispatcher.sessions.clear();
        let mut links = Vec::from_iter(names.iter().map(|name| connect(&mut dispatcher, name)));

        for expected in [256, size - 256] {
            dispatcher.flush_sessions();
            let sent = links.iter_mut().flat_map(|it| std::iter::from_fn(|| it.try_recv().ok()));
            let is_set = |it: &ManagerMessage| matches!(it.message, Some(Out::Assignments(_)));
            assert_eq!(sent.filter(is_set).count(), expected);
            assert!(dispatcher.flush.due_at().is_some());
        }
    }
}
