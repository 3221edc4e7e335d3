//! Tests single decisions: the first primary, rejected requests, and the conditions for a failover.
//! The simulation covers whole scenarios.

#![allow(clippy::unwrap_used)] // helpers of tests, outside a test function

mod csi;
mod edits;
mod health;
mod jobs;
mod listed;
mod namesakes;
mod risks;
mod safety;
mod second_writers;
mod set_aside;
mod successors;

use std::sync::Arc;

use base::{Millis, Timestamp};
use state::{Change, ChangeAuthor, ChangeSet, EntryStamp, Snapshot};
use testkit::{apply, fixture, node_id, service_id};
use types::{
    HandoverKind, LocalVolume, Mount, NodeState, NodeStatus, ReplicaReport, ReplicaState,
    ServiceSpec, Volume, VolumeAction, VolumeOptions, VolumePhase,
};
use volumes::{
    NodeVolumeReport, VolumeInput, VolumeReports, VolumeTimers, decide, should_send_record, status,
};

struct Scene {
    view: Snapshot,
    facts: VolumeReports,
    now: Timestamp,
    monotonic: Millis,
}

fn mounting(spec: &ServiceSpec, source: &str, labels: &str) -> ServiceSpec {
    let pairs = labels.split(',').filter_map(|pair| pair.split_once('='));
    let labels = pairs.map(|(key, value)| (format!("shoal.{key}"), value.to_owned())).collect();
    let mut spec = spec.clone();
    let volume = Some(VolumeOptions { labels, ..VolumeOptions::default() });
    spec.task.container.mounts =
        vec![Mount { source: source.into(), target: "/data".into(), volume, ..Mount::default() }];
    spec
}

impl Scene {
    /// Node a has the volume `data`, which all services mount; c is in another zone.
    fn new(services: &str, labels: &str) -> Self {
        let created = fixture(&format!(
            "node a ready\nnode b ready\nnode c ready label.zone=far\n{services}"
        ));
        let mut scene = Self {
            view: created.view,
            facts: VolumeReports::default(),
            now: created.now,
            monotonic: Millis(100_000),
        };
        for service in scene.view.clone().services() {
            let spec = Arc::new(mounting(&service.spec, "data", labels));
            apply(
                &mut scene.view,
                ChangeAuthor::Api,
                Change::UpdateService { id: service.id, expect: service.meta.spec_version, spec },
            );
        }
        for node in ["b", "c"] {
            scene.report(node);
        }
        scene
            .report("a")
            .volumes
            .local
            .push(LocalVolume { name: "data".into(), ..LocalVolume::default() });
        scene
    }

    fn report(&mut self, node: &str) -> &mut NodeVolumeReport {
        self.facts.last_heard.insert(node_id(node), self.monotonic);
        let report = self.facts.reports.entry(node_id(node)).or_default();
        report.at = self.monotonic;
        report.is_current = true;
        report
    }

    fn has(&mut self, node: &str, state: ReplicaState) -> &mut ReplicaReport {
        let volume = Volume::clone(self.view.volume("data").unwrap());
        let report = self.report(node);
        report.seen.insert(volume.id, volume.version);
        report.volumes.replicas =
            vec![ReplicaReport::new(volume.id, volume.name, volume.generation, state)];
        &mut report.volumes.replicas[0]
    }

