//! Deploys a stack at each step of an upgrade, and then returns to the entries from before it.

use integration::{Host, IMAGE, LONG, Lab, eventually, joined};
use types::limits::{FORMAT_LEVEL, OLDEST_PEER_LEVEL};

use crate::{level, upgrade};

fn deploy(lab: &Lab, host: &Host, release: u32) {
    let quick = "{update_config: {monitor: 500ms}, rollback_config: {monitor: 1ms}}";
    let service = format!("{{image: {IMAGE}, environment: [RELEASE={release}], deploy: {quick}}}");
    let file = lab.folder().join("shop.yaml");
    std::fs::write(&file, format!("services: {{web: {service}, worker: {service}}}")).unwrap();
    host.run(&format!("stack deploy -q -c {} shop", file.display())).unwrap();
    assert_runs(host, release);
}

#[track_caller]
fn assert_runs(host: &Host, release: u32) {
    for name in ["shop_web", "shop_worker"] {
        let spec = host.run(&format!("service inspect -f {{{{.Spec.TaskTemplate}}}} {name}"));
        assert!(spec.unwrap().contains(&format!("RELEASE={release}")), "{name}");
    }
}

#[test]
fn a_stack_deploys_during_an_upgrade_and_keeps_its_history() {
    let lab = joined(3, 0).unwrap();
    let first = lab.host(1);
    deploy(&lab, first, 1);

    for (number, release) in [(3, 2), (2, 3)] {
        upgrade(lab.host(number)).unwrap();
        lab.settle().unwrap();
        assert_eq!(level(first), OLDEST_PEER_LEVEL);
        deploy(&lab, lab.host(number), release);
    }
    upgrade(first).unwrap();
    lab.settle().unwrap();
    eventually("the new level", LONG, || Ok(level(first) == FORMAT_LEVEL)).unwrap();
    deploy(&lab, first, 4);

    let results = first.run("stack history --format {{.Result}} shop").unwrap();
    assert_eq!(Vec::from_iter(results.lines()), ["succeeded"; 4]);
    first.run("stack rollback -q shop").unwrap();
    assert_runs(first, 3);
    first.run("stack rollback -q --to 1 shop").unwrap();
    assert_runs(first, 1);
}
