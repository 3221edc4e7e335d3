//! The application: a stack with PostgreSQL, a built web tier and a scheduled job, and the backups
//! and the alert that the production checklist asks for.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result};
use serde_json::{Value as Json, json};

use crate::world::{World, shell};

pub(crate) const HOST_NAME: &str = "shop.test";
pub(crate) const VOLUME: &str = "orders";
const EVERY_MINUTE: &str = "* * * * *";

/// What the administrator has deployed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Release {
    /// Built into the web image.
    pub version: u32,
    /// The content of a secret.
    pub motto: u32,
    /// A variable of the database, which restarts when it changes.
    pub database_setting: u32,
    pub database_starts_first: bool,
    /// The containers of the database and the website have user namespaces.
    pub has_userns: bool,
    /// The ID of an image that no service uses.
    pub tools_image: String,
}

impl Release {
    /// What a web task of this release responds with.
    pub(crate) fn signature(&self) -> String {
        format!("{} {}", self.version, self.motto)
    }
}

pub(crate) fn install(world: &World) -> Result<()> {
    shell("/usr/bin/python3 -c 'import psycopg2'", &[])
        .context("psycopg2 is missing: run `tests/support/tools/install soak`")?;
    write_sources(world)?;

    world.run(&format!("alert add ops --after 10s --url {}", world.webhook.url("/")))?;
    for (name, content) in [("password", "correct horse"), ("motto", "0")] {
        fs::write(world.path(name), content)?;
        world.run(&format!("secret create {name} {}", world.path(name)))?;
    }
    if world.plan.has_external_volume {
        let labels = volume_labels(world).into_iter();
        let labels: Vec<_> = labels.map(|(key, value)| format!("--label={key}={value}")).collect();
        let words = ["volume", "create", VOLUME].into_iter().chain(labels.iter().map(|it| &**it));
        world.any_node(|_| true)?.host().shoal(&words.collect::<Vec<_>>())?.ok()?;
        world.primary()?;
    }

    let sources = world.path("shop");
    world.run(&format!("build -q --target base -t shop/base {sources}"))?;
    let tools = world.run(&format!("build -q --target tools -t shop/tools {sources}"))?;
    world.release.lock().tools_image = tools;
    deploy(world)?;

    let key = world.path("swarm.key");
    let target = world.path("backups/swarm");
    let schedule = ["swarm", "backup", "--schedule", EVERY_MINUTE, "--key-file", &key, &target];
    world.manager()?.host().shoal(&schedule)?.ok()?;

    update_dns(world)?;
    world.client.start(&world.run("web ca")?)
}

pub(crate) fn update_dns(world: &World) -> Result<()> {
    world.client.point_at(world.nodes().filter(|it| !it.is_at_home()).map(|it| it.address()))
}

/// Deploys the world's current release.
pub(crate) fn deploy(world: &World) -> Result<()> {
    world.run(&deploy_command(world, |_| {})?).map(drop)
}

/// Writes the stack file of the current release, with an edit, and returns the command for it.
pub(crate) fn deploy_command(world: &World, edit: impl FnOnce(&mut Json)) -> Result<String> {
    let release = world.release.lock().clone();
    let file = world.path("shop/compose.yaml");
    let servers = format!("{}:/servers:ro", integration::servers_dir()?);
    fs::write(world.path("shop/version"), release.version.to_string())?;
    let mut project = stack_file(world, &release, &servers);
    edit(&mut project);
    fs::write(&file, format!("{project:#}"))?;
    Ok(format!("stack deploy -q --build --wait-timeout 150s -c {file} shop"))
}

fn write_sources(world: &World) -> Result<()> {
    let script = "cd $1 && mkdir -p shop backups/swarm backups/volumes root/etc root/data
        mkdir -m 777 witness
        cd root && ln -s usr/bin usr/lib usr/lib64 . && chown 70:70 data
        echo postgres:x:70:70::/data:/bin/sh >etc/passwd
        tar -cf ../shop/root.tar .";
    shell(script, &[&world.lab.folder()])?;

    fs::write(world.path("shop/Dockerfile"), include_str!("../shop/Dockerfile"))?;
    fs::write(world.path("shop/database.sh"), include_str!("../shop/database.sh"))?;
    Ok(fs::write(world.path("shop/web.py"), include_str!("../shop/web.py"))?)
}

