//! The loss bound, the choice of standbys, and ways back from a move or a dead disk.

use state::{FailedStep, PanicGuard, StoredObject};
use types::retained::RetainReason;
use types::{LossGuard, ScrubStatus};

use super::*;

impl Scene {
    pub(super) fn edit(&mut self, change: impl FnOnce(&mut Volume)) {
        let mut volume = Volume::clone(self.view.volume("data").unwrap());
        change(&mut volume);
        apply(&mut self.view, ChangeAuthor::Api, Change::SetVolume(Box::new(volume)));
    }

    pub(super) fn set_down(&mut self, node: &str) {
        self.facts.reports.remove(&node_id(node));
        let conditions = self.view.node(node_id(node)).unwrap().status.conditions.clone();
        let status = NodeStatus { state: NodeState::Down, conditions, ..NodeStatus::default() };
        let change = Change::SetNodeStatus { id: node_id(node), status };
        apply(&mut self.view, ChangeAuthor::Dispatch, change);
    }

    /// The primary reports a copy of that age, and that it enforces the default `max-loss`.
    pub(super) fn primary_reports(&mut self, age: u64) -> LossGuard {
        let primary = self.has("a", ReplicaState::Open);
        primary.copy_age = Some(Millis(age));
        primary.enforced_loss = Some(Millis(30_000));
        self.settle().loss_guard
    }

    /// Advances time for a leader that keeps its timers and gets heartbeats from these nodes.
    pub(super) fn pass(
        &mut self,
        memory: &mut VolumeTimers,
        seconds: u64,
        nodes: &[&str],
    ) -> Volume {
        for _ in 0..seconds {
            self.monotonic.0 += 1_000;
            self.now = self.now + Millis(1_000);
            nodes.iter().for_each(|node| _ = self.report(node));
            for atom in decide(self.input(), memory) {
                let stamp = EntryStamp { index: self.view.index() + 1, time: self.now };
                self.view.apply(stamp, &atom, &mut Vec::new()).unwrap();
            }
        }
        Volume::clone(self.view.volume("data").unwrap())
    }
}

#[test]
fn the_guard_counts_once_the_primary_confirms_it_and_ends_when_the_copy_is_late() {
    let mut scene = Scene::copied();
    assert_eq!(scene.primary_reports(2_000), LossGuard::Requested);
    assert_eq!(scene.primary_reports(2_000), LossGuard::Enforced);
    scene.monotonic.0 += 60_000;
    assert_eq!(scene.settle().loss_guard, LossGuard::Enforced, "silence is not lateness");
    assert_eq!(scene.primary_reports(25_001), LossGuard::Off);
}

#[test]
fn a_new_leader_fails_over_by_the_standbys_silence_only_if_the_limit_is_enforced() {
    for (guard, generation) in [(LossGuard::Enforced, 2), (LossGuard::Requested, 1)] {
        let mut scene = Scene::stranded(60_000, 64_000);
        scene.edit(|volume| volume.loss_guard = guard);
        scene.facts.last_heard.remove(&node_id("a"));
        scene.facts.leads_since = Millis(scene.monotonic.0 - 20_000);
        let volume = scene.settle();
        assert_eq!(volume.generation, generation, "{guard:?}");
        assert!(volume.handover.is_none_or(|arrival| arrival.loss == Some(Millis(30_000))));
    }
}

#[test]
fn a_damaged_copy_is_not_promoted_automatically() {
    let mut scene = Scene::stranded(16_000, 20_000);
    scene.report("c").volumes.replicas[0].scrub =
        Some(ScrubStatus { verified_age: None, damaged_blocks: 1 });
    let volume = scene.settle();
    assert_eq!(volume.generation, 1);
    assert!(status(scene.input(), &volume)[0].contains("on c is damaged"));
    scene.edit(|volume| volume.accepts_loss = true);
    let volume = scene.settle();
    assert!(status(scene.input(), &volume).concat().contains("a copy with 1 damaged blocks"));
    assert_eq!(volume.handover.unwrap().loss, None);
}

