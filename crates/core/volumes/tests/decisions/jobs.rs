//! Schedules, retries, empty starts, and the steps of a restore.

use types::{JobFindings, JobOutcome, PruneResult, RepositoryId, VolumeJob};
use volumes::{JobRefusal, JobRequest, request_job};

use super::*;

const DAY: u64 = 86_400;
const RESTORE: VolumeAction = VolumeAction::Restore { at: None, name: None };

impl Scene {
    /// Node a has these volumes of one task, and each has been backed up once.
    fn backed_up(names: &[&str], labels: &str) -> Self {
        let mut scene = Self::new("service db replicas=1", labels);
        scene.now = scene.now + Millis::from_secs(3_600);
        let service = scene.view.service(service_id("db")).unwrap().clone();
        let mut spec = ServiceSpec::clone(&service.spec);
        let mount = spec.task.container.mounts.remove(0);
        let named = |name: &&str| Mount {
            source: (*name).into(),
            target: format!("/{name}"),
            ..mount.clone()
        };
        spec.task.container.mounts = names.iter().map(named).collect();
        let expect = service.meta.spec_version;
        apply(
            &mut scene.view,
            ChangeAuthor::Api,
            Change::UpdateService { id: service.id, expect, spec: spec.into() },
        );
        for node in ["a", "b", "c"] {
            scene.report(node).volumes.runs_group_jobs = true;
        }
        scene.report_open("a", names);
        scene.settle();
        scene.report_open("a", names);
        scene.request(VolumeAction::Backup).unwrap();
        scene.finish("a", Ok(()), JobFindings { data_created: Some(Timestamp(1)), ..found("one") });
        scene
    }

    /// The node reports these volumes as open, in their present generations.
    fn report_open(&mut self, node: &str, names: &[&str]) {
        let volumes: Vec<_> =
            names.iter().filter_map(|name| self.view.volume(name).cloned()).collect();
        let report = self.report(node);
        let local = |name: &&str| LocalVolume { name: (*name).into(), ..LocalVolume::default() };
        report.volumes.local = names.iter().map(local).collect();
        report.seen = volumes.iter().map(|item| (item.id, item.version)).collect();
        let open = |item: &Arc<Volume>| {
            ReplicaReport::new(item.id, item.name.clone(), item.generation, ReplicaState::Open)
        };
        report.volumes.replicas = volumes.iter().map(open).collect();
    }

    fn request(&mut self, action: VolumeAction) -> Result<VolumeJob, JobRefusal> {
        let volume = self.settle();
        let members = request_job(self.input(), &volume, &JobRequest::new(action))?;
        let job = members[0].job.clone().unwrap();
        for member in members {
            apply(&mut self.view, ChangeAuthor::Api, Change::SetVolume(Box::new(member)));
        }
        Ok(job)
    }

    /// The node reports this for each volume that has a job.
    fn report_outcome(&mut self, node: &str, outcome: &JobOutcome) -> Volume {
        for volume in self.view.clone().volumes() {
            let Some(job) = &volume.job else { continue };
            let replicas = &mut self.report(node).volumes.replicas;
            let known = replicas.extract_if(.., |item| item.id == volume.id).next();
            let none = ReplicaReport::new(volume.id, volume.name.clone(), 0, ReplicaState::Partial);
            let outcome = Some(JobOutcome { number: job.number, ..outcome.clone() });
            replicas.push(ReplicaReport { outcome, ..known.unwrap_or(none) });
        }
        self.settle()
    }

    fn finish(&mut self, node: &str, result: Result<(), &str>, findings: JobFindings) -> Volume {
        let result = result.map(|()| "done".to_owned()).map_err(str::to_owned);
        self.report_outcome(node, &JobOutcome { findings, ..JobOutcome::new(0, result) })
    }

