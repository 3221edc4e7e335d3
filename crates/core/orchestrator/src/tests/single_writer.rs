//! Data gets a second writer only if the user has declared that, and never on a protected volume.

use testkit::fixture;

use super::decided;
use crate::writer_warnings;

const PROTECTIONS: [&str; 2] = ["shoal.copies=1", "shoal.backup=/backups"];
const UPDATE: &str = "service web mount=data update.order=start-first
     change web image=nginx:2
     task web.1 @a running rev=old";

fn cluster(lines: &str, label: &str) -> String {
    format!("now 12:00:00\nnode a ready\n{lines}\nvolume data @a for=web {label}")
}

#[test]
fn a_start_first_update_stops_first() {
    for label in PROTECTIONS {
        let plan = decided(&cluster(UPDATE, label));
        assert!(plan.contains("create web.1 ready"), "{plan}");

        let prepared = format!("{UPDATE}\ntask web.1 @a ready desired=ready age=1s");
        let plan = decided(&cluster(&prepared, label));
        assert!(plan.contains("shutdown web.1") && !plan.contains("running web.1"), "{plan}");
    }
}

#[test]
fn other_volumes_and_read_only_mounts_still_start_first() {
    let read_only = UPDATE.replace("mount=data", "mount=data:ro");
    for text in [cluster(UPDATE, ""), cluster(&read_only, "shoal.copies=1")] {
        let plan = decided(&text);
        assert!(plan.contains("create web.1 running") && !plan.contains("shutdown"), "{plan}");
    }
}

#[test]
fn a_task_waits_for_every_kind_of_predecessor_however_long_it_takes() {
    for predecessor in [
        "task web.1 @a STATE desired=shutdown age=900s",
        "task web.2 @a STATE desired=remove age=900s",
        "service old mount=data\ntask old.1 @a STATE\ngone old",
    ] {
        let plan = |state: &str, more: &str| {
            let lines = format!("service web mount=data\n{predecessor}\n{more}");
            decided(&cluster(&lines.replace("STATE", state), "shoal.copies=1"))
        };
        assert!(plan("running", "").contains("create web.1 ready"), "{predecessor}");
        assert!(plan("shutdown", "").contains("create web.1 running"), "{predecessor}");

        let prepared = "task web.1 @a ready desired=ready age=600s";
        assert!(!plan("running", prepared).contains("running web.1"), "{predecessor}");
        assert!(plan("shutdown", prepared).contains("running web.1"), "{predecessor}");
    }
}

#[test]
fn a_renamed_service_waits_for_its_old_self_on_any_volume() {
    for (options, slots) in [("", "web.1"), ("replicas=3", "web.1..3")] {
        let plan = |state: &str| {
            let old = format!("service old mount=data\ntask old.1 @a {state}\ngone old");
            decided(&cluster(&format!("service web mount=data {options}\n{old}"), ""))
        };
        assert!(plan("running").contains(&format!("create {slots} ready")), "{options}");
        assert!(plan("shutdown").contains(&format!("create {slots} running")), "{options}");
    }
}

#[test]
fn a_service_waits_for_one_that_has_given_the_volume_up_unless_they_have_shared_it() {
    let old = "service old mount=data\nchange old mount=\ntask old.1 @a running rev=old";
    let plan = decided(&cluster(&format!("service web mount=data\n{old}"), ""));
    assert!(plan.contains("create web.1 ready") && plan.contains("still writes"), "{plan}");

    let stopped = "service old mount=data replicas=0\ntask old.1 @a running desired=remove";
    let plan = decided(&cluster(&format!("service web mount=data\n{stopped}"), ""));
    assert!(plan.contains("create web.1 ready"), "{plan}");

    let restarted = "task web.1 @a failed desired=shutdown ran=60s age=700s
         task web.1 @a ready desired=ready age=600s";
    let plan = decided(&cluster(&format!("service web mount=data\n{restarted}\n{old}"), ""));
    assert!(plan.contains("running web.1"), "{plan}");
}

#[test]
fn another_service_may_share_the_volume() {
    let lines = "service web mount=data\nservice cron mount=data\ntask cron.1 @a running";
    assert!(decided(&cluster(lines, "shoal.copies=1")).contains("create web.1 running"));
}

#[test]
fn settings_that_a_protected_volume_overrides_get_a_warning() {
    for (options, label, expected) in [
        ("mount=data update.order=start-first", "shoal.copies=1", Some("only one writer")),
        ("mount=data rollback.order=start-first", "shoal.backup=/b", Some("only one writer")),
        ("mount=data update.order=start-first", "", None),
        ("mount=data:ro update.order=start-first", "shoal.copies=1", None),
        ("mount=own-{{.Task.ID}} update.order=start-first", "", None),
        ("mount=data replicas=2", "shoal.copies=1", Some("use one replica")),
        ("mount=data", "shoal.copies=1", None),
    ] {
        let view = fixture(&cluster(&format!("service web {options}"), label)).view;
        let warnings = writer_warnings(&view, &view.service_by_name("web").unwrap().spec);
        assert_eq!(warnings.len(), usize::from(expected.is_some()), "{options}");
        assert!(warnings.concat().contains(expected.unwrap_or_default()), "{warnings:?}");
    }
}