fn volume_labels(world: &World) -> BTreeMap<&'static str, String> {
    let mut labels = BTreeMap::from([
        ("shoal.backup", world.path("backups/volumes")),
        ("shoal.backup-schedule", EVERY_MINUTE.to_owned()),
    ]);
    if world.plan.shape.has_workers() {
        labels.insert("shoal.copies", "1".to_owned());
        labels.insert("shoal.max-loss", format!("{}s", world.plan.max_loss_secs));
    }
    labels
}

/// All hosts see the witness directory, although it is on a local disk. With `off`, this label
/// keeps it from tying a service to one node.
pub(crate) const FREE_WITNESS: &str = "shoal.follow-volume./witness";

fn stack_file(world: &World, release: &Release, servers: &str) -> Json {
    let plan = world.plan;
    let programs = "/usr:/usr:ro";
    let witness = format!("{}:/witness", world.path("witness"));
    let health_check = |port: u16| match plan.has_health_checks {
        true => json!({
            "test": ["CMD", "/bin/bash", "-c", format!(": </dev/tcp/127.0.0.1/{port}")],
            "interval": "10s", "start_period": "60s", "start_interval": "250ms",
        }),
        false => json!({ "disable": true }),
    };
    let volume = match plan.has_external_volume {
        true => json!({ "external": true }),
        false => json!({ "name": VOLUME, "labels": volume_labels(world) }),
    };
    let database_order = if release.database_starts_first { "start-first" } else { "stop-first" };

    let sandbox = if release.has_userns { json!({ "shoal.userns": "auto" }) } else { json!({}) };

    let database = json!({
        "labels": sandbox,
        "image": "shop/base", "command": ["/bin/bash", "/database.sh"], "user": "70:70",
        "environment": { "NODE": "{{.Node.Hostname}}", "SETTING": release.database_setting },
        "volumes": [programs, servers, witness, format!("{VOLUME}:/data")],
        "secrets": ["password"], "stop_signal": "SIGINT", "healthcheck": health_check(5432),
        "deploy": {
            "endpoint_mode": plan.database_endpoint_mode,
            "labels": { FREE_WITNESS: "off" },
            "update_config": { "order": database_order },
        },
    });
    let web = json!({
        "labels": sandbox,
        "image": "shop/web", "build": { "context": ".", "target": "web" },
        "command": ["/usr/bin/python3", "/web.py"], "volumes": [programs],
        "environment": { "POOL": u8::from(plan.has_pool) },
        "secrets": ["password", "motto"], "healthcheck": health_check(8000),
        "deploy": {
            "replicas": 3,
            "labels": { "shoal.http": format!("{HOST_NAME}:8000"), "shoal.rebalance": "auto" },
            "update_config": { "order": plan.web_update_order },
        },
    });
    let report = "echo $$NODE >>/witness/reports; [ ! -e /witness/hang ] || exec sleep 1d";
    let job = json!({
        "image": "shop/base", "command": ["/bin/sh", "-c", report], "init": true,
        "environment": { "NODE": "{{.Node.Hostname}}" }, "volumes": [programs, witness],
        "deploy": {
            "mode": "replicated-job",
            "labels": { "shoal.schedule": EVERY_MINUTE, FREE_WITNESS: "off" },
        },
    });
    json!({
        "services": { "db": database, "web": web, "report": job },
        "networks": { "default": { "driver": "overlay", "driver_opts": { "encrypted": "" } } },
        "secrets": { "password": { "external": true }, "motto": { "external": true } },
        "volumes": { VOLUME: volume },
    })
}

/// The node of each run of the scheduled job so far.
pub(crate) fn job_runs(world: &World) -> Vec<String> {
    let text = fs::read_to_string(world.path("witness/reports")).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}
