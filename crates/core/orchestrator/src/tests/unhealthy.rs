//! An unhealthy task is replaced while its node is still stopping it.

use super::decided;

const UNHEALTHY: &str = "task web.1 @a running cause=health-check-failed ran=30s";

fn plan(options: &str, lines: &str) -> String {
    decided(&format!("now 12:00:00\nnode a ready\nnode b ready\nservice web {options}\n{lines}"))
}

#[test]
fn it_is_replaced_at_once_under_the_restart_policy() {
    let replaced = plan("delay=0s", UNHEALTHY);
    assert!(replaced.contains("create web.1 running"), "{replaced}");
    assert!(replaced.contains("shutdown web.1") && replaced.contains("attempts=1"), "{replaced}");

    assert!(plan("delay=5s", UNHEALTHY).contains("create web.1 ready"));
    assert!(!plan("restart=none", UNHEALTHY).contains("create"));
}

#[test]
fn its_replacement_waits_for_the_exit_only_with_writable_data_or_stop_first() {
    let replaced =
        format!("{UNHEALTHY} desired=shutdown\ntask web.1 @b ready desired=ready age=1s");
    for (options, waits) in [
        ("", false),
        ("mount=data:ro", false),
        ("update.order=stop-first", true),
        ("mount=/mnt/db", true),
        ("mount=/mnt/db update.order=start-first", true),
    ] {
        let created = plan(&format!("delay=0s {options}"), UNHEALTHY);
        assert_eq!(created.contains("create web.1 ready"), waits, "{options}: {created}");
        let released = plan(options, &replaced);
        assert_eq!(!released.contains("running web.1"), waits, "{options}: {released}");
    }
}
