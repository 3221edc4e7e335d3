//! The worker loop of one volume. It derives this node's role from the order and from what is on
//! disk, and performs that role until the order changes.
//!
//! Only one role runs at a time, and the next starts only after the previous one has stopped using
//! the disk. Data without an order is left alone, and so is data of a later generation than the
//! order's.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use interfaces::volumes::VolumeOrder;
use tokio::sync::mpsc;
use types::{NodeId, ReplicaState, Volume, VolumeId, VolumePhase};

use crate::holder::Arrived;
use crate::home::Source;
use crate::link::ended;
use crate::slot::{Found, Slot};
use crate::{Node, TICK, blocking, jobs};

/// Performs one role or job for a volume, for as long as the order asks for it.
#[derive(Clone)]
pub(crate) struct Duty {
    pub(crate) node: Arc<Node>,
    pub(crate) slot: Arc<Slot>,
    /// The volume's record when the work began.
    pub(crate) volume: Arc<Volume>,
    /// Compares that record with a later one, and returns `true` if the work should continue.
    pub(crate) lasts: fn(&Volume, &Volume) -> bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Wait,
    Open,
    Home,
    Retire,
    Holder,
    DropCopy,
}

/// Returns when the node has neither an order for the volume nor any of its data.
pub(crate) async fn run(
    node: Arc<Node>,
    slot: Arc<Slot>,
    streams: mpsc::Receiver<Arrived>,
) -> VolumeId {
    tokio::select! {
        biased;
        () = follow(&node, &slot, streams) => {}
        () = jobs::run(&node, &slot) => {}
    }
    slot.id
}

async fn follow(node: &Arc<Node>, slot: &Arc<Slot>, mut streams: mpsc::Receiver<Arrived>) {
    let (mut orders, source) = (slot.orders.clone(), Source::default());
    while orders.has_changed().is_ok() {
        let order = orders.borrow_and_update().clone();
        let Some(VolumeOrder { volume, .. }) = order else {
            source.release().await;
            if observe(node, slot).await.is_ok_and(|found| found.is_none()) {
                let (runtime, id) = (node.runtime.clone(), slot.id.to_string());
                let _ = blocking(move || runtime.volumes().remove_tombstone(&id)).await;
                return;
            }
            let _ = tokio::time::timeout(2 * TICK, orders.changed()).await;
            continue;
        };
        let (node, slot) = (Arc::clone(node), Arc::clone(slot));
        let duty = Duty { node, slot, volume: Arc::new(volume), lasts: has_same_roles };
        if let Err(error) = duty.perform(&source, &mut streams).await {
            duty.complain(&error).await;
        }
        if duty.check().is_err() {
            let mut status = duty.slot.status();
            (status.problem, status.remark, status.step) = (None, None, None);
        }
    }
}

async fn observe(node: &Arc<Node>, slot: &Arc<Slot>) -> io::Result<Option<Found>> {
    let (node, own) = (Arc::clone(node), Arc::clone(slot));
    let found = blocking(move || node.find(own.id, &own.name)).await?;
    slot.status().observe(found.clone());
    Ok(found)
}

fn has_same_roles(a: &Volume, b: &Volume) -> bool {
    let roles = |volume: &Volume| {
        let phases = [VolumePhase::Opening, VolumePhase::Replacing].map(|one| one == volume.phase);
        (volume.generation, volume.home, volume.holder, phases)
    };
    roles(a) == roles(b)
}

fn decide_role(me: NodeId, volume: &Volume, found: Option<&Found>) -> Role {
    let folder = found.filter(|one| one.state == ReplicaState::Open).map(|one| one.generation);
    let (is_opening, is_current) =
        (volume.phase == VolumePhase::Opening, folder == Some(volume.generation));
    let awaits_standby =
        volume.policy().is_copied && volume.holder.is_none() && !volume.services.is_empty();
    match volume.home {
        // The managers were restored from a backup, and have yet to learn of the newer data.
        _ if found.is_some_and(|one| one.generation > volume.generation) => Role::Wait,
        None => Role::Wait,
        Some(home) if home == me && is_opening && !is_current => Role::Open,
        Some(home) if home == me => Role::Home,
        // Until the new primary has opened the volume, this may be the last copy.
        _ if is_opening || is_current => Role::Wait,
        _ if folder.is_some() => Role::Retire,
        _ if volume.holder == Some(me) => Role::Holder,
        // This is the only copy until the next standby has a complete one.
        _ if volume.is_leased() && !volume.holder_is_whole => Role::Wait,
        // Right after a move or a failover the next standby may not be chosen yet.
        _ if awaits_standby && found.is_some_and(|one| one.generation < volume.generation) => {
            Role::Wait
        }
        _ if found.is_some() => Role::DropCopy,
        _ => Role::Wait,
    }
}

impl Duty {
    async fn perform(
        &self,
        source: &Source,
        streams: &mut mpsc::Receiver<Arrived>,
    ) -> io::Result<()> {
        let found = observe(&self.node, &self.slot).await?;
        self.node.publish();
        match decide_role(self.node.id, &self.volume, found.as_ref()) {
            Role::Wait => self.pause(2 * TICK).await,
            Role::Open => {
                self.open().await?;
                // An open volume that is not listed would count as missing.
                self.blocking(|duty| duty.node.publish_all()).await?;
            }
            Role::Home => self.be_home(source).await?,
            Role::Retire => {
                let source = source.clone();
                self.blocking(move |duty| duty.retire(&source)).await?;
            }
            Role::Holder => self.be_holder(streams).await,
            Role::DropCopy => self.blocking(Self::drop_copy).await?,
        }
        let mut status = self.slot.status();
        (status.problem, status.remark) = (None, None);
        Ok(())
    }

