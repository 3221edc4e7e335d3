//! Tests the table of labels: its spellings and its checks.

use super::LabelObject::{Node, Service, TaskContainer};
use super::definition::LabelValue;
use super::*;
use crate::limits::FORMAT_LEVEL;
use crate::{Mount, MountKind, ServiceMode, VolumeOptions, VolumePolicy};

fn pairs(labels: &[(&str, &str)]) -> Labels {
    labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn with(labels: &[(&str, &str)], mode: ServiceMode) -> ServiceSpec {
    let name = "web".to_owned();
    let mut spec = ServiceSpec { name, labels: pairs(labels), mode, ..ServiceSpec::default() };
    spec.task.container.image = "web:1".into();
    spec
}

fn mount(labels: Labels) -> Mount {
    Mount {
        kind: MountKind::Volume,
        source: "data".into(),
        target: "/data".into(),
        volume: Some(VolumeOptions { labels, ..VolumeOptions::default() }),
        ..Mount::default()
    }
}

fn respelled(key: &str, value: &str) -> Option<String> {
    let mut labels = pairs(&[(key, value)]);
    respell(find(key).unwrap().objects[0], &mut labels, None);
    labels.remove(key)
}

#[test]
fn extension_labels_are_parsed() {
    let spec = with(
        &[
            (DEPENDS_ON, "db, migrate:service_completed_successfully"),
            ("com.docker.stack.namespace", "shop"),
            (UPDATE_DEADLINE, "0"),
            (KEEP_FINISHED, "3"),
            (STOPPED, "true"),
        ],
        ServiceMode::Replicated(1),
    );
    assert_eq!(spec.validate_shoal_labels(), Ok(()));
    let waits = spec.dependencies();
    assert_eq!((waits[0].on, waits[1].on), (StartCondition::Healthy, StartCondition::Completed));
    assert_eq!(spec.dependency_candidates(&waits[0]).collect::<Vec<_>>(), ["shop_db", "db"]);
    assert_eq!((spec.update_deadline(), spec.kept_finished()), (None, (3, None)));
    assert!(spec.is_stopped() && !spec.rebalances());
    let plain = with(&[], ServiceMode::Replicated(1));
    assert_eq!(plain.update_deadline(), Some(limits::UPDATE_DEADLINE_DEFAULT));
}

#[test]
fn a_config_in_a_stack_is_never_an_import_record() {
    let mut labels = pairs(&[(IMPORT, "shop"), (IMPORT_PHASE, "moved")]);
    assert_eq!(import_progress(&labels), Some(("shop", "moved")));
    labels.insert(STACK.to_owned(), "shop".to_owned());
    assert_eq!(import_progress(&labels), None);
}

#[test]
fn errors_name_the_invalid_label() {
    for (label, value) in [
        (DEPENDS_ON, "db:ready"),
        (SCHEDULE, "daily"),
        (TIME_ZONE, "Berlin"),
        (UPDATE_DEADLINE, "5"),
        (REBALANCE, "yes"),
        (STOPPED, "1"),
        (KEEP_FINISHED, "-1"),
        (KEEP_FINISHED_FOR, "a day"),
    ] {
        let spec = with(&[(label, value)], ServiceMode::GlobalJob);
        assert_eq!(spec.validate_shoal_labels().unwrap_err().field, label);
    }
    let scheduled = with(&[(SCHEDULE, "@daily")], ServiceMode::Global);
    assert!(scheduled.validate_shoal_labels().unwrap_err().message.contains("only jobs"));
    assert_eq!(
        with(&[(SCHEDULE, "@daily")], ServiceMode::GlobalJob).validate_shoal_labels(),
        Ok(())
    );
}

#[test]
fn each_label_is_declared_once() {
    for label in all() {
        assert!(std::ptr::eq(find(label.name).unwrap(), label), "{}", label.name);
        assert!(!label.help().contains(['|', '\n']), "{}", label.name);
    }
    assert_eq!(find("shoal.secret-env.PASSWORD").unwrap().name, SECRET_ENV_PREFIX);
}

#[test]
fn the_store_checks_the_same_labels_as_released_managers() {
    let checked = |object| -> Vec<&str> {
        let is_checked = |it: &&Label| {
            checks::check_for_store(object, &pairs(&[(it.name, "in:valid")])).is_err()
        };
        all().filter(is_checked).map(|it| it.name).collect()
    };
    assert_eq!(
        checked(Service),
        [
            DEPENDS_ON,
            UPDATE_DEADLINE,
            REBALANCE,
            STOPPED,
            SCHEDULE,
            TIME_ZONE,
            KEEP_FINISHED,
            KEEP_FINISHED_FOR
        ]
    );
    assert_eq!(checked(TaskContainer), [ISOLATION_STOP]);
    assert_eq!(checked(Node), [DRAIN_DEADLINE, BUILDER, FLOATING_IP, WEB]);

    // A released manager would reject these entries, so this one must too.
    for label in [(STOPPED, "on"), (UPDATE_DEADLINE, "1d"), (KEEP_FINISHED_FOR, "off")] {
        assert!(with(&[label], ServiceMode::GlobalJob).validate(FORMAT_LEVEL).is_err());
    }
}

#[test]
fn every_switch_takes_both_pairs_of_words() {
    for label in all() {
        let (on, off) = match label.value {
            LabelValue::Switch(on, off) => (on, off),
            LabelValue::SwitchOr(_) => ("true", "false"),
            _ => continue,
        };
        for (word, stored) in [("true", on), ("on", on), ("false", off), ("off", off)] {
            assert_eq!(respelled(label.name, word), Some(stored.to_owned()));
            assert_eq!(label.check(stored), Ok(()));
        }
        assert!(label.check("yes").is_err(), "{}", label.name);
    }
}

#[test]
fn new_spellings_are_stored_in_the_released_ones() {
    for (key, value, stored) in [
        (REBALANCE, "on", Some("auto")),
        (USERNS, "off", Some("host")),
        (WEB, "off", Some("false")),
        (COPIES, "off", Some("0")),
        (UPDATE_DEADLINE, "off", Some("0")),
        (SLEEP_AFTER, "1d", Some("24h")),
        (KEEP_FINISHED_FOR, "7d", Some("168h")),
        (REMOVE_DOWN_NODES, "1d30m", Some("24h30m0s")),
        (ISOLATION_STOP, "0.5d", Some("12h")),
        (CANARY, "25% for 2d", Some("25% for 48h")),
        (HTTP_RATE_LIMIT, "100/d burst 5", Some("100/24h burst 5")),
        (CANARY, "off", None),
        (SCHEDULE, "off", None),
        (HTTP, "off", None),
    ] {
        assert_eq!(respelled(key, value), stored.map(str::to_owned), "{key}");
        assert_eq!(stored.map_or(Ok(()), |it| find(key).unwrap().check(it)), Ok(()));
    }
}

#[test]
fn names_counts_and_released_spellings_stay_as_they_are() {
    let names = [HTTP_AUTH, HTTP_CERT, HTTP_CLIENTS, BACKUP_SECRET, ACME_EAB, TRAEFIK_FILE, SITE];
    let others = [
        ("shoal.secret-env.PW", "off"),
        (BACKUP_KEEP, "7d 4w 12m"),
        (PRE_DEPLOY, "sleep 1d"),
        (PRE_DEPLOY, "false"),
        (SLEEP_AFTER, "90m"),
    ];
    for (key, value) in names.map(|key| (key, "off")).into_iter().chain(others) {
        assert_eq!(respelled(key, value), Some(value.to_owned()), "{key}");
    }
}

#[test]
fn a_stored_value_that_was_ignored_never_starts_to_take_effect() {
    let stored = pairs(&[(RELAY, "on")]);
    let mut labels = stored.clone();
    respell(Node, &mut labels, Some(&stored));
    assert_eq!(labels, stored);

    let labels = [(HTTP, "a.test"), (SLEEP_AFTER, "1d"), (SHARED, "on"), (REQUEST_ALERTS, "off")];
    let stored = with(&labels, ServiceMode::Replicated(1));
    let mut spec = stored.clone();
    spec.respell_labels(Some(&stored));
    assert_eq!(spec, stored);
    assert!(spec.sleep_after().is_none() && !is_shared(&spec.labels));
}

#[test]
fn a_mount_turns_backups_off_with_one_word() {
    let mut spec = with(&[], ServiceMode::Replicated(1));
    spec.task.container.mounts.push(mount(pairs(&[(BACKUP, "off"), (BACKUP_KEEP, "7d")])));
    spec.respell_labels(None);

    let labels = spec.task.container.mounts[0].volume_labels();
    assert_eq!(*labels, pairs(&[(COPIES, "0")]));
    assert_eq!(VolumePolicy::parse(labels), Ok(VolumePolicy::default()));
}

#[test]
fn a_misspelled_site_is_rejected_unless_the_node_has_it_already() {
    for (value, is_valid) in
        [("none", true), ("eu-west.1", true), ("None", false), ("", false), ("a b", false)]
    {
        let labels = pairs(&[(SITE, value)]);
        assert_eq!(check_changed(Node, &labels, &Labels::new()).is_ok(), is_valid, "{value}");
        assert_eq!(check_changed(Node, &labels, &labels), Ok(()));
    }
}

#[test]
fn generated_durations_keep_their_length_when_respelled() {
    let mut random = base::IdGenerator::new(1);
    let label = find(KEEP_FINISHED_FOR).unwrap();
    for _ in 0..2_000 {
        let [days, tenths, minutes] = [400, 10, 3].map(|limit| random.random_below(limit));
        let stored = label.stored_spelling(&format!("{days}.{tenths}d{minutes}m")).unwrap();

        let seconds = days * 86_400 + tenths * 8_640 + minutes * 60;
        assert_eq!(parse_go_duration(&stored), Ok(Millis::from_secs(seconds)), "{stored}");
        assert_eq!(label.stored_spelling(&stored), Some(stored));
    }
}