#[test]
fn a_lost_standby_is_replaced_after_max_loss_and_its_copy_outlasts_the_next_ones_verification() {
    let mut scene = Scene::copied();
    let mut memory = VolumeTimers::default();
    scene.pass(&mut memory, 1, &["a", "b", "c"]);
    scene.set_down("c");
    assert_eq!(scene.pass(&mut memory, 29, &["a", "b"]).standby, Some(node_id("c")));
    assert_eq!(scene.pass(&mut memory, 1, &["a", "b"]).standby, Some(node_id("b")));
    scene.has("a", ReplicaState::Open).copy_age = Some(Millis::ZERO);
    scene.has("b", ReplicaState::Complete).scrub = Some(ScrubStatus::default());
    let volume = scene.settle();
    scene.has("c", ReplicaState::Complete);
    assert!(
        volume.standby_is_complete && !should_send_record(scene.input(), &volume, node_id("c"))
    );
    scene.has("b", ReplicaState::Complete).scrub =
        Some(ScrubStatus { verified_age: Some(Millis::ZERO), damaged_blocks: 0 });
    assert!(
        !should_send_record(scene.input(), &volume, node_id("c")),
        "the primary's lineage may be older than the copy"
    );
    scene.has("a", ReplicaState::Open).copy_age = Some(Millis::ZERO);
    assert!(should_send_record(scene.input(), &volume, node_id("c")));
    scene.monotonic.0 += 10_000;
    assert!(!should_send_record(scene.input(), &volume, node_id("c")), "the primary is silent");
}

#[test]
fn a_first_copy_that_does_not_fit_is_given_up_until_a_node_has_space() {
    let mut scene = Scene::new("service db replicas=1", "copies=1");
    let mut memory = VolumeTimers::default();
    scene.set_down("b");
    scene.report("c").volumes.free_bytes = 80 << 20;
    scene.settle();
    scene.has("a", ReplicaState::Open);
    assert_eq!(scene.pass(&mut memory, 5, &["a", "c"]).standby, Some(node_id("c")));

    scene.report("a").volumes.local[0].size_bytes = Some(100 << 20);
    scene.has("c", ReplicaState::Partial).problem = Some("No space left on device".into());
    let volume = scene.pass(&mut memory, 1, &["a", "c"]);
    assert_eq!(volume.standby, None);
    assert!(status(scene.input(), &volume).concat().contains("c does not have enough disk space"));

    scene.has("c", ReplicaState::Partial);
    assert_eq!(scene.pass(&mut memory, 700, &["a", "c"]).standby, None);
    scene.report("c").volumes.free_bytes = 200 << 20;
    assert_eq!(scene.pass(&mut memory, 5, &["a", "c"]).standby, Some(node_id("c")));
}

#[test]
fn a_standby_that_reboots_keeps_its_role_for_five_minutes() {
    let mut scene = Scene::copied();
    let mut memory = VolumeTimers::default();
    scene.pass(&mut memory, 1, &["a", "b", "c"]);
    scene.shut_down("c");
    scene.set_down("c");
    assert_eq!(scene.pass(&mut memory, 299, &["a", "b"]).standby, Some(node_id("c")));
    assert_eq!(scene.pass(&mut memory, 1, &["a", "b"]).standby, Some(node_id("b")));
}

#[test]
fn a_former_standby_takes_its_role_back_only_from_an_incomplete_replacement() {
    for (state, standby) in [(ReplicaState::Partial, "c"), (ReplicaState::Complete, "b")] {
        let mut scene = Scene::copied();
        scene.edit(|volume| {
            volume.standby = Some(node_id("b"));
            volume.standby_is_complete = false;
        });
        scene.has("b", state);
        assert_eq!(scene.settle().standby, Some(node_id(standby)), "{state:?}");
    }
}

#[test]
fn a_volume_fails_over_to_its_former_standby_while_that_copy_is_recent() {
    for (age, clears_at, primary) in [(4_000, 1, "c"), (4_000, 9, "c"), (31_000, 9, "a")] {
        let mut scene = Scene::copied();
        let mut description = Box::new(scene.view.node(node_id("a")).unwrap().description.clone());
        description.format_level = types::limits::FORMAT_LEVEL;
        let change = Change::DescribeNode { id: node_id("a"), description };
        apply(&mut scene.view, ChangeAuthor::Dispatch, change);

        let copy = scene.has("c", ReplicaState::Complete);
        copy.copy_age = Some(Millis(age));
        copy.primary_silence = Some(Millis::ZERO);
        copy.problem = Some("cannot write".into());
        assert_eq!(scene.settle().standby, Some(node_id("b")));

        let mut memory = VolumeTimers::default();
        for second in 1..=16 {
            let copy = scene.has("c", ReplicaState::Complete);
            copy.problem = (second < clears_at).then(|| "cannot write".into());
            copy.copy_age = Some(Millis(age + second * 1_000));
            copy.primary_silence = Some(Millis(second * 1_000));
            scene.pass(&mut memory, 1, &["b", "c"]);
        }
        scene.set_down("a");
        assert_eq!(scene.settle().primary, Some(node_id(primary)), "{age}");
    }
}

