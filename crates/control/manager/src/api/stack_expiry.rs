//! Removes stacks that have expired. The progress is stored, so a new leader continues the work.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Timestamp;
use docker_api::{Body, HttpConnection, percent_encode};
use futures::StreamExt as _;
use state::{Change, ChangeAuthor, StateEvent, StoredObject};
use tokio::time::{Instant, sleep, timeout};
use types::stack::{StackExpiry, StackRecord};
use types::{ErrorCode, Fault, NodeId, RecordKind};

use super::ClusterApi;

const CALLER: &str = "stack-expiry";
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
const STACKS_AT_ONCE: usize = 8;
const RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// When to work on a stack next. It uses the monotonic clock, so that a jump of the wall clock
/// can't remove a stack early.
struct Timer {
    next: Instant,
    pause: Duration,
}

impl Timer {
    fn new(expiry: &StackExpiry, wall: Timestamp, now: Instant) -> Self {
        let left = expiry.at.since(wall).clamp(expiry.grace(), expiry.lifetime);
        let next = if expiry.removal.is_some() { now } else { now + left.as_duration() };
        Self { next, pause: PAUSE_MIN }
    }

    /// Returns `true` if both clocks agree that the time is up, and schedules the next attempt.
    fn fire(&mut self, expiry: &StackExpiry, wall: Timestamp, now: Instant) -> bool {
        if now < self.next {
            return false;
        }
        self.next = now + self.pause;
        self.pause = (self.pause * 3 / 2).min(PAUSE_MAX);
        wall >= expiry.at || expiry.removal.is_some()
    }
}

impl ClusterApi {
    /// Runs until the store stops, and works only while this manager leads.
    pub async fn remove_expired_stacks(&self) {
        let restarts = || self.restarts("stack-expiry", StoredObject::Cluster);
        self.while_leading(|| restarts().run(|| self.watch_expiries())).await;
    }

    async fn watch_expiries(&self) {
        let mut changes = self.watch();
        let mut timers = BTreeMap::new();
        loop {
            let remove = |stack: StackRecord| async move {
                if let Err(fault) = self.continue_removal(&stack).await {
                    let stack = stack.name.as_str();
                    tracing::info!(stack, %fault, "cannot remove an expired stack yet");
                }
            };
            let due = self.due_stacks(&mut timers);
            futures::stream::iter(due).for_each_concurrent(STACKS_AT_ONCE, remove).await;

            let next = timers.values().map(|timer| timer.next).min();
            let left = next.map(|next| next.saturating_duration_since(Instant::now()));
            tokio::select! {
                biased;
                () = sleep(left.unwrap_or_default().min(PAUSE_MAX)), if left.is_some() => {}
                () = changes.wait_for(is_about_records) => {}
            }
        }
    }

    fn due_stacks(&self, timers: &mut BTreeMap<(String, Timestamp), Timer>) -> Vec<StackRecord> {
        let view = self.snapshot();
        let wall = self.now();
        let now = Instant::now();
        let mut known = std::mem::take(timers);
        let mut due = Vec::new();
        for stack in view.stacks() {
            let expiry = stack.expiry.as_ref().filter(|expiry| !view.is_expiry_paused(expiry));
            let Some(expiry) = expiry else { continue };
            let key = (stack.name.clone(), expiry.at);
            let mut timer = known.remove(&key).unwrap_or_else(|| Timer::new(expiry, wall, now));
            due.extend(timer.fire(expiry, wall, now).then(|| stack.clone()));
            timers.insert(key, timer);
        }
        due
    }

