//! A scenario in which a user edits a database's stack file, and drains and loses nodes.
//!
//! It checks the guarantees about data by what that user can see: the deploy's refusals, `status`,
//! and which containers run on which data.

mod observer;
mod stack_file;

use base::Millis;
use interfaces::Clock as _;
use types::{Availability, NodeId};

use self::observer::Observer;
use self::stack_file::{Naming, StackFile};
use super::{PeerLinks, World};

const EDITS: usize = 7;
/// Enough for a failover, a move with all of the data, and a new standby.
const SETTLE_TIME: Millis = Millis::from_secs(400);
/// A node that has been off for this long is down, and its leases have expired.
const OUTAGE: Millis = Millis::from_secs(25);
/// With this `shoal.max-loss`, a standby that is being replaced covers for its successor.
const ROOMY_MAX_LOSS: &str = "60s";

struct Session<'a> {
    world: &'a mut World,
    lines: PeerLinks,
    /// The last version that was deployed.
    file: StackFile,
    observer: Observer,
    /// What the user has done so far.
    history: Vec<String>,
}

impl World {
    pub(in crate::world) async fn play_edits(&mut self) -> Result<(), String> {
        if self.random.random_below(2) == 0 {
            self.use_default_timing().await;
        }
        let limits = [None, None, Some("6s"), Some("15s"), Some("30s"), Some(ROOMY_MAX_LOSS)];
        let max_loss = limits[self.random.random_below(6) as usize];
        let namings = [Naming::Plain, Naming::Plain, Naming::AfterSlot];
        let file = StackFile::new(max_loss, namings[self.random.random_below(3) as usize]);
        self.disks.first_sync_time = Millis::from_secs(90 * self.random.random_below(2));

        let mut session = Session {
            world: self,
            lines: PeerLinks::default(),
            file,
            observer: Observer::default(),
            history: Vec::new(),
        };
        let result = session.play().await;
        result.map_err(|violation| format!("{violation}, after: {}", session.history.join("; ")))
    }
}