    fn fetch(&mut self, node: &str) -> Volume {
        self.report_outcome(
            node,
            &JobOutcome { is_fetched: true, ..JobOutcome::new(0, Ok(String::new())) },
        )
    }

    /// The action that is under way so much later.
    fn after(&mut self, seconds: u64) -> Option<VolumeAction> {
        self.now = self.now + Millis::from_secs(seconds);
        self.settle().job.map(|job| job.action)
    }

    fn lose(&mut self, node: &str, silence: u64) {
        self.monotonic.0 += silence;
        self.facts.reports.remove(&node_id(node));
        let status = NodeStatus { state: NodeState::Down, ..NodeStatus::default() };
        apply(
            &mut self.view,
            ChangeAuthor::Dispatch,
            Change::SetNodeStatus { id: node_id(node), status },
        );
        for other in ["b", "c"] {
            self.report(other);
        }
    }

    fn status_text(&mut self) -> String {
        let volume = self.settle();
        status(self.input(), &volume).join("; ")
    }

    fn phases(&self) -> Vec<VolumePhase> {
        self.view.volumes().map(|volume| volume.phase).collect()
    }
}

fn found(id: &str) -> JobFindings {
    JobFindings { repository: Some(RepositoryId::new("/mnt", id)), ..JobFindings::default() }
}

#[test]
fn a_failed_backup_is_retried_with_growing_pauses_and_stays_visible() {
    let mut scene = Scene::backed_up(&["data"], "backup=/mnt/");
    assert_eq!(scene.settle().backups.repository_at("/mnt/"), Some("one"));
    assert_eq!(scene.after(DAY), Some(VolumeAction::Backup));
    for pause in [10, 20, 40] {
        scene.finish("a", Err("down"), JobFindings::default());
        assert_eq!([scene.after(pause - 1), scene.after(1)], [None, Some(VolumeAction::Backup)]);
    }
    scene.finish("a", Err("down"), JobFindings::default());
    scene.request(VolumeAction::Verify).unwrap();
    scene.finish("a", Ok(()), JobFindings::default());
    assert_eq!(scene.status_text(), "not backed up: down");
    scene.after(80);
    scene.finish("a", Ok(()), found("one"));
    assert_eq!((scene.status_text(), scene.after(600)), (String::new(), None));
}

#[test]
fn no_backup_is_scheduled_after_an_empty_start_until_a_user_restores_or_backs_up() {
    for action in [RESTORE, VolumeAction::Backup] {
        let mut scene = Scene::backed_up(&["data"], "backup=/mnt");
        scene.lose("a", 20_000);
        let accepted = Volume { accepts_loss: true, ..scene.settle() };
        apply(&mut scene.view, ChangeAuthor::Api, Change::SetVolume(Box::new(accepted)));
        let node = scene.settle().primary.map(|node| scene.view.node_name(node)).unwrap();
        scene.report_open(&node, &["data"]);
        assert_eq!(scene.after(3 * DAY), None);
        assert!(scene.status_text().contains("backups are paused"));
        scene.request(action.clone()).unwrap();
        scene.finish(&node, Err("down"), JobFindings::default());
        assert_eq!(scene.after(DAY), None);
        scene.request(action.clone()).unwrap();
        let volume = scene.finish(&node, Ok(()), JobFindings::default());
        assert_eq!(volume.backups.empty_start.is_some(), action == VolumeAction::Backup);
        assert_eq!(scene.after(DAY), Some(VolumeAction::Backup));
        assert_eq!(scene.settle().backups.empty_start, None);
    }
}

#[test]
fn a_volume_that_was_created_again_counts_as_an_empty_start() {
    let mut scene = Scene::backed_up(&["data"], "backup=/mnt");
    scene.after(DAY);
    scene.finish(
        "a",
        Err("new"),
        JobFindings { data_created: Some(Timestamp(2)), ..JobFindings::default() },
    );
    assert_eq!(scene.after(DAY), None);
    assert!(scene.status_text().starts_with("backups are paused"));
}

