//! Tests the delivery labels' values and combinations.

use base::Millis;

use super::*;
use crate::replay::Gate;
use crate::web::{HTTP, HTTP_PREVIEW};
use crate::{Mount, MountKind, ServiceMode, ServiceSpec};

fn with(labels: &[(&str, &str)]) -> ServiceSpec {
    let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    let mut spec =
        ServiceSpec { name: "web".into(), labels: labels.collect(), ..Default::default() };
    spec.task.container.image = "web:1".into();
    spec
}

#[test]
fn valid_labels_are_read_and_need_the_format_level() {
    let spec = with(&[
        (HTTP, "shop.test"),
        (HTTP_PREVIEW, "next.test"),
        (PRE_DEPLOY, "[ -f done ] || migrate"),
        (CANARY, "25% for 10m"),
        (SCALE, "2-10 requests=20"),
        (SLEEP_AFTER, "15m"),
    ]);
    assert_eq!(spec.validate_delivery(None), Ok(()));

    assert_eq!(spec.pre_deploy().unwrap(), ["/bin/sh", "-c", "[ -f done ] || migrate"]);
    assert_eq!(parse_command(r#"[ "migrate", "up" ]"#).unwrap(), ["migrate", "up"]);
    assert_eq!(spec.canary().unwrap().tasks(5), 2);
    assert_eq!(spec.scale_policy().unwrap().target, ScaleTarget::Requests(20));
    assert_eq!(spec.sleep_after(), Some(Millis::from_secs(900)));
}

#[test]
fn an_invalid_label_is_rejected_unless_it_was_already_stored() {
    for (label, value) in [
        (PRE_DEPLOY, " "),
        (PRE_DEPLOY, "['migrate']"),
        (CANARY, "yes"),
        (CANARY, "101% manual"),
        (BLUE_GREEN, "keep 0s"),
        (HTTP_PREVIEW, "next.test"),
        (SCALE, "0-3 requests=1"),
        (SCALE, "1-3 cpu=70%"),
        (SLEEP_AFTER, "15m"),
        ("shoal.secret-env.PASSWORD", "pw"),
    ] {
        let spec = with(&[(label, value)]);
        assert_eq!(spec.validate_delivery(None).unwrap_err().field, label);
        assert_eq!(spec.validate_delivery(Some(&spec)), Ok(()));
        assert_eq!(spec.validate(Gate::Delivery.level()), Ok(()));
    }
}

#[test]
fn a_canary_needs_tasks_that_can_run_side_by_side() {
    let plain = with(&[(CANARY, "1 manual")]);
    let global = ServiceSpec { mode: ServiceMode::Global, ..plain.clone() };
    let mut fenced = plain.clone();
    fenced.task.container.labels.insert(crate::labels::ISOLATION_STOP.into(), "30s".into());

    for spec in [global, fenced, with(&[(CANARY, "1 manual"), (BLUE_GREEN, "keep 1m")])] {
        assert!(spec.validate_delivery(Some(&plain)).is_err());
        assert_eq!(spec.canary(), None);
    }
}

#[test]
fn a_local_volume_is_rejected_with_any_replica_count() {
    for label in [(SCALE, "1-3 requests=5"), (CANARY, "1 manual"), (BLUE_GREEN, "keep 1m")] {
        for replicas in 0..=2 {
            let mut spec = with(&[(HTTP, "shop.test"), label]);
            spec.mode = ServiceMode::Replicated(replicas);
            spec.task.container.mounts.push(Mount {
                kind: MountKind::Volume,
                source: "data".into(),
                target: "/data".into(),
                ..Mount::default()
            });
            assert_eq!(spec.validate_delivery(None).unwrap_err().field, label.0);

            spec.labels.insert("shoal.follow-volume".into(), "off".into());
            assert_eq!(spec.validate_delivery(None), Ok(()));
        }
    }
}

#[test]
fn generated_values_are_accepted_exactly_within_their_ranges() {
    let mut random = base::IdGenerator::new(1);
    for _ in 0..2_000 {
        let [a, b, c] = [(); 3].map(|()| random.random_below(120));

        let policy = ScalePolicy { min: a, max: b, target: ScaleTarget::Cpu(c) };
        let wanted = ((1..=b).contains(&a) && c > 0).then_some(policy);
        assert_eq!(ScalePolicy::parse(&format!(" {a}-{b}  cpu={c}%")).ok(), wanted);

        let canary = Canary::parse(&format!("{a}% for {b}s")).ok();
        assert_eq!(canary.is_some(), (1..=100).contains(&a) && b > 0);
        assert!(canary.is_none_or(|canary| (c.min(1)..=c).contains(&canary.tasks(c))));
    }
}
