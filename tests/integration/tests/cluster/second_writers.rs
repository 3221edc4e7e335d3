//! Writable data has one holder, unless the user has declared that it is shared.

use std::fs;
use std::path::Path;

use integration::steps::cli::CURRENT_CLI;
use integration::steps::compose::{Project, Tool};
use integration::{LONG, Lab, eventually, joined};
use serde_json::{Value as Json, json};

/// Signs its writes, and keeps writing for a second after its stop signal.
const WRITER: &str = "trap left=20 TERM; left=-1; while [ $$left != 0 ]; do left=$$((left-1)); \
                      echo $$HOSTNAME >>/data/log; sleep 0.05; done";

fn site(lab: &Lab) -> Project<'_> {
    let site = Project::new(lab);
    fs::remove_file(site.dir.join("compose.override.yml")).unwrap();
    site
}

fn writer(source: &str) -> Json {
    json!({
        "image": "box:1",
        "command": ["sh", "-c", WRITER],
        "volumes": [format!("{source}:/data")],
        "deploy": { "update_config": { "monitor": "100ms" } },
    })
}

fn write_file(site: &Project<'_>, services: &Json) {
    let volumes = json!({ "data": { "name": "pgdata" } });
    let file = json!({ "version": "3.9", "services": services, "volumes": volumes });
    site.write("compose.yml", &file.to_string());
}

/// Returns the error, if the deploy fails.
fn deploy(site: &Project<'_>, stack: &str, services: &Json) -> Option<String> {
    write_file(site, services);
    let line = format!("stack deploy -q --resolve-image never -c compose.yml {stack}");
    site.run(Tool::Shoal, &line).failure().ok()
}

/// The number of times that the writer has changed, plus one.
fn turns(directory: &Path) -> usize {
    let log = fs::read_to_string(directory.join("log")).unwrap_or_default();
    let mut names = Vec::from_iter(log.lines());
    names.dedup();
    names.len()
}

#[track_caller]
fn assert_names(error: Option<String>, parts: &[&str]) {
    let error = error.expect("it succeeded");
    assert!(parts.iter().all(|part| error.contains(part)), "{error}");
}

#[test]
fn another_stack_or_a_renamed_service_gets_the_data_only_if_that_is_declared() {
    let lab = joined(1, 0).unwrap();
    let site = site(&lab);
    let services = json!({ "db": writer("data"), "files": writer("./files") });
    assert_eq!(deploy(&site, "prod", &services), None);

    for source in ["data", "./files"] {
        let other = deploy(&site, "staging", &json!({ "db": writer(source) }));
        assert_names(other, &["belongs to the stack prod", "shoal.shared-data"]);
    }
    let absolute = site.dir.join("files").display().to_string();
    let renamed = deploy(&site, "prod", &json!({ "uploads": writer(&absolute) }));
    assert_names(renamed, &["beside prod_files", "--prune"]);
    assert_eq!(site.shoal("service ls -q").lines().count(), 2);

    // Only the node can tell that this is the same directory. It still knows after a restart.
    std::os::unix::fs::symlink("files", site.dir.join("link")).unwrap();
    lab.host(1).kill().and_then(|()| lab.host(1).start()).unwrap();
    eventually("a leader", LONG, || Ok(lab.host(1).attempt("node ls")?.code == 0)).unwrap();
    let mut linked = json!({ "db": writer("./link") });
    assert_names(deploy(&site, "staging", &linked), &["held by container prod_files.1"]);
    assert_eq!(turns(&site.dir.join("files")), 1);

    linked["db"]["deploy"]["labels"] = json!({ "shoal.shared-data": "true" });
    assert_eq!(deploy(&site, "staging", &linked), None);
    assert_eq!(deploy(&site, "media", &json!({ "player": writer(&absolute) })), None);
}

#[test]
fn a_container_waits_for_a_task_that_is_leaving_and_a_task_for_a_container() {
    let lab = joined(1, 0).unwrap();
    let site = site(&lab);
    let data = lab.host(1).data_dir().join("volumes/pgdata/_data");
    let mut db = writer("data");
    // The stop of a task with a port is held back until its connections have drained.
    db["ports"] = json!(["5432:5432"]);
    db["healthcheck"] = json!({ "test": ["CMD", "true"], "interval": "100ms" });
    let services = json!({ "db": db });
    write_file(&site, &services);
    site.shoal("stack deploy -d -q --resolve-image never -c compose.yml shop");
    lab.host(1).wait_for_running("shop_db", 1, LONG).unwrap();

    site.shoal("service rm shop_db");
    let script = WRITER.replace("$$", "$");
    let run = ["run", "-d", "--name", "tool", "-v", "pgdata:/data", "box:1", "sh", "-c", &script];
    lab.host(1).shoal(&run).unwrap().ok().unwrap();
    eventually("the container's writes", LONG, || Ok(turns(&data) > 1)).unwrap();

    std::thread::scope(|scope| {
        scope.spawn(|| site.shoal("stop tool"));
        let is_stopping = || Ok(site.shoal("events --since 1m --until 0s").contains(" kill "));
        eventually("the stop signal", LONG, is_stopping).unwrap();
        site.shoal("stack deploy -d -q --resolve-image never -c compose.yml shop");
    });
    eventually("the new task's writes", LONG, || Ok(turns(&data) > 2)).unwrap();
    assert_eq!(turns(&data), 3, "their writes are interleaved");
}