    async fn continue_removal(&self, stack: &StackRecord) -> Result<(), Fault> {
        let name = stack.name.as_str();
        let Some(expiry) = &stack.expiry else { return Ok(()) };
        let Some(removal) = &expiry.removal else {
            let view = self.snapshot();
            if let Some(reason) = ::problems::expiry_obstacle(&view, name) {
                return Err(Fault::new(ErrorCode::FailedPrecondition, reason));
            }

            // A first deploy that was refused has created nothing but its record.
            let changes = if stack.current.is_none() && view.services_of_stack(name).count() == 0 {
                let removal = Change::RemoveRecord((RecordKind::Stack, name.to_owned()));
                vec![Change::set_stack(stack.clone()), removal]
            } else {
                access::begin_removal(&view, stack, expiry)?
            };
            self.store_changes(ChangeAuthor::Api, CALLER, changes).await?;
            tracing::info!(stack = name, "the stack has expired; removing it");
            return Ok(());
        };

        // A node that is down must not keep the others from freeing their disks.
        let mut outcome = Ok(());
        for node in &removal.nodes {
            for volume in &removal.volumes {
                let view = self.snapshot();
                if view.stack(name).is_none_or(|stored| stored.version != stack.version) {
                    return Ok(());
                }
                if view.node(*node).is_none() || access::is_volume_mounted(&view, volume) {
                    continue;
                }

                let deletion = self.delete_volume(*node, name, volume, expiry.volumes_since);
                let deleted = timeout(NODE_TIMEOUT, deletion).await;
                if let Err(fault) = deleted.unwrap_or_else(|error| Err(unavailable(&error))) {
                    let node = view.node_name(*node);
                    outcome = Err(unavailable(&format!("volume {volume} on {node}: {fault}")));
                    break;
                }
            }
        }
        outcome?;

        // Writing the record first rejects the rest if the stack has been created again.
        let mut changes = vec![Change::set_stack(stack.clone())];
        changes.extend(access::leftovers(&self.snapshot(), name));
        changes.push(Change::RemoveRecord((RecordKind::Stack, name.to_owned())));
        self.store_changes(ChangeAuthor::Api, CALLER, changes).await.map(drop)
    }

    async fn delete_volume(
        &self,
        node: NodeId,
        stack: &str,
        volume: &str,
        since: Timestamp,
    ) -> Result<(), Fault> {
        let volume = percent_encode(volume);
        let path = format!("/shoal/node/volumes/{volume}?stack={stack}&since={}", since.0);
        let request = http::Request::delete(path).body(Body::default());
        let request = request.map_err(|error| unavailable(&error))?;
        let stream = self.call_node(node).await.map_err(|error| unavailable(&error))?;
        let mut line = HttpConnection::open(stream).await.map_err(|error| unavailable(&error))?;
        let response = line.send(request).await.map_err(|unsent| unavailable(&unsent.error))?;

        let status = response.status();
        let body = docker_api::read_body_limited(response.into_body(), RESPONSE_BYTES_MAX).await?;
        if status.is_success() {
            Ok(())
        } else {
            Err(docker_api::parse_error_response(status, &body))
        }
    }
}

fn unavailable(reason: &impl ToString) -> Fault {
    Fault::new(ErrorCode::Unavailable, reason.to_string())
}

fn is_about_records(event: &StateEvent) -> bool {
    matches!(event, StateEvent::Records)
}

#[cfg(test)]
mod tests {
    use base::Millis;

    use super::*;

    #[test]
    fn a_stack_expires_only_when_both_clocks_agree() {
        let lifetime = Millis::from_secs(86_400);
        let expiry = StackExpiry { at: Timestamp(lifetime.0), lifetime, ..Default::default() };
        let start = Instant::now();
        let end = start + lifetime.as_duration();
        let mut timer = Timer::new(&expiry, Timestamp::ZERO, start);
        assert!(!timer.fire(&expiry, expiry.at, start + PAUSE_MAX));
        assert!(!timer.fire(&expiry, Timestamp::ZERO, end));
        assert!(timer.fire(&expiry, expiry.at, end + PAUSE_MAX));

        let mut of_new_leader = Timer::new(&expiry, expiry.at, start);
        assert!(!of_new_leader.fire(&expiry, expiry.at, start + PAUSE_MAX));
        assert!(of_new_leader.fire(&expiry, expiry.at, start + expiry.grace().as_duration()));
    }
}
