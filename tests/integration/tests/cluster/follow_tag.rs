//! Tests a service that follows a tag in a registry.

use std::process::Command;

use integration::{IMAGE, LONG, Registry, eventually, joined};

const NAME: &str = "127.0.0.1:5000/team/app:stable";

#[test]
fn a_moved_tag_is_rolled_out_and_a_rolled_back_digest_is_not_tried_again() {
    let lab = joined(1, 0).unwrap();
    let manager = lab.host(1);
    let registry = Registry::serve(&lab, None).unwrap();
    let push = |version: &str| {
        let dir = lab.folder().join(version);
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join("Dockerfile"), format!("FROM {IMAGE}\nENV VERSION={version}"))
            .unwrap();
        manager.run(&format!("build -t {version} {}", dir.display())).unwrap();
        manager.run(&format!("image save -o {}/image.tar {version}", dir.display())).unwrap();
        assert!(
            Command::new("tar")
                .args(["-xf", "image.tar"])
                .current_dir(&dir)
                .status()
                .unwrap()
                .success()
        );
        registry.add_image(&dir, "team/app", "stable").unwrap()
    };
    let wait_for_image = |digest: &str| {
        let format = "{{.Spec.TaskTemplate.ContainerSpec.Image}},{{.UpdateStatus.State}}";
        let inspect = format!("service inspect --format {format} app");
        let is_done = |shown: String| shown.contains(digest) && shown.contains("completed");
        eventually(digest, LONG, || manager.run(&inspect).map(is_done)).unwrap();
    };
    let first = push("first");
    manager
        .run(&format!(
            "service create --name app --update-monitor 1s --rollback-monitor 1s \
             --follow-tag 5s {NAME}"
        ))
        .unwrap();
    let second = push("second");
    wait_for_image(&second);
    manager.run("service rollback app").unwrap();
    // The leader checks the tag at least once in this time.
    std::thread::sleep(std::time::Duration::from_secs(7));
    wait_for_image(&first);
    wait_for_image(&push("third"));
    let callers = manager.run("service history app").unwrap();
    assert_eq!(callers.matches("follow-tag").count(), 2, "{callers}");
}