impl Session<'_> {
    async fn play(&mut self) -> Result<(), String> {
        self.deploy("deploy", self.file.clone(), false).await?;
        self.wait_for_database().await?;

        for _ in 0..EDITS {
            self.edit().await?;
            let pause = Millis(self.random(20_000));
            self.run_for(pause).await?;
            if self.file.max_loss.is_some() && self.random(2) == 0 {
                let node = self.observer.last_node();
                self.lose_if_status_is_silent(node).await?;
            }
            self.wait_for_database().await?;
            self.activate_nodes().await;
        }

        if self.file.max_loss.is_some() {
            self.deploy("remove the cache", self.file.with_cache(false), true).await?;
            for node in Vec::from_iter(self.world.hosts.iter().map(|host| host.node)) {
                self.wait_for_silence().await?;
                self.lose_if_status_is_silent(Some(node)).await?;
            }
            self.wait_for_silence().await?;
        }
        state::verify(&self.world.group.committed())
    }

    fn random(&mut self, limit: u64) -> u64 {
        self.world.random.random_below(limit)
    }

    async fn edit(&mut self) -> Result<(), String> {
        self.world.faults += 1;
        let file = self.file.clone();
        let prunes = self.random(2) == 0;
        match self.random(8) {
            0 => self.deploy("rename the service", file.with_new_service_name(), prunes).await,
            1 => self.deploy("rename the volume", file.with_new_volume_name(), true).await,
            2 | 3 => self.deploy("add or remove the job", file.with_job(!file.has_job), true).await,
            4 => {
                self.deploy("add or remove the cache", file.with_cache(!file.has_cache), true).await
            }
            5 => {
                self.drain("the database's node", self.observer.last_node()).await;
                Ok(())
            }
            _ if file.max_loss.is_some() => self.drain_standby().await,
            _ => self.scale_up_and_back().await,
        }
    }

    async fn scale_up_and_back(&mut self) -> Result<(), String> {
        let node = self.observer.last_node();
        self.deploy("scale up", self.file.with_job(false).with_replicas(2), true).await?;
        self.run_for(OUTAGE).await?;
        if self.random(3) > 0 {
            self.drain("the node with the data", node).await;
            self.run_for(OUTAGE).await?;
        }
        self.deploy("scale back", self.file.with_replicas(1), true).await
    }

    /// A drain of a healthy standby must not suspend the failover, even for a long first sync.
    async fn drain_standby(&mut self) -> Result<(), String> {
        if !self.file.has_cache {
            self.wait_for_silence().await?;
        }
        let view = self.world.group.committed();
        let standby = view.volumes_named(&self.file.volume).find_map(|volume| volume.standby);
        self.drain("the standby", standby).await;

        if !self.file.has_cache && self.file.max_loss == Some(ROOMY_MAX_LOSS) {
            let pause = Millis(self.random(100_000));
            self.run_for(pause).await?;
            self.lose(self.observer.last_node()).await?;
        }
        Ok(())
    }

    async fn drain(&mut self, what: &str, node: Option<NodeId>) {
        self.history.push(format!("drain {what}"));
        if let Some(node) = node {
            while !self.world.update_availability(node, Availability::Drain).await {}
        }
    }

    async fn activate_nodes(&mut self) {
        let view = self.world.group.committed();
        for node in view.nodes().filter(|node| node.is_drained()) {
            while !self.world.update_availability(node.id, Availability::Active).await {}
        }
    }

    async fn lose_if_status_is_silent(&mut self, node: Option<NodeId>) -> Result<(), String> {
        if self.status().is_some_and(|problems| problems.is_empty()) {
            self.history.push("status is silent".into());
            self.lose(node).await?;
        }
        Ok(())
    }

    /// Cuts a node's power. The database has to run again before it comes back, with no help. The
    /// disks check how much a failover loses.
    async fn lose(&mut self, node: Option<NodeId>) -> Result<(), String> {
        let hosts = &self.world.hosts;
        let Some(host) = hosts.iter().position(|host| Some(host.node) == node) else {
            return Ok(());
        };
        self.history.push(format!("lose host-{host}"));
        self.world.faults += 1;
        self.world.kill_daemon(host);
        self.world.hosts[host].host.reboot();

        self.run_for(OUTAGE).await?;
        self.wait_for_database().await?;
        self.world.start_daemon(host);
        self.run_for(Millis::from_secs(5)).await
    }

    async fn wait_for_database(&mut self) -> Result<(), String> {
        let has_data = |session: &Self| session.observer.is_database_running();
        self.wait_until(has_data).await?.then_some(()).ok_or_else(|| {
            format!("the database doesn't run on its data, and status says {:?}", self.status())
        })
    }

    async fn wait_for_silence(&mut self) -> Result<(), String> {
        let is_silent = |session: &Self| session.status().is_some_and(|it| it.is_empty());
        let has_settled = self.wait_until(is_silent).await?;
        has_settled.then_some(()).ok_or_else(|| format!("status keeps saying {:?}", self.status()))
    }

    /// Returns `false` if the condition isn't met in time.
    async fn wait_until(&mut self, is_met: impl Fn(&Self) -> bool) -> Result<bool, String> {
        let end = Millis(self.world.clock.monotonic().0 + SETTLE_TIME.0);
        while self.world.clock.monotonic() < end {
            self.run_for(Millis(300)).await?;
            if is_met(self) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn run_for(&mut self, time: Millis) -> Result<(), String> {
        let end = Millis(self.world.clock.monotonic().0 + time.0);
        while self.world.clock.monotonic() < end {
            let now = self.world.tick().await;
            self.observer.look(self.world, &self.file)?;
            crate::invariants::check_slot_records(&self.world.group.committed())?;
            self.world.step_volume_workers(&mut self.lines, now)?;
        }
        Ok(())
    }

    /// The messages of `shoal status`. `None` without a leader, which is a problem too.
    fn status(&self) -> Option<Vec<String>> {
        let view = self.world.group.committed();
        self.as_leader(&view, |input| {
            let mut facts = problems::LiveFacts::default();
            manager::api::add_volume_facts(input, &mut facts);
            let found = problems::find_problems(&view, &facts, input.now).into_iter();
            // The user dismisses each loss.
            let open = found.filter(|problem| problem.kind != problems::ProblemKind::WritesLost);
            open.map(|problem| problem.message).collect()
        })
    }

    fn as_leader<T>(
        &self,
        view: &state::Snapshot,
        read: impl FnOnce(::volumes::VolumeInput<'_>) -> T,
    ) -> Option<T> {
        let leader = self.world.group.leader()?;
        let dispatcher = self.world.net.dispatcher(leader)?;
        Some(dispatcher.with_volumes(view, &self.world.hosts[leader].clock, read))
    }
}
