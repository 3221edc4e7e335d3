//! A scenario with a database on replicated volumes. Its faults target the primary, the standby,
//! the leader and the links between them, and every write of every container is checked.

mod edits;
mod host_events;
mod namesake;
mod operator;
mod writers;

use interfaces::volumes::VolumeDirState;
use types::{Mount, VolumeOptions, VolumePhase};

use super::*;
use crate::disks::SyncMessage;

const STEP: Millis = Millis(100);

/// The links between primaries and standbys, which fail independently of those to the managers.
#[derive(Default)]
pub(super) struct PeerLinks {
    under_way: Vec<(Millis, SyncMessage)>,
    cut_until: std::collections::BTreeMap<NodeId, Millis>,
}

impl World {
    pub(super) async fn play_volumes(&mut self) -> Result<(), String> {
        if self.plan.seed.is_multiple_of(3) {
            self.use_default_timing().await;
        }
        self.create_database().await;
        if self.plan.seed % 4 == 2 {
            let outdated = self.hosts.iter().skip(self.plan.seed as usize / 4 % 2).step_by(2);
            outdated.for_each(|host| self.disks.set_outdated(host.node));
        }
        let mut lines = PeerLinks::default();
        if self.has_namesake() {
            self.create_namesake(&mut lines).await?;
        }
        let end = Millis(self.clock.monotonic().0 + self.plan.chaos.0);
        while self.clock.monotonic() < end {
            let steps = self.random.random_below(250);
            self.pass(&mut lines, steps).await?;
            match self.random.random_below(7) {
                0 => self.operate()?,
                1 | 2 if self.has_backups_only() => self.recover(),
                5 if !self.has_backups_only() => self.shut_down_primary(&mut lines).await?,
                6 if !self.has_backups_only() => self.roll_back_primary(&mut lines).await?,
                _ => self.inject_volume_fault(&mut lines),
            }
        }
        let end = Millis(self.clock.monotonic().0 + CONVERGENCE_TIMEOUT.0);
        // Syncs continue in a stable cluster, and must not write to the Raft log.
        while self.clock.monotonic() < end {
            self.scale(1);
            let before = self.group.committed().index();
            self.pass(&mut lines, 300).await?;
            let view = self.group.committed();
            state::verify(&view)?;
            let is_safe = view.volumes().all(|item| {
                item.standby_is_complete == item.policy().is_replicated
                    && item.phase == VolumePhase::Open
            });
            let is_quiet = view.index() == before || self.has_backups_only();
            if is_safe && is_quiet && self.seen().0.len() == view.services().count() {
                return Ok(());
            }
        }
        Err("the database never reached a running state with complete copies and an idle log"
            .into())
    }

    /// Such a database has no standby, so its operator recovers it by hand.
    fn has_backups_only(&self) -> bool {
        self.plan.seed % 4 == 3
    }

    pub(super) async fn create_database(&mut self) {
        // A small bound is reached before the lease expires, and the default is not.
        let max_loss = ["15s", "6s", "30s", "15s", "9s"][self.plan.seed as usize % 5];
        let labels = match self.has_backups_only() {
            true => [("shoal.backup", "/backups"), ("shoal.backup-schedule", "* * * * *")],
            false => [("shoal.copies", "1"), ("shoal.max-loss", max_loss)],
        };
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let volume = Some(VolumeOptions { labels: labels.into(), ..VolumeOptions::default() });
        let mount = |number| Mount {
            source: format!("data{number}"),
            target: format!("/{number}"),
            volume: volume.clone(),
            ..Mount::default()
        };
        let mut spec = users::spec("db".into(), 1, "app:1");
        spec.task.container.mounts = (0..=self.random.random_below(2)).map(mount).collect();
        let id = ServiceId(self.random.generate());
        let spec = Arc::new(spec);
        while !self.write(Change::CreateService { id, spec: Arc::clone(&spec) }).await
            && self.group.committed().service(id).is_none()
        {}
    }

    pub(super) async fn pass(&mut self, lines: &mut PeerLinks, steps: u64) -> Result<(), String> {
        for _ in 0..steps {
            let now = self.tick().await;
            self.check_writers()?;
            for host in 0..self.plan.hosts {
                if self.hosts[host].agent.is_some() && self.disks.may_stop(self.hosts[host].node) {
                    self.kill_daemon(host);
                    self.hosts[host].down_until =
                        Some(Millis(now.0 + self.random.random_below(40_000)));
                }
            }
            self.step_volume_workers(lines, now)?;
        }
        Ok(())
    }

    /// Lets one step of time pass, and ends the faults that are due. Returns the new time.
    async fn tick(&mut self) -> Millis {
        sleep(STEP.as_duration()).await;
        let now = self.clock.monotonic();
        let faults = self
            .hosts
            .iter()
            .flat_map(|host| [host.cut_until, host.down_until, host.stopped_until]);
        if faults.flatten().any(|until| until <= now) {
            self.heal_due(now);
        }
        now
    }

