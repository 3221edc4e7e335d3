//! The recorded form of a cluster volume (CSI), a node's report, and a mount of such a volume.

use std::path::Path;
use std::sync::Arc;

use base::{Millis, Timestamp};
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::csi::{
    CsiAccessMode, CsiAttachment, CsiAttachmentState, CsiCapacity, CsiClaim, CsiDisk,
    CsiDriverInfo, CsiMountOptions, CsiMountReport, CsiMountState, CsiPhase, CsiReport, CsiScope,
    CsiSecret, CsiSharing, CsiSpec, CsiTopology, CsiTopologyRequirement, CsiVolume,
    CsiVolumeRequest,
};
use types::{Labels, Mount, MountKind, NodeDescription, NodeId, ServiceId, TaskId, VolumeId};
use wire::{decode_proposal, encode_proposal};

fn request() -> CsiVolumeRequest {
    let location = CsiTopology { segments: zone() };
    let mount = CsiMountOptions { fs_type: "xfs".into(), mount_flags: vec!["noatime".into()] };
    let spec = CsiSpec {
        group: "pool".into(),
        access_mode: CsiAccessMode {
            scope: CsiScope::Multi,
            sharing: CsiSharing::OneWriter,
            mount: Some(mount),
            block: None,
        },
        topology: CsiTopologyRequirement {
            requisite: vec![location.clone(), CsiTopology::default()],
            preferred: vec![location],
        },
        capacity: CsiCapacity { required_bytes: 1, limit_bytes: 2 },
        secrets: vec![CsiSecret { key: "token".into(), secret: "storage".into() }],
        availability: types::Availability::Pause,
    };

    CsiVolumeRequest {
        name: "data".into(),
        driver: "disks".into(),
        options: [("tier".to_owned(), "fast".to_owned())].into(),
        labels: zone(),
        spec,
    }
}

fn zone() -> Labels {
    [("zone".to_owned(), "b".to_owned())].into()
}

fn volume() -> CsiVolume {
    let lease = Some(Millis(25_750));
    let attachment = CsiAttachment {
        serial: 7,
        driver_node: "host-1".into(),
        state: CsiAttachmentState::Unmounting,
        is_read_only: true,
        context: zone(),
        lease,
        error: Some("busy".into()),
    };
    let disk = CsiDisk {
        handle: "disk-1".into(),
        capacity_bytes: 2,
        context: zone(),
        topology: vec![CsiTopology { segments: zone() }],
        is_detachable: true,
    };

    CsiVolume {
        id: VolumeId::MAX,
        version: 3,
        spec_version: 2,
        created: Timestamp(4),
        updated: Timestamp(5),
        request: request(),
        phase: CsiPhase::Deleting,
        disk: Some(disk),
        error: Some("in use".into()),
        claims: vec![CsiClaim {
            task: TaskId::MAX,
            node: NodeId::MAX,
            mount: 1,
            is_writer: true,
            lease,
        }],
        attachments: [(NodeId::MAX, attachment)].into(),
    }
}

fn report() -> CsiReport {
    let driver = CsiDriverInfo {
        plugin: "disks".into(),
        node_id: "host-1".into(),
        volumes_max: 16,
        topology: CsiTopology { segments: zone() },
        is_stopped: true,
        since: 6,
    };
    let error = Some("busy".to_owned());
    let mount =
        |state| CsiMountReport { volume: VolumeId::MAX, serial: 7, state, error: error.clone() };
    CsiReport { drivers: vec![driver], mounts: CsiMountState::ALL.map(mount).into(), restore: 8 }
}

#[test]
fn recorded_cluster_volumes_keep_every_field() {
    let description = Box::new(NodeDescription { csi: report(), ..NodeDescription::default() });
    let mut spec = types::ServiceSpec::default();
    let source = "group:pool".to_owned();
    spec.task.container.mounts =
        vec![Mount { kind: MountKind::Cluster, source, ..Mount::default() }];
    let changes = [
        Change::set_csi_volume(volume()),
        Change::remove_csi_volume(VolumeId::MAX),
        Change::DescribeNode { id: NodeId::MAX, description },
        Change::CreateService { id: ServiceId::MAX, spec: Arc::new(spec) },
    ];
    let sets = changes.map(|change| ChangeSet::one(ChangeAuthor::Cluster, change));
    let proposal = Proposal::new(Timestamp(5), sets.into());

    if let Ok(dir) = std::env::var("SHOAL_RECORD_DIR") {
        std::fs::write(Path::new(&dir).join("csi-volumes"), encode_proposal(&proposal)).unwrap();
        return testkit::skip("it has written a new recording instead");
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/recorded/level-5/csi-volumes");
    let stored = std::fs::read(path).unwrap();
    assert_eq!(decode_proposal(&stored).unwrap(), proposal);
    assert_eq!(encode_proposal(&proposal), stored);
}