    fn input(&self) -> VolumeInput<'_> {
        VolumeInput {
            view: &self.view,
            facts: &self.facts,
            now: self.now,
            monotonic: self.monotonic,
        }
    }

    fn settle(&mut self) -> Volume {
        for _ in 0..10 {
            let Some(atom) = decide(self.input(), &mut VolumeTimers::default()).pop() else {
                return Volume::clone(self.view.volume("data").unwrap());
            };
            self.view
                .apply(
                    EntryStamp { index: self.view.index() + 1, time: self.now },
                    &atom,
                    &mut Vec::new(),
                )
                .unwrap();
        }
        panic!("the decisions do not end");
    }

    /// Node c has a complete copy.
    fn copied() -> Self {
        let mut scene = Self::new("service db replicas=1", "copies=1");
        scene.settle();
        scene.has("a", ReplicaState::Open);
        assert_eq!(scene.settle().standby, Some(node_id("c")));
        scene.has("c", ReplicaState::Complete);
        assert!(!scene.settle().standby_is_complete, "the home does not know its holder yet");
        scene.has("a", ReplicaState::Open).copy_age = Some(Millis(25_000));
        assert!(scene.settle().standby_is_complete);
        scene
    }

    /// The primary of a replicated volume has been silent for `silence`, and the copy's age is
    /// `age`.
    fn stranded(silence: u64, age: u64) -> Self {
        let mut scene = Self::copied();
        scene.monotonic.0 += silence;
        scene.facts.reports.remove(&node_id("a"));
        let status = NodeStatus { state: NodeState::Down, ..NodeStatus::default() };
        apply(
            &mut scene.view,
            ChangeAuthor::Dispatch,
            Change::SetNodeStatus { id: node_id("a"), status },
        );
        let copy = scene.has("c", ReplicaState::Complete);
        copy.copy_age = Some(Millis(age));
        copy.primary_silence = Some(Millis(silence));
        scene
    }
}

#[test]
fn a_failover_waits_for_the_leases_of_this_leader_and_the_last_one() {
    assert_eq!(Scene::stranded(15_749, 20_000).settle().generation, 1);
    let mut scene = Scene::stranded(16_000, 20_000);
    scene.facts.leads_since = Millis(100_000);
    assert_eq!(scene.settle().generation, 1);
    scene.facts.leads_since = Millis::ZERO;
    let volume = scene.settle();
    assert_eq!((volume.primary, volume.generation), (Some(node_id("c")), 2));
    // Four seconds before the last answer, and the lease after it.
    assert_eq!(volume.handover.unwrap().loss, Some(Millis(19_750)));
}

#[test]
fn the_whole_age_counts_as_lost_if_the_standby_does_not_know_when_it_last_answered() {
    let mut scene = Scene::stranded(60_000, 4_000);
    scene.report("c").volumes.replicas[0].primary_silence = None;
    // The primary may have been answered just now, and then has a whole lease left.
    assert_eq!(scene.settle().handover.unwrap().loss, Some(Millis(19_750)));
}

#[test]
fn a_short_silence_at_the_standby_causes_no_failover() {
    let mut scene = Scene::stranded(60_000, 20_000);
    for (silence, generation) in [(15_749, 1), (15_750, 2)] {
        scene.report("c").volumes.replicas[0].primary_silence = Some(Millis(silence));
        assert_eq!(scene.settle().generation, generation);
    }
}

#[test]
fn an_old_copy_is_promoted_only_if_a_user_accepts_the_loss() {
    let mut scene = Scene::stranded(16_000, 85_000);
    let volume = scene.settle();
    assert!(
        status(scene.input(), &volume)[0]
            .contains("is up to 85 s behind, but only 30 s are allowed")
    );
    apply(
        &mut scene.view,
        ChangeAuthor::Api,
        Change::SetVolume(Box::new(Volume { accepts_loss: true, ..volume })),
    );
    assert_eq!(scene.settle().handover.unwrap().kind, HandoverKind::Failover);
}

#[test]
fn a_primary_that_reaches_its_standby_keeps_its_volume_and_no_copy_is_deleted() {
    let mut scene = Scene::stranded(60_000, 2_000);
    scene.report("c").volumes.replicas[0].primary_silence = Some(Millis(500));
    scene.has("b", ReplicaState::Complete);
    let volume = scene.settle();
    assert!(volume.generation == 1 && !should_send_record(scene.input(), &volume, node_id("b")));
}

