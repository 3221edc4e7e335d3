//! The recorded form of a volume that has lost writes.

use std::path::Path;

use base::{Millis, Timestamp};
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use testkit::node_id;
use types::{LossCause, Volume, VolumeId, WriteLoss};
use wire::{decode_proposal, encode_proposal};

const FILE: &str = "write-losses";

#[test]
fn recorded_write_losses_are_read_whole() {
    let loss = |cause| WriteLoss {
        since: Some(Timestamp(1)),
        span: Some(Millis(2)),
        retained: Some("data.kept-20261224-120312".into()),
        is_dismissed: true,
        ..WriteLoss::new(Timestamp(3), cause, node_id("a"))
    };
    let volume = Volume {
        losses: LossCause::ALL.map(loss).into(),
        copied_to: vec![node_id("b")],
        ..Volume::new(VolumeId::MAX, "data".into(), Timestamp(4))
    };
    let change = ChangeSet::one(ChangeAuthor::Dispatch, Change::SetVolume(Box::new(volume)));
    let proposal = Proposal::new(Timestamp(5), vec![change]);

    if let Ok(dir) = std::env::var("SHOAL_RECORD_DIR") {
        std::fs::write(Path::new(&dir).join(FILE), encode_proposal(&proposal)).unwrap();
        return testkit::skip("it has written a new recording instead");
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded/level-5").join(FILE);
    let stored = std::fs::read(path).unwrap();
    assert_eq!(decode_proposal(&stored).unwrap(), proposal);
    assert_eq!(encode_proposal(&proposal), stored);
}
