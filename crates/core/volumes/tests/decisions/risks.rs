//! The answer to whether a volume's tasks would survive the loss of their node.

use types::{FailoverRisk, LossGuard, ScrubStatus, VolumeCondition};
use volumes::{condition, failover_risks};

use super::*;

impl Scene {
    /// Node c could take over now.
    pub(super) fn ready() -> Self {
        let mut scene = Self::copied();
        scene.primary_reports(2_000);
        scene.primary_reports(2_000);
        scene.has_fresh_copy("c");
        scene
    }

    pub(super) fn has_fresh_copy(&mut self, node: &str) -> &mut ReplicaReport {
        let copy = self.has(node, ReplicaState::Complete);
        copy.copy_age = Some(Millis(2_000));
        copy.primary_silence = Some(Millis::ZERO);
        copy
    }

    pub(super) fn drain(&mut self, node: &str) {
        let node = self.view.node(node_id(node)).unwrap().clone();
        let spec =
            types::NodeSpec { availability: types::Availability::Drain, ..node.spec.clone() };
        let change = Change::UpdateNode { id: node.id, expect: node.meta.spec_version, spec };
        apply(&mut self.view, ChangeAuthor::Api, change);
    }

    fn risks(&self) -> Vec<FailoverRisk> {
        failover_risks(self.input(), self.view.volume("data").unwrap())
    }
}

type Defect<'a> = &'a dyn Fn(&mut ReplicaReport);

#[test]
fn each_defect_of_the_standby_is_a_risk() {
    assert_eq!(Scene::ready().risks(), []);

    let stale = |age| FailoverRisk::Stale { age: Millis(age), limit: Millis(30_000) };
    let damage = ScrubStatus { verified_age: None, damaged_blocks: 2 };
    let cases: [(Defect<'_>, FailoverRisk); 7] = [
        (&|copy| copy.state = ReplicaState::Partial, FailoverRisk::Incomplete),
        // The task could keep writing until the limit is passed.
        (&|copy| copy.copy_age = Some(Millis(26_000)), stale(26_000)),
        (&|copy| copy.copy_age = None, FailoverRisk::Unconfirmed),
        (&|copy| copy.primary_silence = Some(Millis(4_000)), FailoverRisk::Unconfirmed),
        (&|copy| copy.scrub = Some(damage), FailoverRisk::Damaged { blocks: 2 }),
        (
            &|copy| copy.problem = Some("full".into()),
            FailoverRisk::StandbyBlocked("c: full".into()),
        ),
        (&|copy| copy.missing_image = Some("db".into()), FailoverRisk::MissingImage("db".into())),
    ];
    for (change, expected) in cases {
        let mut scene = Scene::ready();
        change(scene.has_fresh_copy("c"));
        assert_eq!(scene.risks(), [expected]);
    }
}

#[test]
fn a_standby_that_is_drained_or_down_is_a_risk() {
    let mut scene = Scene::ready();
    scene.drain("c");
    assert_eq!(scene.risks(), [FailoverRisk::Unfit("it does not accept tasks")]);
    scene.set_down("c");
    assert_eq!(scene.risks(), [FailoverRisk::StandbyDown]);
}

#[test]
fn the_tasks_of_one_primary_have_to_fit_on_their_standby_together() {
    for (cores, is_crowded) in [(1, false), (3, true)] {
        let service = |name: &str| {
            format!(
                "service {name} mount={name} reserve.cpu={cores}\n\
                 volume {name} @a for={name} standby=b shoal.copies=1\n"
            )
        };
        let lines =
            format!("node a ready cpu=8\nnode b ready cpu=4\n{}{}", service("x"), service("y"));
        let scene = Scene { view: fixture(&lines).view, ..Scene::new("", "") };
        let risks = failover_risks(scene.input(), scene.view.volume("x").unwrap());
        assert_eq!(risks.iter().any(|it| matches!(it, FailoverRisk::Unfit(_))), is_crowded);
    }
}

#[test]
fn without_the_guard_the_whole_lease_counts_as_lost() {
    let mut scene = Scene::ready();
    scene.edit(|volume| volume.loss_guard = LossGuard::Requested);
    scene.has("a", ReplicaState::Open);
    assert_eq!(scene.risks(), []);
    scene.has_fresh_copy("c").copy_age = Some(Millis(9_000));
    assert_eq!(scene.risks(), [FailoverRisk::Unguarded]);
}

#[test]
fn a_volume_that_cannot_leave_a_drained_node_says_so() {
    let mut scene = Scene::new("service db\ntask db.1 @a running", "");
    let volume = scene.settle();
    for (node, expected) in [("a", None), ("b", None), ("c", Some(VolumeCondition::CannotLeave))] {
        scene.drain(node);
        assert_eq!(condition(scene.input(), &volume), expected);
    }
}

#[test]
fn a_loss_says_whether_the_copy_was_verified() {
    for verified_age in [None, Some(Millis(60_000))] {
        let mut scene = Scene::stranded(16_000, 20_000);
        let scrub = ScrubStatus { verified_age, damaged_blocks: 0 };
        scene.report("c").volumes.replicas[0].scrub = Some(scrub);
        assert_eq!(scene.settle().losses[0].is_unverified, verified_age.is_none());
    }
}