#[test]
fn lost_data_fails_over_once_its_primary_knows_that_no_task_may_start() {
    let mut scene = Scene::copied();
    let copy = scene.has("c", ReplicaState::Complete);
    copy.copy_age = Some(Millis(4_000));
    copy.primary_silence = Some(Millis::ZERO);
    scene.has("a", ReplicaState::Open);
    scene.report("a").volumes.local.clear();
    let volume = scene.settle();
    assert_eq!((volume.phase, volume.generation), (VolumePhase::Missing, 1));
    scene.has("a", ReplicaState::Open);
    let volume = scene.settle();
    assert_eq!(volume.primary, Some(node_id("c")));
    assert_eq!(volume.handover.unwrap().loss, Some(Millis(5_000)));
}

#[test]
fn lost_data_with_an_old_copy_is_waited_for() {
    let mut scene = Scene::copied();
    scene.has("c", ReplicaState::Complete).copy_age = Some(Millis(69_000));
    let disk = std::mem::take(&mut scene.report("a").volumes.local);
    scene.settle();
    scene.has("a", ReplicaState::Open);
    let volume = scene.settle();
    let output = status(scene.input(), &volume).concat();
    assert!(output.contains("missing on a and the copy of data is up to 70 s behind"), "{output}");
    scene.report("a").volumes.local = disk;
    let volume = scene.settle();
    assert_eq!((volume.phase, volume.generation), (VolumePhase::Open, 1));
}

#[test]
fn the_copy_of_an_unused_volume_goes_only_when_a_user_removes_the_data() {
    let mut scene = Scene::copied();
    apply(&mut scene.view, ChangeAuthor::Api, Change::RemoveService(service_id("db")));
    scene.report("a").volumes.local.clear();
    let volume = scene.settle();
    assert_eq!((volume.standby, volume.services.len()), (Some(node_id("c")), 0));
    scene.report("a").volumes.removed.push(volume.id);
    assert_eq!(scene.settle().standby, None);
}

#[test]
fn newer_data_than_a_restored_record_knows_wins() {
    let mut scene = Scene::new("service db replicas=1", "");
    assert_eq!(scene.settle().primary, Some(node_id("a")));
    scene.view = scene.view.restored(9, scene.now);
    scene.has("b", ReplicaState::Open).generation = 4;
    let volume = scene.settle();
    assert_eq!((volume.primary, volume.generation), (Some(node_id("b")), 4));
}

#[test]
fn only_a_host_that_has_joined_again_claims_the_volume_of_a_lost_primary() {
    let mut scene = Scene::new("service db replicas=1 constraint=node.labels.zone!=far", "");
    scene.settle();
    scene.has("a", ReplicaState::Open);
    scene.has("b", ReplicaState::Open).generation = 4;
    assert_eq!(scene.settle().primary, Some(node_id("a")));

    scene.facts.reports.remove(&node_id("a"));
    let later = scene.now + Millis::from_secs(3_600);
    let change = |scene: &mut Scene, author, change| {
        let stamp = EntryStamp { index: scene.view.index() + 1, time: later };
        scene.view.apply(stamp, &ChangeSet::one(author, change), &mut Vec::new()).unwrap();
    };
    let status = NodeStatus { state: NodeState::Down, ..NodeStatus::default() };
    change(&mut scene, ChangeAuthor::Dispatch, Change::SetNodeStatus { id: node_id("a"), status });
    scene.now = later;
    assert_eq!(scene.settle().primary, Some(node_id("a")), "b was there all along");

    for (name, like, primary) in [("far", "c", "a"), ("again", "b", "again")] {
        let known = scene.view.node(node_id(like)).unwrap();
        let node = types::Node { id: node_id(name), number: 0, ..(**known).clone() };
        change(&mut scene, ChangeAuthor::Api, Change::CreateNode(Box::new(node)));
        scene.has(name, ReplicaState::Open);
        let local = LocalVolume { name: "data".into(), ..LocalVolume::default() };
        scene.report(name).volumes.local.push(local);
        assert_eq!(scene.settle().primary, Some(node_id(primary)), "{name}");
    }
}