#[test]
fn a_compose_project_keeps_its_data_from_a_stack_and_from_its_own_renamed_service() {
    let lab = joined(1, 1).unwrap();
    let site = site(&lab);
    let worker = Project { host: lab.host(2), dir: site.dir.clone() };
    let services = json!({ "db": writer("data"), "files": writer("./files") });
    // Until a node's report has reached the managers, only the node itself refuses a second writer.
    let await_report = |source: &str, is_held: bool| {
        write_file(&site, &json!({ "db": writer(source) }));
        let preview =
            || site.run(Tool::Shoal, "stack diff --resolve-image never -c compose.yml prod");
        eventually("the node's report", LONG, || Ok((preview().code != 0) == is_held)).unwrap();
    };
    for (tool, project) in [(Tool::Shoal, &worker), (Tool::Plugin, &site)] {
        write_file(&site, &services);
        project.compose(tool, "-p dev up -d");
        for source in ["data", "./files"] {
            await_report(source, true);
            let refusal = deploy(&site, "prod", &json!({ "db": writer(source) }));
            assert_names(refusal, &["of the Compose project dev", "nothing was changed"]);
        }

        write_file(&site, &json!({ "postgres": writer("data") }));
        let renamed = project.run(Tool::Shoal, "compose -p dev up -d").failure().ok();
        assert_names(renamed, &["volume pgdata is held by container dev-db-1"]);
        project.compose(Tool::Shoal, "-p dev down -t 0 --remove-orphans");
        await_report("./files", false);
    }

    site.shoal("node update --availability pause h2");
    assert_eq!(deploy(&site, "prod", &json!({ "files": writer("./files") })), None);
    let beside = |tool| site.run(tool, "compose -p dev up -d").failure().ok();
    assert_names(beside(Tool::Shoal), &["belongs to the deployed stack prod"]);
    assert_names(beside(Tool::Plugin), &["is held by container prod_files.1"]);

    site.shoal("volume rm pgdata");
    worker.shoal("volume rm pgdata");
    assert_eq!(deploy(&site, "shop", &json!({ "db": writer("data") })), None);
    site.write("own.yml", "networks: {default: {name: own}}");
    let same_name = site.run(Tool::Plugin, "compose -p shop -f compose.yml -f own.yml up -d");
    assert_names(same_name.failure().ok(), &["volume pgdata is held by container shop_db.1"]);
}

#[test]
fn services_that_share_data_update_drain_and_roll_back_with_both_clients() {
    let lab = joined(1, 1).unwrap();
    let site = site(&lab);
    let media = lab.folder().join("media");
    fs::create_dir(&media).unwrap();
    let services = |version: u32| {
        let mut service = writer(&media.display().to_string());
        service["volumes"].as_array_mut().unwrap().push(json!("files:/files"));
        service["environment"] = json!({ "VERSION": version.to_string() });
        service["stop_signal"] = json!("KILL");
        service["deploy"]["rollback_config"] = json!({ "monitor": "100ms" });
        service["deploy"]["labels"] = json!({ "shoal.follow-volume": "off" });
        let services = json!({ "app": service, "cron": service });
        json!({ "version": "3.9", "services": services, "volumes": { "files": {} } }).to_string()
    };
    let all_run = |version: u32| {
        let expected = format!("VERSION={version}");
        let names = ["own_app", "own_cron", "docker_app", "docker_cron"];
        eventually(&expected, LONG, || {
            let environment = |name| lab.host(1).attempt(&format!("exec {name} env"));
            Ok(names
                .iter()
                .all(|name| environment(name).is_ok_and(|it| it.out.contains(&expected))))
        })
        .unwrap();
    };

    for version in [1, 2] {
        site.write("compose.yml", &services(version));
        let line = "stack deploy --detach=true --resolve-image never -c compose.yml";
        site.shoal(&format!("{line} own"));
        let line = Vec::from_iter(line.split(' ').chain(["docker"]));
        lab.host(1).docker_of(Path::new(CURRENT_CLI), &site.dir, &line).unwrap().ok().unwrap();
        all_run(version);
    }

    site.shoal("node drain h2");
    site.shoal("stack rollback own");
    site.shoal("stack rollback docker");
    all_run(1);
}

#[test]
fn dockers_deploy_shares_data_only_among_the_services_that_it_sends() {
    let lab = joined(2, 0).unwrap();
    let site = site(&lab);
    let deploy = |names: &[&str], options: &str| {
        let mut service = writer("data");
        service["stop_signal"] = json!("KILL");
        write_file(&site, &Json::from_iter(names.iter().map(|name| (*name, service.clone()))));
        let line = format!("stack deploy -d --resolve-image never {options}-c compose.yml shop");
        let line = Vec::from_iter(line.split(' '));
        lab.host(2).docker_of(Path::new(CURRENT_CLI), &site.dir, &line).unwrap().ok().unwrap();
    };
    let await_replicas = |expected: &str| {
        let format = "service ls --format {{.Name}}={{.Replicas}}";
        eventually(expected, LONG, || Ok(site.shoal(format).replace('\n', " ").trim() == expected))
            .unwrap();
    };

    deploy(&["db"], "");
    await_replicas("shop_db=1/1");
    deploy(&["pg"], "");
    let status = || Ok(lab.host(1).attempt("status")?.out.contains("held by task shop_db.1"));
    eventually("the holder in status", LONG, status).unwrap();
    await_replicas("shop_db=1/1 shop_pg=0/1");

    deploy(&["pg"], "--prune ");
    await_replicas("shop_pg=1/1");
    deploy(&["pg", "cron", "dump"], "");
    await_replicas("shop_cron=1/1 shop_dump=1/1 shop_pg=1/1");
}
