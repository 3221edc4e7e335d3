//! `swarm init --force-new-cluster`, like `force_new_cluster.rs` in `node/membership`.

use std::time::Duration;

use recovery::{StoreState, Survey, Usable};
use tokio::sync::oneshot;
use types::NodeRole;

use super::Daemon;
use crate::disk::Disk;
use crate::recover::Recovered;
use crate::simulation::chain::Chain;
use crate::simulation::scheduler::{below, choose, fail, one_in};
use crate::simulation::services::Service;
use crate::simulation::world::{Stop, host_of};
use crate::simulation::{commands, invariants};
use crate::{identity, tasks};

#[derive(Clone, Copy, Debug, Default)]
pub(in crate::simulation) struct ForceOptions {
    pub(in crate::simulation) accepts_loss: bool,
    /// The daemon may die in the middle of the command, or soon afterwards.
    pub(in crate::simulation) may_crash: bool,
}

/// The state that the new cluster has kept.
pub(in crate::simulation) struct Forced(pub(in crate::simulation) Chain);

impl Daemon {
    pub(super) async fn force(&self, options: ForceOptions, reply: oneshot::Sender<Forced>) {
        if self.with(|host| host.files().role) != NodeRole::Manager || self.has_leader().await {
            return;
        }
        let survey = self.ask_other_managers().await;
        let own = self.own_log().await;
        if !self.may_force(&own, &survey, options) || !self.can_restart().await {
            return;
        }

        self.stop_manager().await;
        let recovered = self.read_for_new_cluster().filter(|recovered| {
            let own = if own == Usable::Distrusted { own } else { recovered.usable() };
            self.may_force(&own, &survey, options)
                && (options.accepts_loss || recovered.loss.is_none())
        });
        match recovered {
            Some(recovered) if self.reform(&recovered, options.may_crash) => {
                drop(reply.send(Forced(recovered.view)));
            }
            Some(_) => tasks::reached("recovery interrupted"),
            None => self.exit(Stop::Kill, Duration::ZERO),
        }
    }

    fn may_force(&self, own: &Usable, survey: &Survey, options: ForceOptions) -> bool {
        let checked = recovery::check_new_cluster(own, survey, options.accepts_loss);
        self.note(&format!("checks a new cluster, {options:?}: {checked:?}"));
        checked.inspect_err(|_| tasks::reached("new cluster refused")).is_ok()
    }

    async fn has_leader(&self) -> bool {
        let store = self.store().filter(|store| store.members().len() != 1);
        let leader = store.and_then(|store| store.leadership().borrow().leader.clone());
        let Some(leader) = leader else { return false };
        self.net.call(&leader.address, Service::confirm_leadership).await.is_ok()
    }

    async fn ask_other_managers(&self) -> Survey {
        let mut workers = Vec::new();
        if let Some(store) = self.store() {
            store.wait_for_strangers().await;
            if store.may_miss_managers() {
                let view = store.view().cluster;
                workers.extend(view.nodes().map(|node| host_of(node.id).to_string()));
            }
        }
        self.net.survey(&self.address(), [self.managers_to_ask(), workers].concat()).await
    }

    async fn own_log(&self) -> Usable {
        if self.with(|host| host.damage()).is_some_and(|it| it.kind.is_history_wrong()) {
            return Usable::Distrusted;
        }

        let Some(store) = self.store() else { return Usable::Unread };
        match store.observe().await {
            StoreState::Running { log, .. } => log.place().map_or(Usable::Nothing, Usable::All),
            _ => Usable::Unread,
        }
    }

    async fn can_restart(&self) -> bool {
        let Some(store) = self.store() else { return true };
        self.heal_key();
        let has_halted = store.halted().borrow().is_some();
        has_halted || store.verify().await.err().and_then(|error| error.damage()).is_none()
    }

    fn read_for_new_cluster(&self) -> Option<Recovered<Chain>> {
        let before = self.with(|host| host.disk.contents());
        let recovered = self.read_state();

        let world = self.net.world.lock();
        let host = &world.hosts[self.net.host];
        if host.disk.contents() != before {
            fail("recovery: reading the state has changed a file");
        }
        if let Some(recovered) = recovered.as_ref().filter(|_| !host.log.may_hide_loss()) {
            let confirmed = world.oracle.binding(*host.confirmed.lock());
            invariants::check_recovery(&world.oracle, confirmed, recovered);
        }
        recovered
    }

    /// Replaces the files, and restarts the daemon. Returns `true` if the new cluster exists.
    fn reform(&self, recovered: &Recovered<Chain>, may_crash: bool) -> bool {
        let number = self.net.host;
        let world = &mut *self.net.world.lock();
        let will_crash = may_crash && one_in(2);
        if will_crash {
            world.hosts[number].disk.kill_after(below(45));
        }

        let key = self.keys.require_data().unwrap();
        let mut state = recovered.view.clone();
        state.cluster = state.cluster.skipping_to_epoch(world.hosts[number].files().seen.epoch);
        let [epoch, _] = state.rank();
        let raft_id = commands::seed(world, number, key, state, recovered.index);
        let how = choose(&[Stop::Kill, Stop::PowerCut]).filter(|_| will_crash);
        world.stop(number, how.unwrap_or(Stop::Kill), Duration::ZERO);

        let host = &mut world.hosts[number];
        let healed = host.disk.restart();
        healed.heal();
        if identity::load(&healed).ok().flatten().is_none_or(|owner| owner.raft_id != raft_id) {
            return false;
        }

        // Whether the switch survives a power cut must be settled before the old log is forgotten.
        healed.sync_dir().unwrap();
        host.disk = healed;
        host.begin_log(Some(raft_id));
        host.log.rank = Some([epoch + 1, raft_id]);
        host.files().remotes = vec![number.to_string()];
        if may_crash && one_in(3) {
            host.disk.kill_after(below(40));
        }
        true
    }
}
