//! A repeated update tries what has failed. Neither a periodic run nor an eviction is a failure.

use base::Millis;
use state::{Change, ChangeAuthor};
use testkit::{apply, fixture, node_id, print_plan};
use types::{RestartCondition, TaskState, UpdateConfig, UpdateState};

use super::holds::scene::Scene;
use super::{decided, plan};

#[test]
fn a_repeated_update_stops_no_serving_task_until_the_failed_slot_has_passed() {
    let conditions = [RestartCondition::Any, RestartCondition::None];
    for (condition, replicas) in conditions.into_iter().flat_map(|it| [(it, 4), (it, 1)]) {
        let mut scene = Scene::with(&format!("replicas={replicas}"), &[]);
        scene.edit(|spec| {
            let delay = Millis::from_secs(600).into();
            spec.update = Some(UpdateConfig { delay, monitor: delay, ..UpdateConfig::default() });
        });
        scene.edit(|spec| {
            spec.task.container.image = "v2".into();
            spec.task.restart.condition = condition;
        });

        for parallelism in [2, 3] {
            scene.end(scene.replicas("v2")[0], TaskState::Failed);
            assert_eq!(scene.web().update.as_ref().unwrap().state, UpdateState::Paused);

            scene.edit(|spec| spec.update.as_mut().unwrap().parallelism = parallelism);
            let counts = [scene.replicas("v1").len(), scene.replicas("v2").len()];
            assert_eq!(counts, [replicas - 1, 1], "{condition:?}");
        }
    }
}

#[test]
fn a_run_that_exits_with_0_keeps_an_explicit_delay() {
    let after_exit = |settings: &str| {
        decided(&format!(
            "now 12:00:00
             node a ready
             service web replicas=1 {settings}
             tally web.1 attempts=5 resume=11:59:50
             task web.1 @a complete age=10s exit=0"
        ))
    };
    assert!(after_exit("delay=4s").contains("resume=12:00:04"));
    assert!(after_exit("").contains("resume=12:00:40"));
    assert!(after_exit("delay=4s label.shoal.http=a.test:80").contains("resume=12:00:32"));
}

#[test]
fn a_constraint_that_was_added_later_evicts_a_task_when_its_node_changes() {
    let mut scene = fixture(
        "now 12:00:00
         node a ready label.zone=x
         service web replicas=1
         change web constraint=node.labels.zone==x
         task web.1 @a running rev=old",
    );
    let node = scene.view.node(node_id("a")).unwrap();
    let spec = types::NodeSpec { labels: types::Labels::new(), ..node.spec.clone() };
    let change = Change::UpdateNode { id: node.id, expect: node.meta.spec_version, spec };
    apply(&mut scene.view, ChangeAuthor::Api, change);

    let decided = print_plan(&scene.view, &plan(&scene.view, scene.now));
    assert!(decided.contains("shutdown web.1") && !decided.contains("updating"), "{decided}");
}
