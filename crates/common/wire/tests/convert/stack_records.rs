//! The recorded form of a stack, of a stack that follows Git, and of a token with a quota.

use std::path::Path;

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::Record;
use wire::{decode_proposal, encode_proposal};

use super::log;

#[test]
fn recorded_stacks_and_quotas_are_read_whole() {
    let mut changes = log::record_changes();
    changes.retain(|change| {
        let Change::SetRecord(record) = change else { return false };
        matches!(**record, Record::Stack(_) | Record::GitFollow(_) | Record::Token(_))
    });
    check_recording("stack-records", changes);
}

#[test]
fn a_recorded_token_still_requires_a_user_namespace() {
    let changes = log::record_changes().into_iter().filter_map(|change| {
        let Change::SetRecord(record) = change else { return None };
        let Record::Token(mut token) = Record::clone(&record) else { return None };
        token.quota.requires_userns = true;
        Some(Change::SetRecord(std::sync::Arc::new(Record::Token(token))))
    });
    check_recording("userns-token", changes.collect());
}

fn check_recording(file: &str, changes: Vec<Change>) {
    let set = ChangeSet { author: ChangeAuthor::Api, changes };
    let proposal = Proposal::new(Timestamp(5), vec![set]);

    if let Ok(dir) = std::env::var("SHOAL_RECORD_DIR") {
        std::fs::write(Path::new(&dir).join(file), encode_proposal(&proposal)).unwrap();
        return testkit::skip("it has written a new recording instead");
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded/level-5").join(file);
    let stored = std::fs::read(path).unwrap();
    assert_eq!(decode_proposal(&stored).unwrap(), proposal);
    assert_eq!(encode_proposal(&proposal), stored);
}
