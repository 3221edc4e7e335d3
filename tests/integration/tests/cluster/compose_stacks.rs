//! `compose` beside a deployed stack whose volumes and networks have the same names.

use std::fs;

use integration::steps::compose::{Project, Tool};
use integration::{Host, LONG, Lab, eventually, joined};

const DATABASE: &str = "
services:
  db:
    image: box:1
    stop_signal: KILL
    command: [sleep, 1d]
    volumes: ['data:/data']
    deploy:
      placement: {constraints: [node.role==worker]}
      update_config: {monitor: 100ms}
";

fn project<'a>(lab: &'a Lab, resources: &str) -> Project<'a> {
    let site = Project::new(lab);
    fs::remove_file(site.dir.join("compose.override.yml")).unwrap();
    site.write("compose.yml", &format!("{DATABASE}{resources}"));
    site
}

fn on<'a>(site: &Project<'_>, host: &'a Host) -> Project<'a> {
    Project { host, dir: site.dir.clone() }
}

/// Fails unless the command is refused, and creates or starts nothing.
fn assert_refused(site: &Project<'_>, line: &str, expected: &str) {
    let label = "--filter label=com.docker.compose.project";
    let lists = ["ps -q", "ps -aq", "network ls -q", "volume ls -q"];
    let objects = || lists.map(|list| site.shoal(&format!("{list} {label}")));
    let before = objects();

    let refusal = site.run(Tool::Shoal, &format!("compose {line}")).failure().expect(line);
    assert!(refusal.contains(expected), "{line}: {refusal}");
    assert!(refusal.contains("shoal stack deploy") && refusal.contains("-p"), "{refusal}");
    assert_eq!(objects(), before, "{line}");
}

#[test]
fn compose_takes_nothing_of_a_stack_unless_it_is_external() {
    let lab = joined(1, 2).unwrap();
    let resources = "networks: {default: {attachable: true}}
volumes: {data: {labels: {shoal.copies: '1'}}}";
    let manager = project(&lab, resources);
    manager.shoal("stack deploy --resolve-image never");
    let host_in = |column: &str| {
        eventually(column, LONG, || {
            let text = lab.host(1).volume_column("shop_data", column)?.concat();
            Ok(lab.hosts().iter().find(|host| text.starts_with(host.name())))
        })
        .unwrap()
    };
    let primary = on(&manager, host_in("Node"));
    let standby = on(&manager, host_in("Copy"));
    let has_copy = || Ok(standby.host.data_dir().join("volumes/.copies").exists());
    eventually("the copy", LONG, has_copy).unwrap();

    let taken = "volume shop_data belongs to the deployed stack shop";
    for line in ["up -d", "create", "run db true", "scale db=2", "restart"] {
        assert_refused(&manager, line, taken);
        assert_refused(&primary, line, taken);
    }
    assert_refused(&standby, "up -d", "volume shop_data belongs to the deployed");

    let write = |resources: &str| manager.write("compose.yml", &format!("{DATABASE}{resources}"));
    write("volumes: {data: {name: shop_data}}");
    assert_refused(&primary, "-p dev up -d", taken);
    write("volumes: {data: {name: other}}");
    for site in [&manager, &primary] {
        assert_refused(site, "up -d", "network shop_default belongs to the deployed stack shop");
    }

    write("volumes: {data: {name: shop_data, external: true}}");
    primary.shoal("compose -p dev run --rm db touch /data/shared");
    primary.shoal("compose -p dev down -v");
    assert_eq!(manager.shoal("exec shop_db ls /data"), "shared");
}

#[test]
fn a_project_that_is_older_than_the_stack_neither_starts_nor_removes_its_volume() {
    let lab = joined(1, 1).unwrap();
    let manager = project(&lab, "volumes: {data: {}}");
    let worker = on(&manager, lab.host(2));
    worker.shoal("compose create");
    let is_known = || Ok(lab.host(1).volume_column("shop_data", "Node")? == ["h2"]);
    eventually("the volume", LONG, is_known).unwrap();
    manager.shoal("stack deploy --resolve-image never");

    for line in ["start", "-p shop start", "-p shop restart"] {
        assert_refused(&worker, line, "volume shop_data belongs to the deployed stack shop");
    }

    // Without a task, the daemon itself would allow the removal.
    manager.shoal("service scale shop_db=0");
    let has_task = || worker.shoal("ps -q --filter is-task=true");
    eventually("the task's end", LONG, || Ok(has_task().is_empty())).unwrap();
    assert_refused(&worker, "up -d", "volume shop_data belongs to the deployed service shop_db");
    worker.shoal("compose down -v");
    assert_eq!(worker.shoal("volume ls -q"), "shop_data");

    manager.shoal("stack rm shop");
    eventually("a project without the stack", LONG, || {
        worker.run(Tool::Shoal, "compose up -d").ok().map(|_| true)
    })
    .unwrap();
}
