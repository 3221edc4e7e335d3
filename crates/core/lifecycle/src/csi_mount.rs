//! Decides the next step in mounting or unmounting a cluster volume (CSI) on a node.
//!
//! The record names each driver call before it is made. A call whose result was lost is repeated
//! before it is undone, and a mount is never reused for another attachment or after a reboot.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::csi::{CsiOrder, CsiSharing};

/// Exists from before the first call for a volume until after the last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CsiMountRecord {
    pub name: String,
    pub driver: String,
    pub handle: String,
    pub serial: u64,
    pub boot: String,
    pub is_block: bool,
    pub sharing: CsiSharing,
    pub phase: CsiMountPhase,
    /// The tasks whose containers may be using the mount, by ID, and whether each of them writes.
    pub users: BTreeMap<String, bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CsiMountPhase {
    Staging,
    Publishing,
    Mounted,
    Unpublishing,
    Unstaging,
}

#[derive(Clone, Copy, Debug)]
pub struct CsiMountFacts<'a> {
    pub order: Option<&'a CsiOrder>,
    pub boot: &'a str,
    /// A task is waiting for the volume.
    pub is_requested: bool,
    /// A container is running with the mount, or is about to.
    pub is_in_use: bool,
    /// The mount has disappeared, or its file system no longer responds.
    pub is_broken: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CsiMountStep {
    Idle,
    /// Store a new record.
    Begin,
    /// Make the call that the record's phase names.
    Call,
    /// Store this phase.
    Enter(CsiMountPhase),
    /// Give the mount to the waiting tasks.
    Grant,
    /// Fail the waiting tasks, because the order doesn't allow a new mount.
    Refuse,
    /// The mount has to go, but a container is still using it.
    AwaitUsers,
}

#[must_use]
pub fn decide(record: Option<&CsiMountRecord>, facts: CsiMountFacts<'_>) -> CsiMountStep {
    use CsiMountPhase::{Mounted, Publishing, Staging, Unpublishing, Unstaging};

    let Some(record) = record else {
        return match facts.order.filter(|order| order.is_wanted && facts.is_requested) {
            Some(order) if order.request.is_some() => CsiMountStep::Begin,
            Some(_) => CsiMountStep::Refuse,
            None => CsiMountStep::Idle,
        };
    };

    let order = facts.order.filter(|it| it.serial == record.serial && facts.boot == record.boot);
    let is_wanted = order.is_some_and(|order| order.is_wanted) && !facts.is_broken;
    // Without the order, the volume is no longer attached, and the call can only be undone.
    let can_repeat = order.is_some_and(|order| order.request.is_some());
    match record.phase {
        Staging if !can_repeat => CsiMountStep::Enter(Unstaging),
        Publishing if !can_repeat => CsiMountStep::Enter(Unpublishing),
        Staging | Publishing | Unpublishing | Unstaging => CsiMountStep::Call,
        Mounted if is_wanted && facts.is_requested => CsiMountStep::Grant,
        Mounted if is_wanted => CsiMountStep::Idle,
        Mounted if facts.is_in_use => CsiMountStep::AwaitUsers,
        Mounted => CsiMountStep::Enter(Unpublishing),
    }
}

#[cfg(test)]
mod tests {
    use types::VolumeId;
    use types::csi::CsiMountRequest;

    use super::CsiMountPhase::{Mounted, Publishing, Staging, Unpublishing, Unstaging};
    use super::CsiMountStep::{AwaitUsers, Begin, Call, Enter, Grant, Idle, Refuse};
    use super::*;

    fn order(serial: u64, is_wanted: bool) -> CsiOrder {
        let request = Some(CsiMountRequest::default());
        let name = "data".to_owned();
        CsiOrder { volume: VolumeId::MAX, name, serial, is_wanted, claims: Vec::new(), request }
    }

    fn record(phase: CsiMountPhase) -> CsiMountRecord {
        CsiMountRecord {
            name: "data".into(),
            driver: "disks".into(),
            handle: "disk-1".into(),
            serial: 7,
            boot: "first".into(),
            is_block: false,
            sharing: CsiSharing::None,
            phase,
            users: BTreeMap::new(),
        }
    }

    fn requested(order: Option<&CsiOrder>) -> CsiMountFacts<'_> {
        CsiMountFacts {
            order,
            boot: "first",
            is_requested: true,
            is_in_use: false,
            is_broken: false,
        }
    }

    #[test]
    fn a_volume_is_mounted_only_for_a_task_and_with_a_current_order() {
        let wanted = order(7, true);
        let restored = CsiOrder { request: None, ..order(7, true) };
        let facts = requested(Some(&wanted));

        assert_eq!(decide(None, facts), Begin);
        assert_eq!(decide(None, CsiMountFacts { is_requested: false, ..facts }), Idle);
        assert_eq!(decide(None, requested(Some(&order(7, false)))), Idle);
        assert_eq!(decide(None, requested(Some(&restored))), Refuse);
        assert_eq!(decide(Some(&record(Mounted)), requested(Some(&restored))), Grant);
    }

    #[test]
    fn a_call_in_doubt_is_repeated_while_the_volume_is_attached() {
        let release = order(7, false);
        for (phase, undo) in [(Staging, Unstaging), (Publishing, Unpublishing)] {
            assert_eq!(decide(Some(&record(phase)), requested(Some(&release))), Call);
            assert_eq!(decide(Some(&record(phase)), requested(None)), Enter(undo));
        }
    }

    #[test]
    fn an_outdated_mount_is_removed_after_its_users_and_never_reused() {
        let wanted = order(7, true);
        let later = order(8, true);
        let outdated = [
            requested(None),
            requested(Some(&later)),
            CsiMountFacts { boot: "second", ..requested(Some(&wanted)) },
            CsiMountFacts { is_broken: true, ..requested(Some(&wanted)) },
        ];

        for facts in outdated {
            assert_eq!(decide(Some(&record(Mounted)), facts), Enter(Unpublishing));
            let in_use = CsiMountFacts { is_in_use: true, ..facts };
            assert_eq!(decide(Some(&record(Mounted)), in_use), AwaitUsers);
        }
    }
}
