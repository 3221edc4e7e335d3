//! Runs the same Compose file on a node and on a cluster, with Shoal's commands and with Docker's
//! plugin.
//!
//! Set `COMPOSE_FILES=DIR` to also run the public examples in `DIR/awesome-compose`.

use std::fs;
use std::path::Path;

use integration::steps::compose::{PLUGIN, Project, Tool};
use integration::{LONG, booted, eventually, joined};
use serde_json::{Value, json};

/// Returns Docker's Compose plugin, or Shoal if the plugin isn't installed.
fn other_tool() -> Tool {
    if Path::new(PLUGIN).is_file() {
        return Tool::Plugin;
    }
    testkit::skip("docker compose is left out: tests/compat/clients/docker installs it");
    Tool::Shoal
}

#[test]
fn both_tools_manage_one_project() {
    let lab = booted(1).unwrap();
    let site = Project::new(&lab);
    let other = other_tool();
    let ids = |services: &str| site.shoal(&format!("compose ps -aq {services}"));
    site.shoal("compose up --wait");
    let db = ids("db migrate");
    let mut web = ids("web side");
    site.shoal("compose exec web touch /scratch/kept");
    assert_eq!(site.token(), "one");
    assert_eq!(site.shoal("compose exec web stat -c %u:%a /run/secrets/token"), "7:440");
    for (version, [first, second]) in [(2, [Tool::Shoal, other]), (3, [other, Tool::Shoal])] {
        site.write(".env", &format!("TOKEN=one\nVERSION={version}"));
        site.compose(first, "up -d");
        assert!(ids("web side").lines().all(|id| !web.contains(id)), "{first:?} replaces both");
        web = ids("web side");
        site.compose(second, "up -d");
        assert_eq!((&ids("db migrate"), &ids("web side")), (&db, &web), "{second:?} keeps all");
        assert_eq!(site.compose(second, "exec -T web ls /scratch"), "kept");
        assert_eq!(site.compose(second, "logs web"), format!("web-1  | serving {version}"));
    }
    assert!(site.shoal("compose exec db cat /data/hooks").starts_with("before.after.end.after."));
    for line in
        ["ps -a --format {{.Name}}:{{.Service}}:{{.State}}:{{.Ports}}", "port web 80", "ls -q"]
    {
        assert_eq!(site.compose(Tool::Shoal, line), site.compose(other, line));
    }
    // The name that a replacement has when it is interrupted.
    site.shoal("rename shop-db-1 0123456789ab_shop-db-1");
    site.shoal("compose up -d db");
    assert_eq!(site.shoal("compose ps --format {{.Name}} db"), "shop-db-1");
    site.compose(other, "down");
    assert_eq!(site.shoal("volume ls -q --filter name=shop"), "shop_data");
    site.shoal("compose -p shop down -v");
    assert_eq!(site.shoal("ps -aq") + &site.shoal("volume ls -q --filter name=shop"), "");
}

