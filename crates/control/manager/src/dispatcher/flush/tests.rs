//! Checks what a node is sent after a step has failed, in a cluster where nothing else happens.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::FutureExt as _;
use interfaces::Clock;
use state::{FailedStep, PanicGuard, Snapshot, StoredObject};
use testkit::fake::SimClock;
use testkit::{fixture, node_id};
use tokio::sync::mpsc;
use wire::v1::manager_message::Message as Out;
use wire::v1::{Assignments, ManagerMessage, NetworkMap};

use crate::dispatcher::event_loop::Dispatcher;
use crate::dispatcher::session::{Inventory, Session};
use crate::dispatcher::tests::ReadOnlyStore;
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
        let store = ReadOnlyStore::new(fixture(text).view.with_guard(Some(Arc::new(guard))));
        let clock = interfaces::AnyClock::new(SimClock::default());
        let (mut dispatcher, _) =
            Dispatcher::new(interfaces::AnyStore::new(store), clock, ManagerTiming::default());
        dispatcher.rescan();
        dispatcher.rebuild_network_map();

        let (tx, sent) = mpsc::channel(64);
        let mut session = Session::new(1, String::new(), tx);
        session.has_hello = true;
        session.inventory = Inventory::Settled;
        dispatcher.sessions.insert(node_id("a"), session);
        dispatcher.dirty.insert(node_id("a"));
        Self { dispatcher, sent }
    }

    fn flush(&mut self) -> Option<Assignments> {
        self.dispatcher.flush();
        std::iter::from_fn(|| self.sent.try_recv().ok()).find_map(|sent| match sent.message {
            Some(Out::Assignments(assignments)) => Some(assignments),
            _ => None,
        })
    }
}

#[tokio::test]
async fn an_owed_full_set_schedules_its_own_flush() {
    let mut scene = Scene::failing_once("assignment");
    assert!(!scene.flush().unwrap().full);
    scene.dispatcher.dirty.insert(node_id("a"));
    assert!(!scene.flush().unwrap().full);

    assert!(scene.dispatcher.flush.due_at().is_some());
    let sent = scene.flush().unwrap();
    assert_eq!((sent.full, sent.tasks.len()), (true, 2));
    assert_eq!(scene.dispatcher.flush.due_at(), None);
}

#[tokio::test]
async fn a_failed_update_is_retried_after_a_delay() {
    let mut scene = Scene::failing_once("node-updates");
    let before = scene.dispatcher.clock.monotonic();
    assert_eq!(scene.flush(), None);

    assert!(scene.dispatcher.flush.due_at().unwrap().0 >= before.0 + super::RESEND_DELAY.0);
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
    let index = scene.dispatcher.view.index() + 1;
    scene.flush();
    scene.dispatcher.networks.sent_index = index;
    assert!(!scene.dispatcher.has_reached(index));

    let session = scene.dispatcher.sessions.get_mut(&node_id("a")).unwrap();
    session.set_programmed(index, base::Millis::ZERO);
    assert!(!scene.dispatcher.has_reached(index + 1));

    scene.dispatcher.networks.sent_index = index + 1;
    assert!(scene.dispatcher.has_reached(index + 1));
}

#[test]
fn only_a_slow_flush_to_many_nodes_is_followed_by_a_long_pause() {
    let pause = |nodes, took| super::pause_after(nodes, base::Millis(took)).0;
    assert_eq!([pause(3, 0), pause(3, 5_000)], [0, 3]);
    assert_eq!([pause(1_000, 10), pause(1_000, 200), pause(5_000, 900)], [200, 600, 1_000]);
}

#[tokio::test]
async fn updates_wait_while_many_sessions_are_sending_large_messages() {
    let mut scene = Scene::failing_once("no step");
    let gate = Arc::clone(&scene.dispatcher.handle.bulk_gate);
    let pass = |bytes: usize| {
        let map = NetworkMap { shared: vec![vec![0; bytes].into()], ..NetworkMap::default() };
        Box::pin(Arc::clone(&gate).pass(ManagerMessage { message: Some(Out::NetworkMap(map)) }))
    };
    let mut large: Vec<_> = (0..100).map(|_| pass(64 * 1024)).collect();
    assert!(large.iter_mut().all(|passing| passing.now_or_never().is_none()));
    assert!(pass(100).now_or_never().is_some());

    assert_eq!(scene.flush(), None);
    assert!(scene.dispatcher.flush.due_at().is_some());

    futures::future::join_all(large).await;
    assert_eq!(scene.flush().unwrap().tasks.len(), 2);
}

#[tokio::test]
async fn a_suspected_node_gets_the_network_changes_when_it_is_heard_again() {
    let mut scene = Scene::failing_once("no step");
    scene.dispatcher.dirty.clear();
    scene.dispatcher.silence.mark_silent(node_id("a"));
    scene.dispatcher.suspect_down_node(node_id("a"));
    scene.dispatcher.flush();
    assert!(scene.sent.is_empty());

    scene.dispatcher.record_contact(node_id("a"));
    assert!(scene.dispatcher.flush.due_at().is_some());
    scene.dispatcher.flush();
    assert!(matches!(scene.sent.try_recv().unwrap().message, Some(Out::NetworkMap(_))));
}

#[tokio::test]
async fn a_node_that_stops_reading_keeps_its_session_and_catches_up() {
    let mut scene = Scene::failing_once("no step");
    for _ in 0..1_000 {
        scene.dispatcher.sessions.get_mut(&node_id("a")).unwrap().forget_sent();
        scene.dispatcher.dirty.insert(node_id("a"));
        scene.dispatcher.flush();
    }

    while scene.sent.try_recv().is_ok() {}
    assert!(scene.dispatcher.flush.due_at().is_some());
    assert_eq!(scene.flush().unwrap().tasks.len(), 2);
}
