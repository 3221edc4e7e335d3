//! Starts and steers a session's heartbeat task, and follows its events.

use base::Millis;
use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, DialledSession, SessionDialer, SessionLink};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use types::limits::{BEAT_PERIOD_MAX, HEARTBEAT_DEFAULT};
use types::volume_policy::LEASE;
use wire::v1::{ManagerMessage, NodeMessage};

use super::{Agent, Connection};
use crate::heartbeats::{
    EVENTS_MAX, HeartbeatEvent, HeartbeatSettings, HeartbeatSources, HeartbeatTask, QUEUE_MAX,
};
use crate::logs::LogUplink;

/// The loop's end of the heartbeat task. Dropping it stops the task.
pub(super) struct HeartbeatHandle {
    pub settings: watch::Sender<HeartbeatSettings>,
    pub events: mpsc::Receiver<HeartbeatEvent>,
    /// Takes the replies that an older manager sends among its other messages.
    replies: mpsc::Sender<ManagerMessage>,
    _task: JoinSet<()>,
}

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    pub(super) fn start_heartbeats(
        &self,
        dialled: &mut DialledSession<NodeMessage, ManagerMessage>,
    ) -> HeartbeatHandle {
        let (replies, rx) = mpsc::channel(QUEUE_MAX);
        let shared_link = SessionLink { tx: dialled.link.tx.clone(), rx };
        let (events_tx, events) = mpsc::channel(EVENTS_MAX);
        let initial = HeartbeatSettings {
            period: HEARTBEAT_DEFAULT,
            lease: None,
            // The loop may hang on its disk before it has seen the first heartbeat.
            has_volume_lease: self.volumes.has_lease(self.node_id),
            has_assignments: false,
            renews_leases: true,
            requests: 0,
        };
        let settings = watch::Sender::new(initial);

        let links = &self.contact.links;
        let heartbeats = HeartbeatTask {
            clock: self.node.clock.clone(),
            link: dialled.heartbeats.take().unwrap_or(shared_link),
            sources: HeartbeatSources {
                conditions: self.conditions.clone(),
                bad_paths: links.bad.clone(),
                failed_requests: links.failed_requests.clone(),
                used_services: links.used_services.clone(),
                floating_ips: links.floating.reports.clone(),
            },
            settings: settings.subscribe(),
            events: events_tx,
            acknowledged: self.last_acknowledged.clone(),
        };

        let mut task = JoinSet::new();
        task.spawn(supervision::essential("heartbeats", heartbeats.run(initial)));
        HeartbeatHandle { settings, events, replies, _task: task }
    }

    pub(super) fn configure_heartbeats(&self, change: impl FnOnce(&mut HeartbeatSettings)) {
        let Connection::Up(session) = &self.connection else { return };
        session.heartbeats.settings.send_if_modified(|settings| {
            let before = *settings;
            change(settings);
            *settings != before
        });
    }

    pub(super) fn send_heartbeat(&self) {
        self.configure_heartbeats(|settings| settings.requests += 1);
    }

    pub(super) fn forward_heartbeat_reply(&self, reply: ManagerMessage) {
        if let Connection::Up(session) = &self.connection {
            let _ = session.heartbeats.replies.try_send(reply);
        }
    }

    pub(super) fn shortest_lease(&self) -> Option<Millis> {
        let live = self.tasks.values().filter(|task| !task.status.state.is_terminal());
        let of_volumes = self.volumes.has_lease(self.node_id).then_some(LEASE);
        live.filter_map(|task| task.isolation_stop).chain(of_volumes).min()
    }

    pub(super) fn follow_heartbeats(&mut self, event: HeartbeatEvent) {
        let Connection::Up(session) = &mut self.connection else { return };
        match event {
            HeartbeatEvent::Sent { at } => {
                session.idle_until = Millis::ZERO;
                session.heartbeat_sent.get_or_insert(at);
                self.slices.retry(at);
                let lease = self.shortest_lease();
                self.configure_heartbeats(|settings| {
                    settings.lease = lease;
                    settings.has_volume_lease = self.volumes.has_lease(self.node_id);
                });
            }
            HeartbeatEvent::Answered { ack, at, next_due } => {
                session.record_reply(at);
                session.idle_until = Millis(next_due.0.saturating_sub(BEAT_PERIOD_MAX.0));
                self.contact.heard(session.last_received.max(session.idle_until));
                if session.heartbeats.settings.borrow().renews_leases {
                    self.volumes.take_leases(&ack);
                }
            }
        }
    }
}
