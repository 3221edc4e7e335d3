//! Keys and ports of encrypted networks.

use types::{EncryptionBackend, LocalEncryption, NetworkKey, NetworkKeys, NodeEncryption};
use wire::v1;

#[test]
fn a_nodes_report_round_trips() {
    let keys = NetworkKeys::from([(1, NetworkKey([7; 32])), (2, NetworkKey([8; 32]))]);
    let of = NodeEncryption {
        backend: EncryptionBackend::Kernel,
        keys,
        sends_with: 1,
        udp_segmentation: true,
    };
    assert_eq!(NodeEncryption::try_from(v1::NodeEncryption::from(&of)), Ok(of.clone()));
    let mut short = v1::NodeEncryption::from(&of);
    short.keys.insert(2, vec![1; 31].into());
    assert_eq!(NodeEncryption::try_from(short).unwrap_err().field, "encryption.keys");
    let mut many = v1::NodeEncryption::from(&of);
    many.keys.insert(3, vec![1; 32].into());
    assert_eq!(NodeEncryption::try_from(many).unwrap_err().field, "encryption.keys");
    let strange = v1::NodeEncryption { backend: 3, ..v1::NodeEncryption::from(&of) };
    assert_eq!(NodeEncryption::try_from(strange).unwrap_err().field, "encryption.backend");
}

#[test]
fn exactly_two_ports_are_required() {
    let read = |ports: &[u32]| {
        LocalEncryption::try_from(v1::OwnEncryption { ports: ports.into(), ..Default::default() })
    };
    for bad in [&[][..], &[1], &[1, 0], &[1, 70_000], &[1, 2, 3]] {
        assert_eq!(read(bad).unwrap_err().field, "own.encryption.ports");
    }
    assert_eq!(read(&[1, 2]).unwrap().ports, [1, 2]);
}
