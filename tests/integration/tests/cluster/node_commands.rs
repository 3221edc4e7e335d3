//! Commands about the containers, images and events of one node.

use integration::{Host, IMAGE, LONG, SHORT, eventually, joined};

fn printed(host: &Host, args: &[&str]) -> Vec<String> {
    host.shoal(args).unwrap().lines().unwrap()
}

#[test]
fn containers_and_images_are_shown_and_changed_on_their_node() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    printed(host, &["service", "create", "--name", "web", IMAGE]);
    let task = host.wait_for_running("web", 1, LONG).unwrap().remove(0);

    let format = "{{.Names}} {{.Image}} {{.State}}";
    let container = format!("web.1.{}", task.id);
    let expected = format!("{container} {IMAGE} running");
    assert_eq!(printed(host, &["ps", "--format", format]), [expected]);
    assert_eq!(printed(host, &["ps", "-q", "--filter", "name=nosuch"]), [""; 0]);
    assert!(printed(host, &["logs", &container])[0].contains("listening"));
    let id = &printed(host, &["ps", "-q"])[0];
    for (name, format, expected) in [
        (id.as_str(), "{{.Name}}", format!("/{container}")),
        ("web", "{{.Spec.Name}}", "web".to_owned()),
        ("self-made", "", String::new()),
        (IMAGE, "{{.Os}}", "linux".to_owned()),
        ("ingress", "{{.Scope}}", "swarm".to_owned()),
    ] {
        let answer = host.shoal(&["inspect", "--format", format, name]).unwrap();
        match expected.as_str() {
            "" => assert!(answer.failure().unwrap().contains("no such object: self-made")),
            expected => assert_eq!(answer.lines().unwrap(), [expected], "{name}"),
        }
    }

    // A container is found by the ID of its task.
    let of_task = ["inspect", "--type", "task", "--format", "{{.Slot}}", &task.id];
    assert_eq!(printed(host, &of_task), ["1"]);

    printed(host, &["image", "tag", IMAGE, "mine:1"]);
    assert_eq!(printed(host, &["image", "inspect", "--format", "{{len .RepoTags}}", IMAGE]), ["2"]);
    assert!(printed(host, &["image", "history", "mine:1"])[1].contains("MB"));
    let archive = host.folder().join("saved.tar").display().to_string();
    printed(host, &["image", "save", "-o", &archive, "mine"]);
    assert_eq!(printed(host, &["image", "rm", "mine:1"]), ["Untagged: mine:1"]);
    assert_eq!(printed(host, &["image", "load", "-q", "-i", &archive]), ["Loaded image: mine:1"]);
    printed(host, &["service", "create", "-q", "--name", "saved", "mine:1"]);
    printed(host, &["service", "rm", "saved"]);
    eventually("the end of its container", SHORT, || {
        Ok(host.shoal(&["image", "rm", "mine:1"])?.code == 0)
    })
    .unwrap();
    let missing = host.shoal(&["image", "save", "-o", &archive, "nosuch"]).unwrap();
    assert!(missing.failure().unwrap().contains("No such image: nosuch"));
    assert_eq!(printed(host, &["system", "df", "--format", "{{.Type}} {{.Active}}"]), ["Images 1"]);
    let pruned = printed(host, &["system", "prune", "--all", "--force"]);
    assert_eq!(pruned, ["Total reclaimed space: 0B"], "everything is used");

    let filter = ["--filter", "type=service", "--format", "{{.Action}} {{.Actor.Attributes.name}}"];
    let events = [&["events", "--since", "10m", "--until", "0s"], &filter[..]].concat();
    assert_eq!(printed(host, &events)[0], "create web");
}
