//! Reports when a worker's disk is full. On a manager, the Raft store does that.

use nix::sys::statvfs::statvfs;
use types::{ConditionCode, NodeCondition};

use crate::Membership;

const CODES: &[ConditionCode] = &[ConditionCode::DiskFull];
/// With less free space, a node may fail to store its assignments.
const FLOOR_BYTES: u64 = 32 << 20;

impl Membership {
    /// Sets a node condition while the disk is full.
    pub(super) fn check_disk_space(&self) {
        let free = match statvfs(&self.options.data_dir) {
            Ok(stat) => stat.blocks_available().saturating_mul(stat.fragment_size()),
            Err(error) => {
                tracing::warn!(%error, "cannot determine the free disk space");
                return;
            }
        };
        self.parts.conditions.send_if_modified(|known| {
            let was_full = known.iter().any(|condition| condition.code == ConditionCode::DiskFull);
            let message = format!("disk full below {}", self.options.data_dir.display());
            let found = is_full(free, was_full)
                .then(|| NodeCondition::new(ConditionCode::DiskFull, message));
            node_network::set_conditions(known, CODES, found.into_iter().collect())
        });
    }
}

/// A full disk needs twice the minimum to count as free again, so that the condition does not flap.
const fn is_full(free_bytes: u64, was_full: bool) -> bool {
    free_bytes < if was_full { 2 * FLOOR_BYTES } else { FLOOR_BYTES }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_recovers_only_with_a_margin() {
        let mut full = false;
        let reported = [100, 31, 40, 63, 64, 40, 31].map(|mebibytes| {
            full = is_full(mebibytes << 20, full);
            full
        });
        assert_eq!(reported, [false, true, true, true, false, false, true]);
    }
}
