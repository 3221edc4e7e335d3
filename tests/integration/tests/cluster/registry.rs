//! Tests images from a private registry, which are pinned for the whole cluster and pulled with the
//! user's login.

use std::process::Command;

use integration::steps::login::{PASSWORD, PASSWORD_HASH, USER};
use integration::{IMAGE, LONG, Registry, eventually, joined, program};

const NAME: &str = "127.0.0.1:5000/team/app:1";

#[test]
fn nodes_pull_the_pinned_image_with_the_users_login() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let registry = Registry::serve(&lab, Some(&format!("{USER}:{PASSWORD_HASH}"))).unwrap();
    let archive = lab.folder().join("saved.tar");
    let path = archive.to_str().unwrap();
    manager.shoal(&["image", "save", "-o", path, IMAGE]).unwrap().ok().unwrap();
    let layout = lab.folder().join("saved");
    std::fs::create_dir_all(&layout).unwrap();
    let tar = Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&layout).status();
    assert!(tar.unwrap().success());
    let digest = registry.add_image(&layout, "team/app", "1").unwrap();

    let dir = format!("DOCKER_CONFIG={}", lab.folder().join("docker").display());
    let shoal = program("shoal", "SHOAL_BIN", false).unwrap();
    let socket = format!("unix://{}", manager.socket().display());
    let as_user = |args: &[&str]| {
        let begin = [dir.as_str(), shoal.to_str().unwrap(), "-H", &socket];
        manager.inside("env", &[&begin[..], args].concat()).unwrap()
    };
    let login = ["login", "-u", USER, "-p", PASSWORD, "127.0.0.1:5000"];
    as_user(&login).ok().unwrap();

    let on_worker = ["--constraint", "node.role==worker", "--restart-condition", "none", NAME];
    let create = |name, options: &[&str]| {
        as_user(&[&["service", "create", "-d", "--name", name], options, &on_worker].concat())
    };
    let created = create("with", &["--with-registry-auth"]);
    assert_eq!((created.code, created.err.as_str()), (0, ""));
    manager.wait_for_running("with", 1, LONG).unwrap();
    let shown = manager.shoal(&["service", "inspect", "with"]).unwrap().ok().unwrap();
    assert!(shown.contains(&format!("{NAME}@{digest}")), "{shown}");
    let listed = ["service", "ls", "--format", "{{.Image}}"];
    assert_eq!(manager.shoal(&listed).unwrap().ok().unwrap().trim(), NAME);

    // A node that has the image needs no login for it.
    create("without", &[]).ok().unwrap();
    manager.wait_for_running("without", 1, LONG).unwrap();
    manager.shoal(&["service", "rm", "with", "without"]).unwrap().ok().unwrap();
    eventually("the image to be gone", LONG, || {
        Ok(lab.host(2).shoal(&["image", "rm", &format!("127.0.0.1:5000/team/app@{digest}")])?.code
            == 0)
    })
    .unwrap();
    create("denied", &[]).ok().unwrap();
    eventually("a task that may not pull", LONG, || {
        let tasks = manager.tasks("denied")?;
        Ok(tasks
            .iter()
            .any(|task| task.state == "Rejected" && task.error.contains("access denied")))
    })
    .unwrap();
}