#[test]
fn a_standby_is_ready_only_after_a_sync_since_its_restart() {
    let mut scene = Scene::copied();
    scene.primary_reports(2_000);
    scene.primary_reports(2_000);
    for (copy_age, is_ready) in [(None, false), (Some(Millis(2_000)), true)] {
        let copy = scene.has("c", ReplicaState::Complete);
        copy.copy_age = copy_age;
        copy.primary_silence = Some(Millis::ZERO);
        let volume = scene.settle();
        assert_eq!(volumes::failover_risks(scene.input(), &volume).is_empty(), is_ready);
    }
}

#[test]
fn standbys_and_move_targets_pass_the_schedulers_filters() {
    for (rule, reason) in [("reserve.cpu=40", "resources"), ("port=80", "host port")] {
        let services = format!(
            "service db replicas=1 {rule}\n\
             service other replicas=1 {rule} label.shoal.follow-volume=off\n\
             task other.1 @c running"
        );
        let mut scene = Scene::new(&services, "copies=1");
        let other = scene.view.service(service_id("other")).unwrap().clone();
        let mut spec = ServiceSpec::clone(&other.spec);
        spec.task.container.mounts.clear();
        let expect = other.meta.spec_version;
        let change = Change::UpdateService { id: other.id, expect, spec: Arc::new(spec) };
        apply(&mut scene.view, ChangeAuthor::Api, change);
        scene.settle();
        scene.has("a", ReplicaState::Open);
        let volume = scene.settle();
        assert_eq!(volume.standby, Some(node_id("b")), "{rule}: c would be in another zone");
        let full = scene.view.node(node_id("c")).unwrap();
        let rejection = volumes::check_target(scene.input(), &volume, full).unwrap_err();
        assert!(rejection.contains(reason), "{rejection}");

        scene.edit(|volume| volume.standby = Some(node_id("c")));
        let mut memory = VolumeTimers::default();
        assert_eq!(scene.pass(&mut memory, 5, &["a", "b", "c"]).standby, Some(node_id("c")));
        assert_eq!(scene.pass(&mut memory, 7, &["a", "b", "c"]).standby, Some(node_id("b")));
    }
}

#[test]
fn the_only_manager_is_the_last_choice_as_standby() {
    let services = "node m ready role=manager label.zone=other\nservice db replicas=1";
    let mut scene = Scene::new(services, "copies=1");
    scene.report("m");
    scene.settle();
    scene.has("a", ReplicaState::Open);
    assert_eq!(scene.settle().standby, Some(node_id("c")));
    scene.edit(|volume| {
        volume.standby = Some(node_id("m"));
        volume.standby_is_complete = true;
    });
    let volume = scene.settle();
    assert!(status(scene.input(), &volume)[0].contains("add a worker"));
}

#[test]
fn a_volume_that_cannot_open_goes_back_only_to_intact_data() {
    let mut scene = Scene::copied();
    scene.has("a", ReplicaState::Open);
    let now = scene.now;
    scene.edit(|volume| {
        volume.handover = Some(types::VolumeHandover::new(node_id("a"), now, HandoverKind::Move));
        volume.primary = volume.standby.take();
        volume.standby_is_complete = false;
        volume.generation += 1;
        volume.phase = VolumePhase::Opening;
    });
    scene.has("c", ReplicaState::Complete).problem = Some("attribute is too large".into());
    scene.report("a").volumes.replicas[0].failure = Some("its disk is failing".into());
    assert_eq!(scene.settle().phase, VolumePhase::Opening);
    scene.report("a").volumes.replicas[0].failure = None;
    let volume = scene.settle();
    assert_eq!((volume.primary, volume.generation), (Some(node_id("a")), 3));
    assert!(volume.phase.admits_tasks() && volume.handover.unwrap().is_reverted);
}

