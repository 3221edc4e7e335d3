//! Turns a volume's loss guard on while its standby keeps up, and off when it falls behind.
//!
//! While the guard is on, the primary pauses its tasks when `shoal.max-loss` is used up. The record
//! changes before the primary may write for longer, so every later leader knows which bound holds.

use types::{LossGuard, Volume, VolumePhase, loss_bound};

use crate::{VolumeInput, failover};

pub(crate) fn decide(input: VolumeInput<'_>, volume: &mut Volume) {
    if !volume.is_leased() || !volume.standby_is_complete {
        volume.loss_guard = LossGuard::Off;
        return;
    }
    let has_tasks = volume.phase.admits_tasks() || volume.phase == VolumePhase::Stopping;
    if !has_tasks || failover::is_stranded(input, volume) || failover::awaits_disk(input, volume) {
        return;
    }
    let Some(report) = input.replica(volume, volume.primary) else { return };
    let max_loss = volume.policy().max_loss;
    let late = loss_bound::late_after(max_loss).0;
    // The age as the primary reported it. It must not grow while the primary is silent.
    let age = report.copy_age.map_or(u64::MAX, |age| age.0);
    let is_confirmed =
        || input.is_known_to_primary(volume) && report.enforced_loss == Some(max_loss);
    volume.loss_guard = match volume.loss_guard {
        _ if age > late => LossGuard::Off,
        LossGuard::Off if age + RECOVERY_MS <= late => LossGuard::Requested,
        LossGuard::Requested if is_confirmed() => LossGuard::Enforced,
        unchanged => unchanged,
    };
}

/// The guard is not turned on for a copy that would be late again by the next report.
const RECOVERY_MS: u64 = 1_000;
