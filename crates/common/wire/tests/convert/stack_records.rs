//! The recorded form of a stack, of a stack that follows Git, and of a token with a quota.

use std::path::Path;

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::stack::{
    DeployEntry, DeployedService, ServiceMark, StackDeploy, StackInputs, StackRecord,
};
use types::{Record, RedactedString};
use wire::{decode_proposal, encode_proposal};

use super::log;

#[test]
fn recorded_stacks_and_quotas_are_read_whole() {
    let mut changes = log::record_changes();
    changes.retain(|change| {
        let Change::SetRecord(record) = change else { return false };
        matches!(**record, Record::Stack(_) | Record::GitFollow(_) | Record::Token(_))
    });
    check_recording("level-5/stack-records", changes);
}

#[test]
fn a_recorded_token_still_requires_a_user_namespace() {
    let changes = log::record_changes().into_iter().filter_map(|change| {
        let Change::SetRecord(record) = change else { return None };
        let Record::Token(mut token) = Record::clone(&record) else { return None };
        token.quota.requires_userns = true;
        Some(Change::SetRecord(std::sync::Arc::new(Record::Token(token))))
    });
    check_recording("level-5/userns-token", changes.collect());
}

#[test]
fn recorded_sign_ins_are_read_whole() {
    use types::sign_in::{Provider, ProviderKind, Session, SignInRule, SpentIdToken};

    let Change::SetRecord(first) = &log::record_changes()[0] else { panic!("it has no record") };
    let Record::Token(mut token) = Record::clone(first) else { panic!("it has no token") };
    token.session = Some(Session { person: "corp/ann".into(), rules: ["dev".into()].into() });
    let provider = Provider {
        name: "corp".into(),
        kind: ProviderKind::Gitlab,
        issuer: "https://id.test".into(),
        client_id: "id".into(),
        client_secret: RedactedString("secret".into()),
        scopes: ["groups".into()].into(),
        session_lifetime: base::Millis(3),
    };
    let rule = SignInRule {
        name: "dev".into(),
        provider: "corp".into(),
        claims: [("groups".into(), "dev".into())].into(),
        grants: token.grants.clone(),
    };
    let spent = SpentIdToken { digest: "d".into(), expires: Timestamp(4) };

    let records = [
        Record::Provider(provider),
        Record::SignInRule(rule),
        Record::SpentIdToken(spent),
        Record::Token(token),
    ];
    check_recording("level-8/sign-ins", records.map(|it| Change::SetRecord(it.into())).to_vec());
}

#[test]
fn a_recorded_list_of_unused_volumes_keeps_their_kinds() {
    let volume =
        |(name, is_external): (&str, bool)| types::LocalVolume::unused(name.into(), is_external);
    let volumes = [("disk", true), ("pg", false)].map(volume).to_vec();
    let list = types::slot_data::UnusedVolumes {
        node: types::NodeId(base::Id::from_u128(7).unwrap()),
        volumes,
    };
    check_recording(
        "level-8/unused-volumes",
        vec![Change::SetRecord(Record::UnusedVolumes(list).into())],
    );
}

#[test]
fn a_recorded_stack_keeps_its_history_and_inputs() {
    let service = DeployedService {
        name: "shop_web".into(),
        before: Some(ServiceMark { version: 1, replicas: 2 }),
        after: Some(ServiceMark { version: 3, replicas: 4 }),
    };
    let inputs = StackInputs {
        variables: [("TAG".into(), RedactedString("v1".into()))].into(),
        files: [("a.env".into(), RedactedString("A=1".into()))].into(),
        fields: None,
    };
    let deploy = |number, restored| StackDeploy {
        inputs: Some(inputs.clone().into()),
        entry: Some(std::sync::Arc::new(DeployEntry {
            number,
            created: Timestamp(6),
            caller: "ann".into(),
            restored,
            services: [(testkit::service_id("shop_web"), service.clone())].into(),
            has_failed: true,
            has_succeeded: false,
            release: None,
        })),
        ..Default::default()
    };
    let record = StackRecord {
        name: "shop".into(),
        current: Some(deploy(3, Some(0))),
        earlier: vec![deploy(1, None), deploy(2, Some(1))],
        ..Default::default()
    };
    check_recording("level-7/stack-history", vec![Change::set_stack(record)]);
}

#[test]
fn an_entry_keeps_its_release_and_its_success() {
    let release = types::stack::Release {
        scaled: ["shop_web".into()].into(),
        files: [types::SecretOrConfigId::MAX].into(),
    };
    let entry = DeployEntry {
        number: 1,
        has_succeeded: true,
        release: Some(release),
        ..Default::default()
    };
    let current = Some(StackDeploy { entry: Some(entry.into()), ..Default::default() });
    let record = StackRecord { name: "shop".into(), current, ..Default::default() };
    let set = ChangeSet::one(ChangeAuthor::Api, Change::set_stack(record));
    let proposal = Proposal::new(Timestamp(5), vec![set]);
    assert_eq!(decode_proposal(&encode_proposal(&proposal)).unwrap(), proposal);
}

fn check_recording(file: &str, changes: Vec<Change>) {
    let set = ChangeSet { author: ChangeAuthor::Api, changes };
    let proposal = Proposal::new(Timestamp(5), vec![set]);

    if let Ok(dir) = std::env::var("SHOAL_RECORD_DIR") {
        std::fs::write(
            Path::new(&dir).join(Path::new(file).file_name().unwrap()),
            encode_proposal(&proposal),
        )
        .unwrap();
        return testkit::skip("it has written a new recording instead");
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded").join(file);
    let stored = std::fs::read(path).unwrap();
    assert_eq!(decode_proposal(&stored).unwrap(), proposal);
    assert_eq!(encode_proposal(&proposal), stored);
}
