//! The leader's loop that reconciles Raft membership with node roles, one step at a time.
//!
//! It also raises the format level, finishes CA rotations and removes nodes that stay down. The
//! `cluster` crate decides which step is safe.

use base::Millis;
use cluster::{MembershipStep, decide_ca_rotation, decide_format_level, decide_membership};
use futures::future::BoxFuture;
use interfaces::store::{ProposeError, Store};
use interfaces::{AnyClock, AnyStore, Clock};
use state::{Change, ChangeAuthor, ChangeSet, Proposal, StateEvent, StoredObject};
use tokio::sync::watch;
use types::{Fault, NodeId, NodeRole};

use crate::api::{cluster_record, replace_join_tokens};
use crate::dispatcher::DispatcherHandle;
use crate::options::ManagerTiming;

/// Runs while the manager does; acts while it leads.
pub fn run(
    store: AnyStore,
    clock: AnyClock,
    timing: ManagerTiming,
    dispatcher: DispatcherHandle,
    mut shutdown: watch::Receiver<bool>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut leadership = store.leadership();
        let mut changes = store.watch();
        loop {
            let leads = leadership.borrow_and_update().is_elected();
            let is_settled = !leads || is_settled(&store);
            let at = Millis(clock.monotonic().0 + timing.membership_period.0);
            let concerns = |event: &_| matches!(event, StateEvent::Node(_) | StateEvent::Cluster);
            tokio::select! {
                biased;
                _ = shutdown.wait_for(|stop| *stop) => return,
                Ok(()) = leadership.changed() => {}
                () = changes.wait_for(concerns), if leads && is_settled => continue,
                () = clock.sleep_until(at), if !is_settled => {}
            }
            if leads {
                step(&store, &clock, &dispatcher).await;
            }
        }
    })
}

/// Waits until a demoted node has left Raft. Returns `false` if it hasn't after
/// [`DEMOTION_WAIT_MAX`].
pub(crate) async fn wait_until_demoted(store: &AnyStore, clock: &AnyClock, node: NodeId) -> bool {
    let deadline = Millis(clock.monotonic().0 + DEMOTION_WAIT_MAX.0);
    loop {
        // A leader that was demoted itself gets no further updates.
        let is_let_go = store.snapshot().node(node).is_none_or(|node| node.manager.is_none());
        if is_let_go || !store.leadership().borrow().is_leader {
            return true;
        }
        let now = clock.monotonic();
        if now >= deadline {
            return false;
        }
        clock.sleep_until(Millis(now.0 + DEMOTION_POLL_PERIOD.0)).await;
    }
}

const DEMOTION_WAIT_MAX: Millis = Millis::from_secs(20);
const DEMOTION_POLL_PERIOD: Millis = Millis(50);

fn is_settled(store: &AnyStore) -> bool {
    let view = store.snapshot();
    let check = || cluster::is_settled(&view, &store.members());
    view.isolate("membership-check", StoredObject::Cluster, check).unwrap_or(false)
}

async fn step(store: &AnyStore, clock: &AnyClock, dispatcher: &DispatcherHandle) {
    let view = store.snapshot();
    let members = store.members();
    let step = view.isolate("membership", StoredObject::Cluster, || {
        if view.awaits_upgrade() {
            return cluster::decide_end_of_wait(&view, &dispatcher.releases.lock());
        }
        decide_membership(&view, &members, store.raft_id())
            .or_else(|| decide_format_level(&view, &members, &dispatcher.format_levels()))
            .or_else(|| decide_ca_rotation(&view, clock.now()))
            .or_else(|| expired_node(&view, clock, dispatcher))
    });
    let Some(step) = step.flatten() else { return };
    tracing::info!(?step, "changing the cluster's members");
    if retires_a_manager(&view, &step)
        && let Err(fault) = rotate_manager_token(store, clock).await
    {
        return tracing::warn!(%fault, "cannot rotate the managers' join token; retrying");
    }
    if let Err(error) = perform(store, clock, step).await {
        tracing::warn!(%error, "cannot change the cluster's members; retrying");
    }
}

/// A node whose join has failed never had a session, and must be able to try again with its token.
fn retires_a_manager(view: &state::Snapshot, step: &MembershipStep) -> bool {
    let MembershipStep::Write(set) = step else { return false };
    set.changes.iter().any(|change| match change {
        Change::SetNodeRole { id, role: NodeRole::Worker } => {
            view.node(*id).is_some_and(|node| !node.status.address.is_empty())
        }
        _ => false,
    })
}

/// A former manager knows the managers' join token. Call this once it has left Raft, so that it
/// doesn't receive the new one.
async fn rotate_manager_token(store: &AnyStore, clock: &AnyClock) -> Result<(), Fault> {
    let changes = replace_join_tokens(cluster_record(&store.snapshot())?, &[NodeRole::Manager])?;
    let rotation = MembershipStep::Write(ChangeSet { author: ChangeAuthor::Api, changes });
    perform(store, clock, rotation).await.map_err(|error| crate::proposal_fault(&error))
}

/// A new leader first gives the nodes time to reconnect, because the whole cluster may have been
/// off for longer than the policy allows.
fn expired_node(
    view: &state::Snapshot,
    clock: &AnyClock,
    dispatcher: &DispatcherHandle,
) -> Option<MembershipStep> {
    let after = view.cluster()?.spec.remove_down_nodes_after()?;
    let elected_at = *dispatcher.elected_at.borrow();
    let has_waited = clock.monotonic().0 >= elected_at.0 + after.min(RECONNECT_WAIT_MAX).0;
    cluster::decide_node_removal(view, clock.now()).filter(|_| has_waited)
}

const RECONNECT_WAIT_MAX: Millis = Millis::from_secs(3_600);

async fn perform(
    store: &AnyStore,
    clock: &AnyClock,
    step: MembershipStep,
) -> Result<(), ProposeError> {
    match step {
        MembershipStep::AddLearner { raft_id, node, address } => {
            store.add_learner(raft_id, node, address).await
        }
        MembershipStep::Promote { raft_id } => store.promote(raft_id).await,
        MembershipStep::Remove { raft_id } => store.remove(raft_id).await,
        MembershipStep::TransferLeadership { to } => store.transfer_leadership(to).await,
        MembershipStep::Write(atom) => {
            let proposal = Proposal::new(clock.now(), vec![atom]);
            store.propose(proposal).await.map(drop)
        }
    }
}
