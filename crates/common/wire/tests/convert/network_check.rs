//! Network check results.

use base::Millis;
use types::limits::{
    BAD_PATHS_MAX, CHECK_TEXTS_MAX, STATUS_TEXT_BYTES_MAX, TUNNEL_DROP_BYTES_MAX, TUNNEL_DROPS_MAX,
};
use types::{
    BadPath, EncryptionBackend, NetworkCheck, NetworkId, NodeId, PathCheck, PathProblem,
    TunnelCheck,
};
use wire::{bad_paths, id_bytes, v1};

fn tunnel() -> TunnelCheck {
    TunnelCheck {
        path: "relay a".into(),
        reason: "idle".into(),
        backend: EncryptionBackend::Kernel,
        generation: 3,
        handshake_age: Some(Millis(1_200)),
        sent_bytes: 10,
        received_bytes: 20,
        drops: [("forged".into(), 2)].into(),
        problem: "no handshake".into(),
    }
}

#[test]
fn a_check_result_round_trips() {
    let path = PathCheck {
        node: NodeId::MAX,
        sent: 50,
        answered: 49,
        round_trip_us: 812,
        wanted_mtu: 1_450,
        measured_mtu: 1_400,
        tunnel: Some(tunnel()),
    };
    let check = NetworkCheck {
        network: NetworkId::MIN,
        problems: vec!["rules differ".into()],
        paths: vec![path],
        unknown_senders: vec!["192.0.2.7".parse().unwrap(), "fd00::7".parse().unwrap()],
    };
    assert_eq!(NetworkCheck::try_from(v1::NetworkCheck::from(&check)), Ok(check));
    for problem in [PathProblem::Silent, PathProblem::NetworkSilent, PathProblem::TooLarge(1_450)] {
        let bad = BadPath { network: NetworkId::MAX, node: NodeId::MIN, problem };
        assert_eq!(BadPath::try_from(v1::BadPath::from(&bad)), Ok(bad));
    }
}

#[test]
fn a_check_result_is_bounded() {
    let check = v1::NetworkCheck {
        network: id_bytes(NetworkId::MAX.0),
        problems: vec!["ü".repeat(STATUS_TEXT_BYTES_MAX); 2 * CHECK_TEXTS_MAX],
        strangers: vec!["192.0.2.1".into(); 2 * CHECK_TEXTS_MAX],
        ..v1::NetworkCheck::default()
    };
    let check = NetworkCheck::try_from(check).unwrap();
    assert_eq!(
        (check.problems.len(), check.unknown_senders.len()),
        (CHECK_TEXTS_MAX, CHECK_TEXTS_MAX)
    );
    assert!(check.problems.iter().all(|text| text.len() <= STATUS_TEXT_BYTES_MAX));
    let bad = v1::BadPath {
        network: id_bytes(NetworkId::MAX.0),
        node: id_bytes(NodeId::MIN.0),
        too_large: 0,
        is_one_network: false,
    };
    let mut many = v1::TunnelCheck::from(&tunnel());
    many.drops = (0..2 * TUNNEL_DROPS_MAX as u64).map(|nth| (nth.to_string(), nth)).collect();
    many.drops.insert("0".repeat(TUNNEL_DROP_BYTES_MAX + 1), 1);
    for odd in ["", "two words", "\u{1b}[2J", "x\"} 1"] {
        many.drops.insert(odd.into(), 1);
    }
    many.trouble = "ü\u{9b}\n".repeat(STATUS_TEXT_BYTES_MAX);
    let few = TunnelCheck::try_from(many).unwrap();
    assert_eq!(few.drops.len(), TUNNEL_DROPS_MAX);
    assert!(few.problem.len() <= STATUS_TEXT_BYTES_MAX);
    assert!(few.drops.keys().all(|cause| cause.parse::<u64>().is_ok()));
    assert!(!few.problem.contains(char::is_control));
    let mut all = vec![bad; 2 * BAD_PATHS_MAX];
    all[0].node = vec![1].into();
    assert_eq!(bad_paths(all).len(), BAD_PATHS_MAX - 1);
}
