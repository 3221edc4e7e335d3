//! A team's other stacks: a restricted site, a stack that follows Git, and a preview.
//!
//! Each event has its own stack, waits out faults and can be repeated, so it can run during any
//! other event.

use std::fs;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::steps::delivery::Website;
use serde_json::{Value as Json, json};

use super::Event;
use crate::checks::Violation;
use crate::world::{World, shell};

pub(super) const EVENTS: &[Event] = &[
    Event::new("restricted-route", restricted_route),
    Event::new("git-push", git_push),
    Event::new("preview-expires", preview_expires),
];

const PATIENCE_SECS: u64 = 180;
/// The names that must never let the client in, and the status with which each refuses it.
const CLOSED: [(&str, u16); 2] = [("outsider.test", 403), ("anonymous.test", 401)];

/// The client keeps trying from before the routes exist until they are removed.
fn restricted_route(world: &World) -> Result<()> {
    let pause = Duration::from_millis(100);
    let visitors = CLOSED.map(|(name, _)| (name, site(world, name).visit(1, "/", pause)));
    let result = check_restrictions(world).and(run(world, "stack rm office"));

    for (name, visitor) in visitors {
        ensure!(visitor.finish().iter().all(Result::is_err), Violation::RouteOpen(name.to_owned()));
    }
    result
}

fn check_restrictions(world: &World) -> Result<()> {
    let client = world.lab.client().address();
    let mut services = json!({ "login": service("login.test", "login") });
    for (name, allowed, path) in
        [("member", client, "/"), ("outsider", "192.0.2.0/24", "/"), ("anonymous", client, "/deny")]
    {
        services[name] = service(&format!("{name}.test"), "private");
        let labels = &mut services[name]["deploy"]["labels"];
        labels["shoal.http-allow"] = json!(allowed);
        labels["shoal.http-forward-auth"] = json!(format!("http://login:8000{path}"));
    }
    let file = world.path("office.yaml");
    fs::write(&file, json!({ "services": services }).to_string())?;
    run(world, &format!("stack deploy -q --wait-timeout 150s -c {file} office"))?;

    wait_for_version(world, "member.test", "private")?;
    for (name, status) in CLOSED {
        wait_for_refusal(world, name, status)?;
    }

    run(world, "service rm office_login")?;
    wait_for_refusal(world, "member.test", 503)
}

/// The path is unique, so that an entry from an earlier event doesn't count.
fn wait_for_refusal(world: &World, name: &str, status: u16) -> Result<()> {
    let path = format!("/probe-{}", world.random_below(1 << 32));
    world.retry(PATIENCE_SECS, || {
        ensure!(site(world, name).get(&path).is_err(), "{name} lets the client in");
        let log = world.query(&format!("web logs --status {status} {name}"))?;
        ensure!(log.contains(&path), "`web logs` has no {status} for {name}{path}");
        Ok(())
    })
}

/// Serves repositories from the client's host, which no event switches off.
struct GitServer(Child);

impl GitServer {
    fn start(world: &World) -> Result<Self> {
        let client = world.lab.client();
        // `git daemon` would run the server as a child, which would outlive it.
        let program = format!("{}/git-daemon", shell("git --exec-path", &[])?.trim());
        let child = Command::new("nsenter")
            .arg(format!("--net={}", client.netns().display()))
            .args([program.as_str(), "--export-all", "--reuseaddr"])
            .arg(format!("--listen={}", client.address()))
            .arg(format!("--base-path={}", world.path("git")))
            .spawn()?;
        Ok(Self(child))
    }
}

impl Drop for GitServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn git_push(world: &World) -> Result<()> {
    shell(
        "git init -q --bare $1; git init -q $2",
        &[&world.path("git/wiki"), &world.path("wiki")],
    )?;
    let _server = GitServer::start(world)?;
    check_commits(world).and(run(world, "stack rm wiki"))
}