#[test]
fn a_user_can_overrule_a_live_primary_only_if_it_is_impaired() {
    let mut scene = Scene::copied();
    scene.has("c", ReplicaState::Complete).copy_age = Some(Millis(1_000));
    let volume = scene.settle();
    assert!(volumes::check_start(scene.input(), &volume).unwrap_err().contains("volume move"));
    scene.has("a", ReplicaState::Open).problem = Some("cannot read".into());
    assert!(volumes::check_start(scene.input(), &volume).unwrap().is_some());
    scene.edit(|volume| volume.accepts_loss = true);
    assert_eq!(scene.settle().phase, VolumePhase::Missing);
    scene.has("a", ReplicaState::Open);
    assert_eq!(scene.settle().primary, Some(node_id("c")));
}

#[test]
fn an_empty_start_avoids_a_dead_disk() {
    for (problem, stays) in [(None, true), (Some("its disk is failing".to_owned()), false)] {
        let mut scene = Scene::new("service db replicas=1", "backup=/mnt");
        scene.settle();
        scene.has("a", ReplicaState::Open).failure = Some("missing".into());
        assert_eq!(scene.settle().phase, VolumePhase::Missing);
        scene.edit(|volume| volume.accepts_loss = true);
        let primary = scene.has("a", ReplicaState::Open);
        primary.failure = Some("missing".into());
        primary.problem = problem;
        let volume = scene.settle();
        assert_eq!(volume.handover.unwrap().kind, HandoverKind::Empty);
        assert_eq!(volume.primary == Some(node_id("a")), stays);
    }
}

#[test]
fn a_volumes_own_labels_forbid_scaling() {
    for (labels, is_allowed) in [(vec![], true), (vec![("shoal.copies", "1")], false)] {
        let mut scene = Scene::new("service db replicas=1", "");
        scene.report("a").volumes.local[0].labels =
            labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        scene.settle();
        let service = scene.view.service(service_id("db")).unwrap();
        let mode = types::ServiceMode::Replicated(2);
        let scaled = ServiceSpec { mode, ..ServiceSpec::clone(&service.spec) };
        assert_eq!(scene.view.check_scaling(service, &scaled).is_ok(), is_allowed);
        assert_eq!(scene.view.bound_volume(service, "data").unwrap().primary, Some(node_id("a")));
    }
}

#[test]
fn a_copy_from_before_a_restore_does_not_count() {
    let mut scene = Scene::copied();
    scene.edit(|volume| volume.phase = VolumePhase::Replacing);
    scene.settle();
    scene.edit(|volume| volume.phase = VolumePhase::Open);
    scene.has("a", ReplicaState::Open);
    assert!(!scene.settle().standby_is_complete);
    scene.has("a", ReplicaState::Open).copy_age = Some(Millis::ZERO);
    assert!(scene.settle().standby_is_complete);
}

#[test]
fn a_restored_cluster_does_not_start_on_data_that_a_standby_knows_to_be_old() {
    let mut scene = Scene::copied();
    scene.view = scene.view.restored(9, scene.now);
    scene.has("b", ReplicaState::Complete).generation = 2;
    assert_eq!(scene.settle().phase, VolumePhase::Missing);
    scene.now = scene.now + Millis::from_secs(7 * 3_600);
    let volume = scene.settle();
    assert!(status(scene.input(), &volume)[0].contains("b has a newer copy"));
    scene.edit(|volume| volume.accepts_loss = true);
    scene.has("a", ReplicaState::Open);
    let volume = scene.settle();
    assert_eq!((volume.primary, volume.generation), (Some(node_id("b")), 3));
}

#[test]
fn a_poor_standby_is_chosen_only_if_no_better_node_turns_up_soon() {
    for (later, standby) in [(["a", "m"], "m"), (["a", "b"], "b")] {
        let mut scene = Scene::new("node m ready role=manager\nservice db replicas=1", "copies=1");
        scene.settle();
        scene.monotonic.0 += 10_000;
        scene.has("a", ReplicaState::Open);
        let mut memory = VolumeTimers::default();
        assert_eq!(scene.pass(&mut memory, 2, &["a", "m"]).standby, None);
        assert_eq!(scene.pass(&mut memory, 2, &later).standby, Some(node_id(standby)));
    }
}

