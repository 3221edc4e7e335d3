//! Checks that every node that handles a request logs the same request ID and caller.

use integration::{Host, IMAGE, LONG, joined};

/// Numbers of the requests that made `call`, as a daemon has logged them.
fn requests(host: &Host, call: &str) -> Vec<String> {
    let log = host.log();
    let lines = log.lines().filter(|line| line.contains(&format!("call=\"{call}\"")));
    let number = |line: &str| {
        assert!(line.contains(r#"caller="root" via="socket""#), "{line}");
        let (_, rest) = line.split_once("request{id=").unwrap();
        rest.chars().take_while(char::is_ascii_alphanumeric).collect()
    };
    lines.map(number).collect()
}

#[test]
fn a_request_has_the_same_id_and_caller_on_every_node() {
    let lab = joined(2, 1).unwrap();
    let leader = lab.host(1).leader().unwrap();
    let managers = &lab.hosts()[..2];
    let follower = managers.iter().find(|host| host.name() != leader).unwrap();
    let leader = managers.iter().find(|host| host.name() == leader).unwrap();
    let on_worker = ["--constraint", "node.role==worker", "--name", "web", IMAGE];
    let create = [&["service", "create", "-d"], &on_worker[..]].concat();
    follower.shoal(&create).unwrap().ok().unwrap();
    follower.wait_for_running("web", 1, LONG).unwrap();
    follower.shoal(&["exec", "web.1", "/none"]).unwrap().failure().unwrap();

    let again = follower.shoal(&create).unwrap().failure().unwrap();
    assert!(again.contains("web"), "{again}");
    let rejected = r#"call="POST /services/create" object="web" result=409"#;
    assert!(follower.log().contains(rejected), "{}", follower.log_tail(20));

    let created = requests(follower, "POST /services/create");
    assert_eq!(created.len(), 2, "{}", follower.log_tail(20));
    assert_eq!(requests(leader, "POST /services/create"), created);
    let entered = requests(follower, "POST /containers/{}/exec");
    assert_eq!(entered.len(), 1, "{}", follower.log_tail(20));
    for host in [leader, lab.host(3)] {
        assert_eq!(requests(host, "POST /containers/{}/exec"), entered, "{}", host.log_tail(20));
    }

    let past = ["events", "--since", "10m", "--until", "0s", "--filter", "type=service"];
    let events = follower.shoal(&past).unwrap().ok().unwrap();
    assert!(events.contains("service create") && events.contains("caller=root"), "{events}");
}
