//! `push`, `login` and `search` of both commands, against a registry with TLS and a password.

use std::fs;

use integration::steps::login::{PASSWORD, PASSWORD_HASH, USER};
use integration::{IMAGE, LONG, Registry, joined, program};

const APP: &str = "127.0.0.1:5000/team/app";

#[test]
fn a_pushed_image_runs_on_another_node() {
    let lab = joined(1, 1).unwrap();
    let first = lab.host(1);
    let second = lab.host(2);
    let pair = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let dir = lab.folder().join("registry");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("tls.pem"), pair.cert.pem() + &pair.signing_key.serialize_pem()).unwrap();
    let _registry = Registry::serve(&lab, Some(&format!("{USER}:{PASSWORD_HASH}"))).unwrap();
    let own = program("shoal", "SHOAL_BIN", false).unwrap();
    let socket = format!("unix://{}", first.socket().display());
    let shoal = |args: &[&str]| {
        first.docker_of(&own, lab.folder(), &[&["-H", &socket], args].concat()).unwrap()
    };
    let docker = |args: &[&str]| first.docker(lab.folder(), args).unwrap();
    let has = |text: String, part: &str| assert!(text.contains(part), "{part:?} in {text}");

    has(docker(&["push", APP]).failure().unwrap(), "does not exist locally");
    for name in [APP, &format!("{APP}:2"), &format!("{APP}-too")] {
        docker(&["tag", IMAGE, name]).ok().unwrap();
    }
    has(shoal(&["push", APP]).failure().unwrap(), "push access denied");
    let login = |word| docker(&["login", "-u", USER, "-p", word, "https://127.0.0.1:5000/v2/"]);
    has(login("wrong").failure().unwrap(), "unauthorized");
    login(PASSWORD).ok().unwrap();
    let pushed = docker(&["push", APP]).ok().unwrap();
    assert!(pushed.contains(": Pushed") && !pushed.contains("2: digest"), "{pushed}");
    let all = shoal(&["image", "push", "--all-tags", APP]);
    assert!(all.err.contains("already exists") && !all.err.contains("Pushed"), "{}", all.err);
    let last = pushed.lines().last().unwrap();
    assert_eq!(all.lines().unwrap(), [&last.replace("latest", "2"), last]);
    has(docker(&["push", &format!("{APP}-too")]).ok().unwrap(), "Mounted from team/app");
    has(docker(&["search", APP]).failure().unwrap(), "https://127.0.0.1:5000/v2/_catalog");
    has(shoal(&["search", APP]).failure().unwrap(), "does not support search");
    has(shoal(&["search", "-f", "stars=many", APP]).failure().unwrap(), "expected a number");

    let id = docker(&["image", "inspect", "-f", "{{.Id}}", APP]).lines().unwrap().remove(0);
    for host in [first, second] {
        host.shoal(&["image", "rm", "-f", &id]).unwrap().ok().unwrap();
    }
    let options = ["--with-registry-auth", "--constraint", "node.role==worker", APP];
    shoal(&[&["service", "create", "-d", "--name", "app"], &options[..]].concat()).ok().unwrap();
    first.wait_for_running("app", 1, LONG).unwrap();
    second.shoal(&["image", "inspect", &id]).unwrap().ok().unwrap();
}