    /// Fails once the order no longer asks for this work.
    pub(crate) fn check(&self) -> io::Result<()> {
        let orders = &self.slot.orders;
        let goes_on = orders.has_changed().is_ok() && self.goes_on(orders.borrow().as_ref());
        if goes_on { Ok(()) } else { Err(ended("the volume's order has changed")) }
    }

    /// Waits until the order no longer asks for this work.
    pub(crate) async fn over(&self) {
        let _ = self.slot.orders.clone().wait_for(|order| !self.goes_on(order.as_ref())).await;
    }

    fn goes_on(&self, order: Option<&VolumeOrder>) -> bool {
        order.is_some_and(|order| (self.lasts)(&self.volume, &order.volume))
    }

    /// Sleeps, but returns early if the work is superseded.
    pub(crate) async fn pause(&self, time: Duration) {
        let _ = tokio::time::timeout(time, self.over()).await;
    }

    /// Cancels `work` if this work is superseded. It must not be used for anything that touches the
    /// disk, because blocking calls would keep running.
    pub(crate) async fn during<T>(&self, work: impl Future<Output = T>) -> io::Result<T> {
        tokio::select! {
            biased;
            () = self.over() => Err(ended("the volume's order has changed")),
            done = work => Ok(done),
        }
    }

    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let duty = self.clone();
        blocking(move || work(&duty)).await
    }

    /// Reports an error according to how long it is likely to last, and waits before the next
    /// attempt.
    pub(crate) async fn complain(&self, error: &io::Error) {
        let (words, volume) = (Some(error.to_string()), &self.slot.name);
        let (before, ticks) = match error.kind() {
            io::ErrorKind::ConnectionAborted => (words.clone(), 1),
            io::ErrorKind::ResourceBusy | io::ErrorKind::WouldBlock => {
                (self.slot.status().remark.replace(error.to_string()), 1)
            }
            io::ErrorKind::Unsupported => {
                (self.slot.status().problem.replace(error.to_string()), 60)
            }
            // The containers were frozen for ten seconds. That may recur, so back off steeply.
            io::ErrorKind::TimedOut => {
                let mut status = self.slot.status();
                status.rest_ticks = (3 * status.rest_ticks).clamp(5, 1_000);
                (status.problem.replace(error.to_string()), status.rest_ticks)
            }
            _ => (self.slot.status().problem.replace(error.to_string()), 5),
        };
        if before == words {
            tracing::debug!(volume, %error, "work on a volume is tried again");
        } else {
            tracing::warn!(volume, %error, "work on a volume is held up");
        }
        self.node.publish();
        // A new phase ends the delay, because the tasks may be down during a move.
        let mut orders = self.slot.orders.clone();
        let phase = |order: &Option<VolumeOrder>| order.as_ref().map(|order| order.volume.phase);
        let known = phase(&orders.borrow());
        if known == Some(VolumePhase::Sealing) && ticks == 1 {
            return self.pause(TICK / 10).await;
        }
        let changed = async { orders.wait_for(|order| phase(order) != known).await.is_ok() };
        let _ = self.during(tokio::time::timeout(ticks * TICK, changed)).await;
    }
}

#[cfg(test)]
mod tests {
    use ReplicaState::{Open as Folder, Whole};
    use VolumePhase::{Open, Opening};

    use super::*;

    #[test]
    fn data_is_touched_only_for_an_order_that_knows_of_it() {
        let [me, other, third] =
            [1, 2, 3].map(|number| NodeId(base::Id::from_u128(number).unwrap()));
        let mut new = Volume::new(VolumeId(me.0), "data".into(), base::Timestamp(0));
        new.labels.insert("shoal.copies".into(), "1".into());
        for (home, holder, phase, found, role) in [
            (Some(me), None, Opening, Some((1, Whole)), Role::Open),
            (Some(me), None, Opening, Some((2, Folder)), Role::Home),
            (Some(me), None, Open, Some((3, Folder)), Role::Wait),
            (Some(other), Some(me), Opening, Some((1, Folder)), Role::Wait),
            (Some(other), Some(me), Open, Some((1, Folder)), Role::Retire),
            (Some(other), Some(me), Open, Some((2, Folder)), Role::Wait),
            (Some(other), Some(me), Open, Some((3, Whole)), Role::Wait),
            (Some(other), Some(me), Open, None, Role::Holder),
            (Some(other), None, Open, Some((2, Whole)), Role::DropCopy),
            (Some(other), Some(third), Open, Some((2, Whole)), Role::Wait),
            (None, None, Open, Some((1, Whole)), Role::Wait),
        ] {
            let volume = Volume { generation: 2, home, holder, phase, ..new.clone() };
            let found = found.map(|(generation, state)| Found::new("data", generation, state));
            assert_eq!(decide_role(me, &volume, found.as_ref()), role, "{volume:?} {found:?}");
        }
    }
}