fn check_commits(world: &World) -> Result<()> {
    let url = format!("git://{}/wiki#main", world.lab.client().address());
    push(world, &json!({ "web": service("wiki.test", "first") }))?;
    run(world, &format!("stack follow -d --every 2s --role admin wiki {url}"))?;
    wait_for_version(world, "wiki.test", "first")?;

    let good = push(world, &json!({ "web": service("wiki.test", "second") }))?;
    wait_for_sync(world, "synced", "Commit", &good)?;
    wait_for_version(world, "wiki.test", "second")?;

    // The valid half of the commit must not be deployed either.
    let valid = service("wiki.test", "half-deployed");
    let services = json!({ "web": valid, "worker": service("not a name", "") });
    let broken = push(world, &services)?;
    wait_for_sync(world, "failed", "RejectedCommit", &broken)?;
    let spec = world.retry(PATIENCE_SECS, || {
        let problems = world.manager()?.problems()?;
        ensure!(problems.iter().any(|it| it.kind == "sync-failed"), "status has {problems:?}");
        world.query("service inspect wiki_web")
    })?;
    ensure!(!spec.contains("half-deployed"), Violation::BrokenCommitApplied);
    wait_for_version(world, "wiki.test", "second")
}

/// Returns the new commit.
fn push(world: &World, services: &Json) -> Result<String> {
    fs::write(world.path("wiki/compose.yaml"), json!({ "services": services }).to_string())?;
    let script = "cd $1; git add .
        git -c user.name=soak -c user.email=soak@example.com commit --allow-empty -qm change
        git push -q ../git/wiki HEAD:refs/heads/main; git rev-parse HEAD";
    let commit = shell(script, &[&world.path("wiki")])?.trim().to_owned();
    world.note(&format!("pushed {commit}"));
    Ok(commit)
}

fn wait_for_sync(world: &World, state: &str, field: &str, commit: &str) -> Result<()> {
    world.retry(PATIENCE_SECS, || {
        let output = world.manager()?.host().attempt("stack status -f json wiki")?;
        let status: Json = output.out.parse()?;
        ensure!(status["State"] == state && status[field] == commit, "the stack is at {status}");
        Ok(())
    })
}

fn preview_expires(world: &World) -> Result<()> {
    let mut web = service("preview.test", "preview");
    web["volumes"] = json!(["/usr:/usr:ro", "data:/data"]);
    let file = world.path("preview.yaml");
    fs::write(&file, json!({ "services": { "web": web }, "volumes": { "data": {} } }).to_string())?;

    // The short period only starts once the preview works, however long a fault delays that.
    let deploy = format!("stack deploy --detach -c {file} --expire-volumes --expires");
    run(world, &format!("{deploy} 1h preview"))?;
    wait_for_version(world, "preview.test", "preview")?;
    run(world, &format!("{deploy} 10s preview"))?;

    world.retry(PATIENCE_SECS, || {
        for list in ["stack ls", "service ls", "network ls", "volume ls --cluster", "web ls"] {
            ensure!(!world.query(list)?.contains("preview"), "`{list}` still has the preview");
        }
        ensure!(site(world, "preview.test").get("/").is_err(), "the preview still responds");
        Ok(())
    })
}

fn service(name: &str, version: &str) -> Json {
    let program = include_str!("../../shop/blog.py");
    json!({
        "image": "shop/base", "command": ["/usr/bin/python3", "-c", program], "init": true,
        "environment": { "VERSION": version }, "volumes": ["/usr:/usr:ro"],
        "deploy": { "labels": { "shoal.http": format!("{name}:8000"), "shoal.http-cert": "none" } },
    })
}

fn site(world: &World, name: &str) -> Website {
    Website::new(&world.lab, &world.node(1).address(), name)
}

fn wait_for_version(world: &World, name: &str, version: &str) -> Result<()> {
    world.retry(PATIENCE_SECS, || site(world, name).check_version(version))
}

fn run(world: &World, command: &str) -> Result<()> {
    world.retry(PATIENCE_SECS, || world.run(command)).map(drop)
}