#[test]
fn the_tasks_of_a_group_stop_only_once_its_backups_are_fetched() {
    use VolumePhase::{Open, Replacing};
    let mut scene = Scene::backed_up(&["data", "log"], "backup=/mnt");
    assert_eq!(scene.request(RESTORE).unwrap().group.len(), 2);
    assert_eq!(scene.request(RESTORE), Err(JobRefusal::Busy));
    scene.finish("a", Err("damaged"), JobFindings::default());
    assert_eq!(scene.phases(), [Open, Open]);
    scene.request(RESTORE).unwrap();
    scene.settle();
    assert_eq!(scene.phases(), [Open, Open]);
    scene.fetch("a");
    assert_eq!(scene.phases(), [Replacing, Replacing]);
    scene.finish("a", Ok(()), JobFindings::default());
    assert_eq!(scene.phases(), [Open, Open]);
}

#[test]
fn a_lost_volume_changes_its_node_only_with_fetched_data_and_is_never_open_without_it() {
    let mut scene = Scene::backed_up(&["data"], "backup=/mnt");
    scene.lose("a", 5_000);
    assert_eq!(scene.request(VolumeAction::Backup), Err(JobRefusal::NotReady));
    let node = scene.request(RESTORE).map(|job| scene.view.node_name(job.node)).unwrap();
    assert_eq!(
        scene.finish(&node, Err("damaged"), JobFindings::default()).primary,
        Some(node_id("a"))
    );
    scene.request(RESTORE).unwrap();
    assert_eq!(scene.fetch(&node).generation, 1, "its task may still be running");
    scene.lose("a", 15_000);
    let volume = scene.settle();
    assert_eq!((volume.primary, volume.phase), (Some(node_id(&node)), VolumePhase::Replacing));
    let volume = scene.finish(&node, Err("cannot rename"), JobFindings::default());
    assert_eq!((volume.phase, volume.backups.empty_start), (VolumePhase::Missing, None));
}

#[test]
fn a_node_of_an_earlier_release_gets_only_jobs_that_it_knows() {
    let mut scene = Scene::backed_up(&["data", "log"], "backup=/mnt");
    scene.report("a").volumes.runs_group_jobs = false;
    assert!(matches!(scene.request(VolumeAction::Verify), Err(JobRefusal::Impossible(_))));
    assert_eq!(scene.request(RESTORE).unwrap().group, []);
    assert_eq!(scene.settle().phase, VolumePhase::Replacing);
}

#[test]
fn a_blocked_prune_is_retried_and_shown_once_it_is_overdue() {
    let mut scene = Scene::backed_up(&["data"], "backup=/mnt,backup-schedule=@yearly");
    let pruned = |result| JobFindings { prune: Some(result), ..JobFindings::default() };
    scene.request(VolumeAction::Backup).unwrap();
    scene.finish("a", Ok(()), pruned(PruneResult::Busy));
    assert_eq!(
        (scene.status_text(), scene.after(7 * 3_600)),
        (String::new(), Some(VolumeAction::Prune))
    );
    scene.finish("a", Err("locked"), pruned(PruneResult::Busy));
    assert!(scene.status_text().starts_with("pruning is overdue"));
    assert_eq!(scene.after(20), Some(VolumeAction::Prune));
    scene.finish("a", Ok(()), pruned(PruneResult::Done));
    assert_eq!((scene.status_text(), scene.after(DAY)), (String::new(), None));
}

#[test]
fn verification_follows_its_schedule_and_a_failure_keeps_the_last_success() {
    let labels = "backup=/mnt,backup-schedule=@yearly,backup-verify-schedule=@daily";
    let mut scene = Scene::backed_up(&["data"], labels);
    assert_eq!(scene.after(0), Some(VolumeAction::Verify));
    let verified = scene.finish("a", Ok(()), JobFindings::default()).backups.verified;
    assert_eq!(verified, Some(scene.now));
    assert_eq!([scene.after(60), scene.after(DAY)], [None, Some(VolumeAction::Verify)]);
    assert_eq!(
        scene.finish("a", Err("corrupt"), JobFindings::default()).backups.verified,
        verified
    );
    assert_eq!(scene.status_text(), "not verified: corrupt");
}

