//! Two managers with real notifiers, whose state, leader and clock the test controls.

use std::sync::Arc;

use alerts::{AlertCluster, DeliveryLog, Notifier};
use base::{IdGenerator, Millis, Timestamp};
use parking_lot::Mutex;
use problems::{Problem, find_problems};
use state::{AlertChange, Change, ChangeAuthor, Snapshot};
use testkit::{apply, fixture};
use types::{AlertFormat, AlertTarget, Fault, RedactedString};

use crate::scenes::{Scene, healthy};
use crate::webhook::{Webhook, eventually};

struct World {
    /// The alert target and its queue.
    alerts: Snapshot,
    scene: Scene,
    leader: usize,
    elapsed: Millis,
}

#[derive(Clone)]
struct Manager {
    number: usize,
    world: Arc<Mutex<World>>,
}

impl AlertCluster for Manager {
    fn snapshot(&self) -> Snapshot {
        self.world.lock().alerts.clone()
    }

    fn is_leader(&self) -> bool {
        self.world.lock().leader == self.number
    }

    fn clocks(&self) -> (Millis, Timestamp) {
        let world = self.world.lock();
        (world.elapsed, world.alerts.time() + world.elapsed)
    }

    fn problems(&self) -> Vec<Problem> {
        let now = self.clocks().1;
        let scene = &self.world.lock().scene;
        find_problems(&scene.view, &scene.facts, now)
    }

    async fn store(&self, changes: Vec<AlertChange>) -> Result<(), Fault> {
        for change in changes {
            apply(&mut self.world.lock().alerts, ChangeAuthor::Cluster, Change::Alert(change));
        }
        Ok(())
    }
}

pub(crate) struct Cluster {
    pub webhook: Webhook,
    world: Arc<Mutex<World>>,
    notifiers: [Notifier<Manager>; 2],
}

pub(crate) fn target(name: &str, url: &str) -> Change {
    Change::Alert(AlertChange::Add(AlertTarget {
        name: name.into(),
        url: RedactedString(url.into()),
        format: AlertFormat::Json,
        period: Millis::from_secs(30),
    }))
}

impl Cluster {
    pub(crate) async fn start() -> Self {
        // Another test may have installed it.
        #[expect(deprecated, reason = "ring is the only TLS provider; see deny.toml")]
        drop(rustls::crypto::ring::default_provider().install_default());
        let webhook = Webhook::start().await;
        let mut alerts = fixture("now 12:00:00").view;
        apply(&mut alerts, ChangeAuthor::Api, target("ops", &webhook.url));
        let world = World { alerts, scene: healthy(), leader: 0, elapsed: Millis::ZERO };
        let world = Arc::new(Mutex::new(world));
        let notifiers = [0, 1].map(|number| {
            let manager = Manager { number, world: Arc::clone(&world) };
            Notifier::new(manager, DeliveryLog::default(), IdGenerator::new(number as u128 + 1))
        });
        Self { webhook, world, notifiers }
    }

    pub(crate) fn show(&self, scene: Scene) {
        let mut world = self.world.lock();
        if scene.view.is_rehearsal() {
            world.alerts = world.alerts.restored(9, world.alerts.time());
            world.alerts.begin_rehearsal();
        }
        world.scene = scene;
    }

    pub(crate) fn change_leader(&self) {
        self.world.lock().leader ^= 1;
    }

    /// Lets both managers look at the cluster once a second.
    pub(crate) async fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            for notifier in &mut self.notifiers {
                notifier.check().await;
            }
            self.world.lock().elapsed.0 += 1_000;
        }
    }

    /// Waits until the queue is empty. Returns the status and the kinds of each new message.
    pub(crate) async fn delivered(&self) -> Vec<String> {
        eventually(|| self.world.lock().alerts.alerts().all(|alert| alert.queue.is_empty())).await;
        let summary = |message: serde_json::Value| {
            let problems = message["problems"].as_array().unwrap();
            let kinds: Vec<&str> = problems.iter().map(|it| it["kind"].as_str().unwrap()).collect();
            format!("{} {}", message["status"].as_str().unwrap(), kinds.join(" "))
        };
        self.webhook.take_accepted().into_iter().map(summary).collect()
    }
}