    fn step_volume_workers(&mut self, lines: &mut PeerLinks, now: Millis) -> Result<(), String> {
        let awake: Vec<NodeId> = self
            .hosts
            .iter()
            .filter(|item| item.agent.is_some() && !item.gate.is_stopped())
            .map(|item| item.node)
            .collect();
        lines.cut_until.retain(|_, until| *until > now);
        let mut sent = Vec::new();
        for (_, message) in lines.under_way.extract_if(.., |(at, _)| *at <= now) {
            if [message.from, message.to]
                .iter()
                .all(|end| awake.contains(end) && !lines.cut_until.contains_key(end))
            {
                sent.extend(self.disks.deliver(message, now));
            }
        }
        for node in awake {
            sent.extend(self.disks.step(node, now)?);
        }
        for message in sent {
            let delay =
                if self.random.random_below(60) == 0 { self.random.random_below(6_000) } else { 0 };
            // A stream keeps its order.
            let earlier = lines
                .under_way
                .iter()
                .filter(|(_, other)| other.is_on_stream_of(&message))
                .map(|(at, _)| *at);
            lines.under_way.push((earlier.fold(Millis(now.0 + delay), Millis::max), message));
        }
        Ok(())
    }

    fn inject_volume_fault(&mut self, lines: &mut PeerLinks) {
        let Some(volume) = self.target_of_fault() else { return };
        let any = self.random.random_below(self.plan.hosts as u64) as usize;
        let number =
            |node: Option<NodeId>| self.hosts.iter().position(|item| Some(item.node) == node);
        let aims = [
            number(volume.primary),
            number(volume.primary),
            number(volume.primary),
            number(volume.standby),
            self.group.leader(),
        ];
        let host = aims[self.random.random_below(5) as usize].unwrap_or(any);
        let until = Millis(self.clock.monotonic().0 + 1_000 + self.random.random_below(45_000));
        let node = self.hosts[host].node;
        let is_up = self.hosts[host].down_until.is_none();
        self.faults += 1;
        let is_cut = aims[0].is_some_and(|primary| self.hosts[primary].cut_until.is_some());
        match if is_cut && self.random.random_below(2) == 0 {
            8
        } else {
            self.random.random_below(17)
        } {
            fault @ 0..=1 if is_up => {
                self.kill_daemon(host);
                if fault == 0 {
                    self.hosts[host].host.reboot();
                }
                self.hosts[host].down_until = Some(until);
            }
            fault @ 2..=5 => {
                // Cut the node off from the managers, from the volume's other node, or from both.
                if fault != 2 {
                    self.cut(host, true);
                    self.hosts[host].cut_until = Some(until);
                }
                if fault != 3 {
                    lines.cut_until.insert(node, until);
                }
            }
            6 => self.stop(host, Some(until)),
            7 => self.restart_all_daemons(),
            8 => self.cut_by_stages(lines, (aims[0], aims[3]), until),
            9 => self.set_clock(host),
            10 if is_up => {
                self.kill_daemon(host);
                self.hosts[host].host.reboot();
                let found = [VolumeDirState::Gone, VolumeDirState::Unmounted]
                    [self.random.random_below(2) as usize];
                self.disks.break_disk(node, found, until);
                self.start_daemon(host);
            }
            11 => self.disks.break_disk(node, VolumeDirState::Failing, until),
            12 if is_up => self.disks.begin_stop(node),
            13..=14 if volume.phase == VolumePhase::Open && volume.target.is_none() => {
                self.corrupt_standby(&volume);
            }
            _ => {
                let target = self.hosts[any].node;
                if self.random.random_below(4) == 0 {
                    self.disks.refuse_openings(target, until);
                }
                self.edit_volume(types::Volume { target: Some(target), ..(*volume).clone() });
            }
        }
    }

    /// Damages the standby's copies, and may move the volume there.
    fn corrupt_standby(&mut self, volume: &types::Volume) {
        volume.standby.into_iter().for_each(|standby| self.disks.corrupt_copies(standby));

        // Only a move to a node that doesn't verify its copy can complete with the damage.
        let is_unchecked = volume.standby.is_some_and(|id| self.disks.is_outdated(id));
        if self.random.random_below(2) == 0 || is_unchecked {
            self.edit_volume(types::Volume { target: volume.standby, ..volume.clone() });
        }
    }

    /// Cuts the primary off from the managers. If it already is, it depends on the standby's lease
    /// promise, so it is cut off from the standby, which then restarts and forgets that promise.
    fn cut_by_stages(
        &mut self,
        lines: &mut PeerLinks,
        hosts: (Option<usize>, Option<usize>),
        until: Millis,
    ) {
        let (Some(primary), Some(standby)) = hosts else { return };
        if self.hosts[primary].cut_until.replace(until).is_some()
            && self.hosts[standby].down_until.is_none()
        {
            lines.cut_until.insert(self.hosts[primary].node, until);
            self.kill_daemon(standby);
            self.start_daemon(standby);
        }
        self.cut(primary, true);
    }
}