#[test]
fn each_command_has_the_same_effect_with_both_tools() {
    let lab = booted(1).unwrap();
    let site = Project::new(&lab);
    fs::remove_file(site.dir.join("compose.override.yml")).unwrap();
    for tool in [Tool::Shoal, other_tool()] {
        let after = |line: &str| {
            site.compose(tool, line);
            site.shoal("compose ps -a --format {{.State}} db web").replace('\n', " ")
        };
        assert_eq!(after("create"), "created created");
        assert_eq!(after("start web"), "running running");
        assert_eq!(site.compose(tool, "run --rm -T --no-deps migrate"), "rows");
        assert_eq!(site.run(tool, "compose run --rm --no-deps web ls /none").code, 1);
        assert!(site.compose(tool, "top db").contains("httpd -f"));
        assert!(site.shoal("compose top --format {{.Container}} db").contains("shop-db-1"));
        assert_eq!(site.shoal("compose port --format {{.TargetPort}} web 80"), "80");
        site.compose(tool, "cp .env web:/copy");
        assert_eq!(site.shoal("exec shop-web-1 cat /copy"), "TOKEN=one");
        site.check_watch(tool);
        assert_eq!(after("pause web"), "running paused");
        assert_eq!(after("unpause web"), "running running");
        assert_eq!(after("stop web"), "running exited");
        assert_eq!(after("restart web"), "running running");
        let events = site.run(tool, "compose events --json --since 1h --until 0s web").out;
        assert!(events.contains(r#""action":"restart""#), "{tool:?}: {events}");
        assert_eq!(after("kill web"), "running exited");
        assert_eq!(after("rm -f web"), "running");
        assert_eq!(after("scale db=2"), "running running");
        assert_eq!(after("down -v"), "");
        let job = "services: {job: {image: 'box:1', command: sh -c 'echo hi; exit 3'}}";
        site.write("job.yml", job);
        let ended = site.run(tool, "compose -f job.yml up --exit-code-from job");
        assert!(ended.code == 3 && ended.out.contains("job-1  | hi"), "{tool:?}: {ended:?}");
        site.compose(tool, "down --remove-orphans");
        assert_eq!(site.shoal("ps -aq") + &site.shoal("network ls -q --filter name=shop"), "");
    }
}

/// Replaces the project with two services that start and stop at once.
fn write_small_project(site: &Project<'_>) {
    fs::remove_file(site.dir.join("compose.override.yml")).unwrap();
    let file = "x-base: &base {image: 'box:1', command: sleep 600, stop_signal: KILL}\n\
                services:\n  db: {<<: *base, volumes: ['data:/data']}\n  \
                web: {<<: *base, depends_on: [db], environment: [V=$VERSION]}\nvolumes: {data: }";
    site.write("compose.yml", file);
    site.write(".env", "VERSION=1");
}

#[test]
fn a_dry_run_shows_the_steps_and_changes_nothing() {
    let lab = booted(1).unwrap();
    let site = Project::new(&lab);
    write_small_project(&site);
    site.write("built.yml", "services: {app: {build: {dockerfile_inline: FROM box:1}}}");
    let state = || {
        ["ps -a --format {{.ID}}{{.State}}", "network ls -q", "volume ls -q", "images -q"]
            .map(|line| site.shoal(line))
    };
    let check = |line: &str, step: &str| {
        let before = state();
        let output = site.run(Tool::Shoal, &format!("compose {line}"));
        assert!(output.code == 0 && output.err.contains(step), "{line}: {output:?}");
        assert_eq!(state(), before, "{line}");
    };
    check("--dry-run up", "container shop-web-1: Started");
    check("-f built.yml up --dry-run --wait", "image shop-app: Built");
    site.shoal("compose up -d");
    site.write(".env", "VERSION=2");
    check("--dry-run up -d", "web-1: Recreated\ncontainer shop-db-1: Running");
    check("--dry-run run web true", "Started");
    check("--dry-run exec web touch /made", "Ran touch /made");
    check("--dry-run cp .env web:/made", "Copied");
    check("--dry-run kill", "container shop-db-1: Killed");
    check("--dry-run down -v --rmi all", "volume shop_data: Removed");
    assert_eq!(site.run(Tool::Shoal, "exec shop-web-1 ls /made").code, 1);
}

#[test]
fn the_commands_and_options_of_docker_scripts_work() {
    let lab = booted(1).unwrap();
    let site = Project::new(&lab);
    write_small_project(&site);
    let compose = |line: &str| site.shoal(&format!("compose --compatibility {line}"));
    assert_eq!(compose("version --short"), "5.5.1");
    assert!(compose("config --environment").lines().any(|line| line == "VERSION=1"));
    assert!(compose("config --variables").contains("\nVERSION"));
    assert!(compose("config --no-interpolate").contains("V: \"$VERSION\""));
    let started = site.run(Tool::Shoal, "compose --compatibility --parallel 1 up -d --yes");
    assert!(started.err.contains("container shop_web_1: Started"), "{started:?}");
    let db = compose("ps -q db");
    compose("up -d web");
    assert_eq!(compose("ps -q db"), db);
    compose("up -d --always-recreate-deps web");
    assert_ne!(compose("ps -q db"), db);
    compose("stop web");
    assert_eq!(compose("ps --filter status=exited --services"), "web");
    assert_eq!(compose("stats --no-stream --format {{.Name}}"), "shop_db_1");
    assert_eq!(compose("stats -a --no-stream --format {{.Name}} web"), "shop_web_1");
    let images: Value = serde_json::from_str(&compose("images --format json db")).unwrap();
    assert_eq!([&images[0]["Repository"], &images[0]["Tag"]], ["box", "1"]);
    assert_eq!(images[0]["ID"], format!("sha256:{}", compose("images -q")));
    let usage = site.shoal("system df -v");
    assert!(
        ["\nbox ", "shop_web_1\n", "\nshop_data "].iter().all(|it| usage.contains(it)),
        "{usage}"
    );

    let file = "services: {job: {build: {dockerfile_inline: FROM box:1, labels: [old=1]}}}";
    site.write("compose.yml", file);
    compose("build --parallel --progress plain");
    compose("run --rm --quiet-pull --remove-orphans job true");
    assert_eq!(site.shoal("ps -aq"), "");
    assert_eq!(site.shoal("images --format {{.Repository}} shop_job"), "shop_job");
    site.shoal("image prune -af --filter label=old");
    assert_eq!(site.shoal("images --format {{.Repository}}"), "box");
}

#[test]
fn a_stack_changes_what_its_diff_shows_and_nothing_else() {
    let lab = joined(1, 1).unwrap();
    let site = Project::new(&lab);
    let rejection = site.run(Tool::Shoal, "stack deploy").failure().unwrap();
    assert!(
        rejection.contains("compose.override.yml:10:5: services.side.volumes_from"),
        "{rejection}"
    );
    assert_eq!(site.shoal("network ls -q --filter name=shop"), "");
    fs::remove_file(site.dir.join("compose.override.yml")).unwrap();
    // The job fails unless it waits for the database.
    site.shoal("stack deploy");
    assert_eq!(site.token(), "one");
    assert!(site.shoal("exec shop_web.1 df -k /dev/shm").contains(" 1024 "));
    site.shoal("exec shop_web.1 test -c /dev/sink");
    let state = || site.shoal("stack ps -q shop") + &site.shoal("secret inspect shop_token");
    let before = state();
    assert_eq!(site.shoal("stack diff --exit-code"), "No changes.");
    site.shoal("stack deploy");
    site.write(".env", "TOKEN=two\nVERSION=2");
    let diff = site.run(Tool::Shoal, "stack diff --exit-code");
    let change = "~ service shop_web\n    Env: - \"VERSION=1\"\n    Env: + \"VERSION=2\"\n";
    assert!(diff.out.starts_with("~ secret shop_token") && diff.out.ends_with(change), "{diff:?}");
    assert_eq!((diff.code, state()), (2, before));
    site.write(".env", "TOKEN=two");
    site.shoal("stack deploy");
    assert_eq!(site.token(), "two");
    assert_eq!(site.shoal("stack ls --format {{.Name}}:{{.Services}}"), "shop:3");
    site.shoal("stack rm shop");
    for kind in ["service", "secret", "network"] {
        assert_eq!(site.shoal(&format!("{kind} ls -q --filter name=shop")), "");
    }
}

#[test]
fn a_stack_remembers_its_rules_and_which_bind_sources_hold_data() {
    let lab = joined(1, 0).unwrap();
    let site = Project::new(&lab);
    fs::remove_file(site.dir.join("compose.override.yml")).unwrap();
    let file = "services:
  db:
    image: box:1
    command: sleep 600
    stop_signal: KILL
    env_file: db.env
    volumes: [./src:/data, ./cache:/cache]
    deploy: {restart_policy: {delay: 200ms}, update_config: {monitor: 100ms}}";
    site.write("compose.yml", file);
    site.write("db.env", "PASSWORD=plain");
    let deploy = "stack deploy --resolve-image never";
    let output = site.run(Tool::Shoal, deploy);
    assert!(output.err.contains("/cache didn't exist"), "{output:?}");
    assert!(output.code == 0 && !output.err.contains("/src didn't"), "{output:?}");

    let tasks = site.shoal("stack ps -q --no-resolve shop");
    site.shoal(&format!("{deploy} --swarm-rules"));
    assert_eq!(site.shoal("stack ps -q shop"), tasks);
    site.write("db.env", "PASSWORD=k7$Tq9");
    assert!(site.shoal("stack diff --resolve-image never").contains("PASSWORD=k7$Tq9"));
    assert!(site.shoal("stack config").contains("k7$$Tq9"));
    assert!(site.shoal("stack check").contains("services.db.environment.PASSWORD"));
    assert!(site.shoal("stack check --format json").contains(r#""Line":"#));

    // Under Compose's rules, the password changes, so the task is replaced.
    fs::rename(site.dir.join("src"), site.dir.join("unmounted")).unwrap();
    fs::rename(site.dir.join("cache"), site.dir.join("old-cache")).unwrap();
    let output = site.run(Tool::Shoal, &format!("{deploy} -d --swarm-rules=false"));
    assert!(output.code == 0 && !output.err.contains("Swarm"), "{output:?}");
    let output = site.run(Tool::Shoal, &format!("{deploy} -d"));
    assert!(output.err.contains("shoal stack check") && !output.err.contains("Tq9"), "{output:?}");
    assert_eq!(site.shoal("stack diff --resolve-image never"), "No changes.");
    let explain = || site.run(Tool::Shoal, "explain shop_db").out;
    eventually("the missing source", LONG, || Ok(explain().contains("shop/src"))).unwrap();
    assert!(!site.dir.join("src").exists());
    let password = || site.run(Tool::Shoal, "exec shop_db.1 env").out;
    assert!(password().contains("PASSWORD=plain"), "the working task must not be stopped");

    fs::rename(site.dir.join("unmounted"), site.dir.join("src")).unwrap();
    site.shoal("service update -d shop_db");
    eventually("the new task", LONG, || Ok(password().contains("PASSWORD=k7\n"))).unwrap();
    assert!(site.dir.join("cache").exists());

    site.write("compose.yml", "services: {db: {image: 'box:${TAG}'}}");
    assert!(site.shoal("stack config --skip-interpolation").contains("box:${TAG}"));
    site.shoal("stack rm --detach shop");
    assert_eq!(site.shoal("service ls -q"), "");
}

#[test]
fn deploying_the_output_of_stack_config_equals_deploying_its_input() {
    let lab = joined(1, 0).unwrap();
    let site = Project::new(&lab);
    let file = "services:
  db:
    image: box:1
    volumes: [data:/d, named:/n, ./src:/s]
    networks: [default, back]
    secrets: [token]
    configs: [page]
    deploy: {replicas: 0}
  app: {build: ., pre_start: [{command: [migrate]}], deploy: {replicas: 0}}
networks: {back: }
secrets: {token: {file: .env}}
configs: {page: {content: text}}
volumes:
  named: {name: shop_named}
  data:
";
    let deploy = "stack deploy -d --resolve-image never";
    let resolve = |text: &str, options: &str| {
        site.write("in.yml", text);
        site.write("out.yml", &site.shoal(&format!("stack config -c in.yml {options}")));
    };
    site.write("in.yml", file);
    site.shoal(&format!("{deploy} -c in.yml prod"));
    for options in ["", "--format json", "--skip-interpolation", "other"] {
        resolve(file, options);
        let diff = site.shoal("stack diff --resolve-image never -c out.yml prod");
        assert_eq!(diff, "No changes.", "{options}");
    }

    // Before 0.5, the output named the volume after the directory in which it was made.
    let kept = format!("{file}    name: other_checkout_data\n");
    resolve(&kept, "");
    site.shoal(&format!("{deploy} -c out.yml prod"));
    resolve(file, "");
    site.write("renamed.yml", &file.replace("  db:", "  pg:"));
    site.write("moved.yml", &file.replace("data:/d", "data:/e"));
    for source in ["in.yml", "out.yml", "renamed.yml --prune", "moved.yml"] {
        let refused = site.run(Tool::Shoal, &format!("{deploy} -c {source} prod")).failure();
        assert!(refused.unwrap().contains("add `name: other_checkout_data` under volumes.data"));
    }
    resolve(&kept, "");
    assert_eq!(site.shoal("stack diff --resolve-image never -c out.yml prod"), "No changes.");
    resolve(&format!("{file}    name: prod_data\n"), "");
    site.shoal(&format!("{deploy} -c out.yml prod"));
}

#[test]
fn prune_keeps_the_services_of_inactive_profiles() {
    let lab = joined(1, 0).unwrap();
    let site = Project::new(&lab);
    fs::remove_file(site.dir.join("compose.override.yml")).unwrap();
    let file = "x-idle: &idle {image: box:1, deploy: {replicas: 0}}\n\
                services:\n  web: *idle\n  debug: {<<: *idle, profiles: [tools]}\n";
    site.write("compose.yml", &format!("{file}  old: *idle\n"));
    site.shoal("stack deploy -d --profile tools");
    site.write("compose.yml", file);
    assert_eq!(site.shoal("stack diff --prune"), "- service shop_old");
    site.shoal("stack deploy -d --prune");
    assert_eq!(site.shoal("service ls --format {{.Name}}"), "shop_debug\nshop_web");
}

/// A resolved model with small images, health checks and directories; `None` if it needs a build.
fn with_stand_ins(mut model: Value, dir: &Path) -> Option<Value> {
    for service in model["services"].as_object_mut()?.values_mut() {
        if service.get("build").is_some() {
            return None;
        }
        service["image"] = json!("box:1");
        service["init"] = json!(true);
        service["entrypoint"] = Value::Null;
        service["command"] = json!(["sleep", "600"]);
        if let Some(check) = service.get_mut("healthcheck") {
            *check = json!({ "test": ["CMD", "true"], "interval": "200ms" });
        }
        let mounts = service.get_mut("volumes").and_then(Value::as_array_mut);
        for mount in mounts.into_iter().flatten().filter(|mount| mount["type"] == "bind") {
            mount["source"] = json!(dir.join("src"));
        }
    }
    Some(model)
}

#[test]
fn public_examples_come_up_with_all_three_commands() {
    let Some(dir) = std::env::var_os("COMPOSE_FILES") else {
        return testkit::skip("COMPOSE_FILES is not set");
    };
    let lab = joined(1, 2).unwrap();
    let site = Project::new(&lab);
    let mut count = 0;
    fs::remove_file(site.dir.join("compose.override.yml")).unwrap();
    let examples = fs::read_dir(Path::new(&dir).join("awesome-compose")).unwrap();
    for example in examples.map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()) {
        let config =
            format!("compose --project-directory {} config --format json", example.display());
        let model = site.run(Tool::Shoal, &config).json().unwrap();
        let Some(model) = with_stand_ins(model, &site.dir) else { continue };
        let services = model["services"].as_object().unwrap().len();
        eprintln!("{}: {services} services", model["name"]);
        site.write("compose.yml", &format!("{model:#}"));
        for [first, second] in [[Tool::Plugin, Tool::Shoal], [Tool::Shoal, Tool::Plugin]] {
            site.compose(first, "up --wait");
            let ids = site.shoal("compose ps -q");
            site.compose(second, "up -d");
            assert_eq!((site.shoal("compose ps -q"), ids.lines().count()), (ids, services));
            site.compose(second, "down -v");
        }
        site.shoal("stack deploy");
        assert_eq!(site.shoal("stack diff"), "No changes.");
        site.shoal(&format!("stack rm {}", model["name"].as_str().unwrap()));
        eventually("its tasks to go", LONG, || Ok(site.shoal("ps -q").is_empty())).unwrap();
        count += 1;
    }
    assert!(count > 0);
}

#[test]
fn container_commands_take_the_name_of_a_service() {
    let lab = booted(1).unwrap();
    let site = Project::new(&lab);
    site.write("compose.override.yml", "");
    site.write(
        "compose.yml",
        "services:
  app: {image: 'box:1', volumes: ['data:/data'], command: [sh, -c, 'echo text >/note']}
volumes: {data: {}}",
    );
    site.shoal("volume create other");
    site.shoal("compose up");
    assert_eq!(site.shoal("compose volumes -q"), "shop_data");
    site.shoal("compose commit app saved");
    assert_eq!(site.shoal("run --rm saved cat /note"), "text");
    site.shoal("compose export -o files.tar app");
    site.shoal("import files.tar exported");
    assert_eq!(site.shoal("run --rm exported cat /note"), "text");
    let stopped = site.run(Tool::Shoal, "compose attach app").failure().unwrap();
    assert!(stopped.contains("its state is exited"), "{stopped}");
}