#[test]
fn a_scheduled_verification_gives_way_to_a_move_and_to_a_restore() {
    let verifying = || Scene::backed_up(&["data"], "backup=/mnt,backup-verify-schedule=@daily");
    let mut scene = verifying();
    let moving = Volume { target: Some(node_id("b")), ..scene.settle() };
    assert_eq!(moving.job.as_ref().map(|job| &job.action), Some(&VolumeAction::Verify));
    apply(&mut scene.view, ChangeAuthor::Api, Change::SetVolume(Box::new(moving)));
    let volume = scene.settle();
    assert_eq!((volume.phase, volume.backups.verify.error), (VolumePhase::CatchingUp, None));
    assert_eq!(verifying().request(RESTORE).unwrap().action, RESTORE);
}

#[test]
fn a_restore_waits_to_see_whether_a_silent_node_is_down() {
    let mut scene = Scene::backed_up(&["data"], "backup=/mnt");
    scene.monotonic.0 += 10_000;
    assert_eq!(scene.request(RESTORE), Err(JobRefusal::Busy));
}

#[test]
fn a_move_waits_a_minute_for_a_backup_and_for_ever_for_a_restore() {
    for (action, phase) in
        [(VolumeAction::Backup, VolumePhase::CatchingUp), (RESTORE, VolumePhase::Open)]
    {
        let mut scene = Scene::backed_up(&["data"], "backup=/mnt");
        scene.request(action.clone()).unwrap();
        scene.edit(|volume| volume.target = Some(node_id("b")));
        let mut memory = VolumeTimers::default();
        assert!(scene.pass(&mut memory, 60, &["a", "b"]).job.is_some());
        let volume = scene.pass(&mut memory, 1, &["a", "b"]);
        assert_eq!(volume.phase, phase);
        let is_shown = scene.status_text().contains("not backed up: it was interrupted by a move");
        assert_eq!(is_shown, action == VolumeAction::Backup);
    }
}

#[test]
fn a_cancelled_backup_ends_for_its_whole_group_and_waits_for_its_schedule() {
    let mut scene = Scene::backed_up(&["data", "log"], "backup=/mnt");
    assert_eq!(scene.after(DAY), Some(VolumeAction::Backup));
    let volume = scene.settle();
    let members = volumes::cancel_job(scene.input(), &volume);
    assert_eq!(members.len(), 2);
    for member in members {
        apply(&mut scene.view, ChangeAuthor::Api, Change::SetVolume(Box::new(member)));
    }
    assert_eq!(scene.after(600), None);
    assert_eq!(scene.status_text(), "not backed up: cancelled by a user");
    scene.request(RESTORE).unwrap();
    let volume = scene.settle();
    assert_eq!(volumes::cancel_job(scene.input(), &volume), []);
}

#[test]
fn the_repository_of_an_earlier_target_is_still_expected_there() {
    let mut state = Scene::backed_up(&["data"], "backup=/mnt").settle().backups;
    state.set_repository(&RepositoryId::new("/other", "two"));
    assert_eq!(state.expected_repository("/mnt/"), Some("one"));
    assert_eq!(state.repository_at("/mnt"), None);
    state.set_repository(&RepositoryId::new("/mnt", "accepted"));
    assert_eq!(state.earlier_repositories, [RepositoryId::new("/other", "two")]);
    for number in 0..20 {
        state.set_repository(&RepositoryId::new(&format!("/{number}"), "id"));
    }
    assert_eq!(state.earlier_repositories.len(), 8);
}