#[test]
fn a_node_cannot_create_records_without_limit() {
    let mut scene = Scene::new("service db replicas=1", "");
    scene.settle();
    for round in 0..2 {
        let names = (0..1_001).map(|number| format!("v{round}-{number}")).chain(["../x".into()]);
        let labels = [("shoal.backup".to_owned(), "/backups".to_owned())];
        let local =
            |name| LocalVolume { name, labels: labels.clone().into(), ..Default::default() };
        scene.report("b").volumes.local = names.rev().map(local).collect();
        for atom in decide(scene.input(), &mut VolumeTimers::default()) {
            let stamp = EntryStamp { index: scene.view.index() + 1, time: scene.now };
            scene.view.apply(stamp, &atom, &mut Vec::new()).unwrap();
        }
    }
    assert_eq!(scene.view.volumes().count(), 1 + types::limits::UNUSED_VOLUMES_PER_NODE_MAX);
    assert!(scene.view.volume("../x").is_none());
}

#[test]
fn an_accepted_loss_promotes_the_standby_whatever_another_node_claims() {
    let mut scene = Scene::stranded(20_000, 600_000);
    scene.has("b", ReplicaState::Complete).generation = 99;
    let accepted = Volume { accepts_loss: true, ..scene.settle() };
    apply(&mut scene.view, ChangeAuthor::Api, Change::SetVolume(Box::new(accepted)));
    assert_eq!(scene.settle().primary, Some(node_id("c")));
}

#[test]
fn a_share_is_not_followed() {
    let mut scene = Scene::new("service db replicas=1", "");
    scene.report("a").volumes.local[0].is_external = true;
    assert_eq!(scene.settle().unrelated_services, [service_id("db")]);
}

#[test]
fn a_backup_is_due_once_and_its_failure_is_shown() {
    let mut scene = Scene::new("service db replicas=1", "backup=/mnt");
    scene.settle();
    scene.has("a", ReplicaState::Open);
    assert_eq!(scene.settle().job, None);
    scene.now = scene.now + Millis::from_secs(3 * 86_400);
    let job = scene.settle().job.unwrap();
    assert_eq!(job.action, VolumeAction::Backup);
    scene.has("a", ReplicaState::Open).outcome =
        Some(types::JobOutcome::new(job.number, Err("full".into())));
    let volume = scene.settle();
    assert_eq!(
        (status(scene.input(), &volume), volume.backup_done),
        (vec!["not backed up: full".to_owned()], None)
    );
}

#[test]
fn labels_without_an_effect_are_refused() {
    for (service, source, labels, words) in [
        ("replicas=2", "data", "copies=1", "NAME-{{.Task.Slot}}"),
        ("replicas=1", "{{.Node.ID}}", "copies=1", "placeholders"),
        ("replicas=1", "", "backup=/mnt", "a named volume"),
        ("replicas=1 update.order=start-first", "data", "copies=1", "stop-first"),
        ("global", "data", "copies=1", "replicated service"),
        ("job=1/1", "data", "copies=1", "is taken"),
        ("replicas=1", "data", "copies=2", "0 or 1"),
        ("replicas=1", "data", "max-loss=9s", "needs shoal.copies"),
        ("replicas=1", "data", "backup=/mnt,backup-keep=7é", "7d 4w 12m"),
        ("replicas=2", "data-{{ .Task.Slot }}", "copies=1", "is taken"),
    ] {
        let view = fixture(&format!("service db {service}")).view;
        let checked =
            mounting(&view.services().next().unwrap().spec, source, labels).validate_volumes();
        let output = checked.map_or_else(|fault| fault.message, |()| "is taken".into());
        assert!(output.contains(words), "{labels}: {output}");
    }
}
