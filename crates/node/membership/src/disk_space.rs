//! Reports when this node's disk is nearly full, and when a worker's is full. On a manager, the
//! Raft store reports the latter.

use types::{ConditionCode, NodeCondition};

use crate::Membership;

/// With less free space, a node may fail to store its assignments.
const FLOOR_BYTES: u64 = 32 << 20;
/// The warning ends this many percentage points below its threshold, so that it does not flap.
const WARNING_MARGIN: u8 = 2;

impl Membership {
    pub(super) fn check_disk_space(&self, is_manager: bool) {
        let disk = match runtime::DiskUsage::of(&self.options.data_dir) {
            Ok(disk) => disk,
            Err(error) => return tracing::debug!(%error, "cannot determine the free disk space"),
        };
        let dir = self.options.data_dir.display();
        let threshold = self.options.disk_warning_percent;
        let margin = if self.has_condition(ConditionCode::DiskLow) { WARNING_MARGIN } else { 0 };
        let low = (threshold < 100 && disk.percent + margin > threshold).then(|| {
            let message = format!("the disk of {dir} is more than {threshold}% full");
            NodeCondition::new(ConditionCode::DiskLow, message)
        });
        self.set_condition(ConditionCode::DiskLow, low);
        if !is_manager {
            let full =
                is_full(disk.free_bytes, self.has_condition(ConditionCode::DiskFull)).then(|| {
                    NodeCondition::new(ConditionCode::DiskFull, format!("disk full below {dir}"))
                });
            self.set_condition(ConditionCode::DiskFull, full);
        }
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