#[test]
fn a_wait_for_a_better_standby_starts_over_after_an_interruption() {
    let mut scene = Scene::new("node m ready role=manager\nservice db replicas=1", "copies=1");
    scene.settle();
    scene.monotonic.0 += 10_000;
    scene.has("a", ReplicaState::Open);
    let mut memory = VolumeTimers::default();
    assert_eq!(scene.pass(&mut memory, 2, &["a", "m"]).standby, None);
    scene.report("a").is_current = false;
    scene.pass(&mut memory, 60, &["m"]);
    assert_eq!(scene.pass(&mut memory, 2, &["a", "m"]).standby, None);
    assert_eq!(scene.pass(&mut memory, 2, &["a", "m"]).standby, Some(node_id("m")));
}

#[test]
fn a_rollback_of_the_primary_is_shown_until_the_retained_copy_is_gone() {
    let mut scene = Scene::copied();
    let retained = |name: &str, reason: RetainReason| LocalVolume {
        name: format!("{name}.kept-20261224-120312"),
        retained_reason: Some(reason),
        ..LocalVolume::default()
    };
    let rolled_back = RetainReason::rolled_back;
    for (local, is_shown) in [
        (retained("data", rolled_back()), true),
        (retained("data", "was replaced by its backup".into()), false),
        (retained("data", RetainReason { text: "reworded".into(), ..rolled_back() }), true),
        (retained("data", rolled_back().text.as_str().into()), false),
        (retained("data", RetainReason::from_parts(rolled_back().text, None)), true),
        (retained("other", rolled_back()), false),
    ] {
        scene.report("c").volumes.local = vec![local];
        let volume = scene.settle();
        let lines = volumes::explain(scene.input(), &volume).concat();
        assert_eq!(lines.contains("data.kept-20261224-120312 on c may be newer"), is_shown);
    }
}

#[test]
fn accepting_the_loss_warns_of_a_copy_that_is_not_verified() {
    let mut scene = Scene::stranded(16_000, 85_000);
    for (verified_age, warnings) in [(None, 1), (Some(Millis(90_000)), 0)] {
        scene.report("c").volumes.replicas[0].scrub =
            Some(ScrubStatus { verified_age, damaged_blocks: 0 });
        let volume = scene.settle();
        assert_eq!(volumes::start_warnings(scene.input(), &volume).len(), warnings);
    }
}

#[derive(Debug)]
struct DbIsSetAside;

impl PanicGuard for DbIsSetAside {
    fn run(&self, _: &Snapshot, _: &'static str, _: StoredObject, work: &mut dyn FnMut()) {
        work();
    }

    fn record(&self, _: &Snapshot, step: &'static str, _: StoredObject, error: Option<String>) {
        assert_eq!(error, None, "{step}");
    }

    fn failed_steps(&self, _: &Snapshot) -> Vec<FailedStep> {
        let object = service_id("db").into();
        vec![FailedStep { object, step: "orchestrator", error: "a bug".into() }]
    }
}

#[test]
fn a_failover_waits_while_no_task_could_start() {
    let mut scene = Scene::stranded(16_000, 20_000);
    scene.view = scene.view.with_guard(Some(Arc::new(DbIsSetAside)));
    let volume = scene.settle();
    assert_eq!(volume.primary, Some(node_id("a")));
    assert!(status(scene.input(), &volume)[0].contains("is set aside"));

    scene.view = scene.view.with_guard(None);
    assert_eq!(scene.settle().primary, Some(node_id("c")));
}

#[test]
fn the_status_says_what_accepting_the_loss_would_start_with() {
    let mut scene = Scene::stranded(16_000, 60_000);
    let volume = Volume { standby: Some(node_id("b")), ..scene.settle() };
    let line = status(scene.input(), &volume).concat();
    assert!(line.ends_with("--accept-loss` to use the older copy on c"), "{line}");

    scene.set_down("c");
    let line = status(scene.input(), &volume).concat();
    assert!(
        line.ends_with("to start with an empty volume; c is down, and may have a copy"),
        "{line}"
    );
    let warning = volumes::start_warnings(scene.input(), &volume).concat();
    assert!(warning.contains("starts empty; c is down"), "{warning}");
}

#[test]
fn a_move_does_not_hide_the_loss_of_the_failover_before_it() {
    let mut scene = Scene::stranded(16_000, 20_000);
    let mut volume = scene.settle();
    volume.handover = Some(types::VolumeHandover::new(node_id("c"), scene.now, HandoverKind::Move));

    let lines = volumes::explain(scene.input(), &volume).concat();
    assert!(lines.contains("writes may have been lost before that"), "{lines}");
    assert!(!lines.contains("nothing was lost"), "{lines}");
}
