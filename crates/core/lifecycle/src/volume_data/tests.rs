//! Tests a node's decisions about its data.

use types::ReplicaState::{Complete, Open as Directory};
use types::VolumeId;
use types::VolumePhase::{Open, Opening};

use super::*;

fn node(number: u128) -> NodeId {
    NodeId(base::Id::from_u128(number).unwrap())
}

/// The data after these syncs, each given as its generation and its standby.
fn after(syncs: &[(u64, u128)]) -> DataVersion {
    let mut version = DataVersion::default();
    for &(generation, standby) in syncs {
        version.tenure.generation = generation;
        version.lineage.advance(version.tenure, node(standby));
    }
    assert_eq!(Lineage::from_bytes(&version.lineage.to_bytes()), version.lineage);
    version
}

fn outcome(disposal: Disposal) -> &'static str {
    match disposal {
        Disposal::Delete(_) => "deleted",
        Disposal::Retain(reason) if reason == RetainReason::rolled_back() => "rolled back",
        Disposal::Retain(_) => "retained",
    }
}

#[test]
fn the_role_follows_from_the_order_and_the_local_data() {
    let [me, other, third] = [1, 2, 3].map(|number| NodeId(base::Id::from_u128(number).unwrap()));
    let mut new = Volume::new(VolumeId(me.0), "data".into(), base::Timestamp(0));
    new.labels.insert("shoal.copies".into(), "1".into());
    for (primary, standby, phase, found, role) in [
        (Some(me), None, Opening, Some((1, Complete)), VolumeRole::Promote),
        (Some(me), None, Opening, Some((2, Directory)), VolumeRole::Primary),
        (Some(me), None, Open, Some((3, Directory)), VolumeRole::Wait),
        (Some(other), Some(me), Opening, Some((1, Directory)), VolumeRole::Wait),
        (Some(other), Some(me), Open, Some((1, Directory)), VolumeRole::RetireDirectory),
        (Some(other), Some(me), Open, Some((2, Directory)), VolumeRole::Wait),
        (Some(other), Some(me), Open, Some((3, Complete)), VolumeRole::Wait),
        (Some(other), Some(me), Open, None, VolumeRole::Standby),
        (Some(other), None, Open, Some((2, Complete)), VolumeRole::DropCopy),
        (Some(other), Some(third), Open, Some((2, Complete)), VolumeRole::Wait),
        (None, None, Open, Some((1, Complete)), VolumeRole::Wait),
    ] {
        let volume = Volume { generation: 2, primary, standby, phase, ..new.clone() };
        let found = found.map(|(generation, state)| StoredData { generation, state });
        assert_eq!(decide_role(me, &volume, found), role, "{volume:?} {found:?}");
    }
}

#[test]
fn a_copy_goes_only_if_the_primary_includes_its_last_sync() {
    let copy = after(&[(1, 2), (1, 2)]);
    let evicted: Vec<_> = [2].into_iter().chain(2..30).map(|standby| (1, standby)).collect();
    for (syncs, expected) in [
        (&[(1, 2), (1, 2), (1, 3)][..], "deleted"),
        (&[(1, 2), (1, 2), (1, 3), (2, 1), (3, 3)], "deleted"),
        (&[(1, 2), (1, 3), (1, 3), (1, 3)], "rolled back"),
        (&[(1, 2), (1, 3), (2, 1)], "rolled back"),
        (&[(1, 3)], "rolled back"),
        (&[(2, 3)], "retained"),
        (&evicted, "retained"),
    ] {
        let primary = after(syncs);
        let mut volume = Volume::new(VolumeId::MAX, "data".into(), base::Timestamp(0));
        volume.generation = primary.tenure.generation;

        let dropped = decide_former_standby(node(2), &volume, &copy, Some(&primary.lineage));
        assert_eq!(outcome(dropped), expected, "{syncs:?}");
        assert_eq!(outcome(decide_overwrite(&copy, &primary)), expected, "{syncs:?}");
    }
}

#[test]
fn older_data_overwrites_a_copy_only_after_a_job_has_retained_its_content() {
    let copy = after(&[(1, 2), (1, 2)]);
    let mut primary = after(&[(1, 2)]);
    assert_eq!(outcome(decide_overwrite(&copy, &primary)), "rolled back");

    primary.tenure.replaced_by = 7;
    assert_eq!(outcome(decide_overwrite(&copy, &primary)), "retained");

    primary.lineage = Lineage::default();
    assert_eq!(outcome(decide_overwrite(&copy, &primary)), "retained");

    primary.lineage.clone_from(&copy.lineage);
    assert_eq!(outcome(decide_overwrite(&copy, &primary)), "deleted");

    primary.tenure.created_at_ms = 1;
    assert_eq!(outcome(decide_overwrite(&copy, &primary)), "retained");
}

#[test]
fn a_rollback_to_before_a_restore_is_noticed() {
    for mut snapshot in [after(&[(0, 2)]), after(&[])] {
        snapshot.tenure.replaced_by = 7;
        let mut copy = snapshot.clone();
        copy.tenure.replaced_by = 9;
        copy.lineage.advance(copy.tenure, node(2));
        assert_eq!(outcome(decide_overwrite(&copy, &snapshot)), "rolled back");
    }
}

#[test]
fn a_former_standby_retains_its_copy_if_the_primary_shows_no_sync() {
    let volume = Volume::new(VolumeId::MAX, "data".into(), base::Timestamp(0));
    let mut copy = after(&[(volume.generation, 2)]);
    let decide = |copy: &DataVersion| {
        outcome(decide_former_standby(node(2), &volume, copy, Some(&Lineage::default())))
    };
    assert_eq!(decide(&copy), "retained");
    assert_eq!(outcome(decide_former_standby(node(2), &volume, &copy, None)), "deleted");

    copy.lineage = Lineage::default();
    assert_eq!(decide(&copy), "deleted", "an earlier release records no syncs");
}
