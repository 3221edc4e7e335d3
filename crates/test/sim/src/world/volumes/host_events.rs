//! Events on the primary's host that take several steps: an orderly shutdown, and a disk rollback.

use base::Millis;
use interfaces::Clock as _;
use types::{ConditionCode, NodeCondition, NodeId, VolumePhase};

use super::{PeerLinks, World};

impl World {
    fn running_host(&self, node: Option<NodeId>) -> Option<usize> {
        self.hosts.iter().position(|host| Some(host.node) == node && host.down_until.is_none())
    }

    /// The host of the primary, if it is up and its volumes are not on their way elsewhere.
    fn settled_primary(&self) -> Option<usize> {
        let view = self.group.committed();
        let volume = view.volumes().next().filter(|volume| volume.phase == VolumePhase::Open)?;
        self.running_host(volume.primary)
    }

    /// Runs `system stop`, and stops the daemon at any point of the move that this starts.
    pub(super) async fn shut_down_primary(&mut self, lines: &mut PeerLinks) -> Result<(), String> {
        let Some(host) = self.settled_primary() else { return Ok(()) };
        self.faults += 1;
        let condition = NodeCondition::new(ConditionCode::ShuttingDown, "shutting down");
        self.hosts[host].conditions.send_replace(vec![condition]);

        let steps = self.random.random_below(100);
        self.pass(lines, steps).await?;
        self.disks.begin_stop(self.hosts[host].node);
        Ok(())
    }

    /// Rolls the primary's disk back. The standby is down meanwhile, and may be replaced.
    pub(super) async fn roll_back_primary(&mut self, lines: &mut PeerLinks) -> Result<(), String> {
        let Some(host) = self.settled_primary() else { return Ok(()) };
        let node = self.hosts[host].node;
        self.disks.take_snapshot(node);
        self.pass(lines, 120).await?;
        if self.settled_primary() != Some(host) {
            return Ok(());
        }
        self.faults += 1;

        let standby = self.group.committed().volumes().next().and_then(|volume| volume.standby);
        if let Some(standby) = self.running_host(standby) {
            self.kill_daemon(standby);
            let until = Millis(self.clock.monotonic().0 + self.random.random_below(60_000));
            self.hosts[standby].down_until = Some(until);
        }

        self.kill_daemon(host);
        self.hosts[host].host.reboot();
        self.disks.roll_back(node);
        self.start_daemon(host);
        Ok(())
    }
}
