//! Breaks deploys in many ways, and checks that the first two lines of each failure name its cause
//! and a next step.

use anyhow::{Context, Result, ensure};
use integration::steps::login::{PASSWORD_HASH, USER};
use integration::{CommandOutput, Host, IMAGE, LONG, Lab, Registry, eventually, joined};
use serde_json::Value as Json;

const LANES: usize = 6;

/// Runs a script, with the shell that the test image lacks.
const SHELL: &str = "volumes: ['/bin/busybox:/bin/busybox:ro'], entrypoint: [/bin/busybox, sh, -c]";
const RESTART: &str = "restart_policy: {delay: 200ms}";
const DEPLOY: &str = "restart_policy: {delay: 200ms}, update_config: {monitor: 3s}";

struct Breakage {
    name: &'static str,
    /// Fields of the service `web`, and of its `deploy` section.
    fields: &'static str,
    deploy: &'static str,
    /// Another service of the stack.
    other: &'static str,
    /// Parts of the first and the second line.
    cause: &'static str,
    step: &'static str,
}

const NOTHING: Breakage =
    Breakage { name: "", fields: "", deploy: "", other: "", cause: "", step: "" };

const CRASH: Breakage = Breakage {
    name: "crash",
    fields: "$SHELL, command: ['echo starting; echo FATAL: no DB_URL; echo bye; exit 3']",
    cause: "_web exited with code 3: FATAL: no DB_URL",
    step: "of service web in the stack's file",
    ..NOTHING
};

const COMMON: [Breakage; 3] = [
    CRASH,
    Breakage {
        name: "user",
        fields: "user: nobody-here",
        cause: "unable to find user nobody-here",
        step: "`user` of service web",
        ..NOTHING
    },
    Breakage {
        name: "check",
        fields: "healthcheck: {test: [CMD, curl, localhost], interval: 200ms, retries: 1}",
        cause: "curl",
        step: "`healthcheck` of service web",
        ..NOTHING
    },
];

const OTHERS: [Breakage; 16] = [
    Breakage {
        name: "pull",
        fields: "image: '127.0.0.1:1/absent:1'",
        cause: "cannot pull the image",
        step: "`image` of service web",
        ..NOTHING
    },
    Breakage {
        name: "private",
        fields: "image: '127.0.0.1:5000/team/app:1'",
        cause: "cannot start",
        step: "run `shoal login` and deploy with --with-registry-auth",
        ..NOTHING
    },
    Breakage {
        name: "entrypoint",
        fields: "entrypoint: [/nowhere]",
        cause: "/nowhere: no such file or directory",
        step: "`entrypoint` of service web",
        ..NOTHING
    },
    Breakage {
        name: "ends",
        fields: "$SHELL, command: ['true']",
        cause: "exited with code 0, but should keep running",
        step: "in the foreground",
        ..NOTHING
    },
    Breakage {
        name: "unhealthy",
        fields: "volumes: ['/bin/busybox:/bin/busybox:ro'], healthcheck: {interval: 200ms, \
                 retries: 1, test: [CMD, /bin/busybox, sh, -c, 'echo no database; exit 1']}",
        cause: "is unhealthy: the last health check exited with 1: no database",
        step: "`healthcheck` of service web",
        ..NOTHING
    },
    Breakage {
        name: "memory",
        fields: "$SHELL, command: ['x=x; while true; do x=$$x$$x; done']",
        deploy: "resources: {limits: {memory: 16m}}",
        cause: "ran out of memory at its limit of 16MiB",
        step: "`deploy.resources.limits.memory`",
        ..NOTHING
    },
    Breakage {
        name: "constraint",
        deploy: "placement: {constraints: [node.labels.disk==ssd]}",
        cause: "no node matches node.labels.disk==ssd",
        step: "--label-add disk=ssd",
        ..NOTHING
    },
    Breakage {
        name: "global",
        other: "agent: {image: $IMAGE, \
                deploy: {mode: global, placement: {constraints: [node.hostname==none]}}}",
        cause: "no node matches node.hostname==none",
        step: "`deploy.placement.constraints` of service agent",
        ..NOTHING
    },
    Breakage {
        name: "reservation",
        deploy: "resources: {reservations: {memory: 900g}}",
        cause: "no node has the reserved 900GiB of memory",
        step: "`deploy.resources.reservations`",
        ..NOTHING
    },
    Breakage {
        name: "bind",
        fields: "volumes: [{type: bind, source: /no/such, target: /data}]",
        cause: "bind source path does not exist: /no/such",
        step: "`volumes` of service web",
        ..NOTHING
    },
    Breakage {
        name: "http",
        fields: "environment: {A: b}",
        deploy: "labels: {shoal.http: '$STACK.test:81', shoal.update-deadline: 8s}",
        cause: "did not listen on",
        step: "the label `shoal.http`",
        ..NOTHING
    },
    Breakage {
        name: "httpback",
        fields: "environment: {A: b}",
        deploy: "labels: {shoal.http: '$STACK.test:81', shoal.update-deadline: 8s}, \
                 update_config: {failure_action: rollback, order: start-first}",
        cause: "did not listen on",
        step: "the label `shoal.http`",
        ..NOTHING
    },
    Breakage {
        name: "back",
        deploy: "update_config: {failure_action: rollback, monitor: 3s}",
        ..CRASH
    },
    Breakage {
        name: "migration",
        fields: "volumes: ['/bin/busybox:/bin/sh:ro']",
        deploy: "labels: {shoal.pre-deploy: 'echo no such table; exit 1'}",
        cause: "_web exited with code 1: no such table",
        step: "the label `shoal.pre-deploy`",
        ..NOTHING
    },
    Breakage {
        name: "dependency",
        fields: "environment: {A: b}, depends_on: {db: {condition: service_healthy}}",
        other: "db: {image: $IMAGE, deploy: {restart_policy: {delay: 200ms}}, \
                healthcheck: {test: [CMD, pg_isready], interval: 200ms, retries: 1}}",
        cause: "_db is unhealthy",
        step: "`healthcheck` of service db",
        ..NOTHING
    },
    Breakage {
        name: "job",
        fields: "environment: {A: b}, \
                 depends_on: {seed: {condition: service_completed_successfully}}",
        other: "seed: {image: $IMAGE, $SHELL, command: ['echo no such table; exit 2'], \
                deploy: {mode: replicated-job, restart_policy: {condition: none}}}",
        cause: "_seed exited with code 2: no such table",
        step: "of service seed in the stack's file",
        ..NOTHING
    },
];

fn deploy(lab: &Lab, stack: &str, breakage: &Breakage) -> Result<CommandOutput> {
    let Breakage { fields, deploy, other, .. } = breakage;
    let list = |parts: &[&str]| {
        Vec::from_iter(parts.iter().copied().filter(|part| !part.is_empty())).join(", ")
    };
    let image = if fields.contains("image:") { "" } else { "image: $IMAGE" };
    let usual = if deploy.contains("update_config") { RESTART } else { DEPLOY };
    let section = format!("deploy: {{{}}}", list(&[usual, deploy]));
    let web = format!("web: {{{}}}", list(&[image, fields, &section]));
    let text = format!("services: {{{}}}", list(&[&web, other]));

    let path = lab.folder().join(format!("{stack}.yml"));
    let text = text.replace("$SHELL", SHELL).replace("$IMAGE", IMAGE).replace("$STACK", stack);
    std::fs::write(&path, text)?;
    lab.host(1).shoal(&["stack", "deploy", "-c", &path.to_string_lossy(), stack])
}

fn check(lab: &Lab, breakage: &Breakage, is_update: bool) -> Result<()> {
    let stack = format!("{}-{}", breakage.name, if is_update { "update" } else { "first" });
    if is_update {
        // An update only waits for a port if the old version had a listener on its own.
        let route = "labels: {shoal.http: '$STACK.test:80'}";
        let labels = if breakage.deploy.contains("shoal.http") { route } else { "" };
        deploy(lab, &stack, &Breakage { deploy: labels, ..NOTHING })?.ok()?;
    }
    let text = deploy(lab, &stack, breakage)?.err;
    println!("## {stack}\n{text}");

    // A service that runs, but on another port, is only worth a warning.
    let lines = Vec::from_iter(text.lines());
    let hint = lines.iter().position(|line| line.starts_with("hint: ")).context(stack.clone())?;
    let cause = lines[hint - 1];
    let step = lines[hint];
    ensure!(cause.starts_with("shoal: ") || cause.starts_with("WARNING: "), "{stack}: {cause}");
    ensure!(cause.contains(breakage.cause), "{stack}: {cause}");
    ensure!(step.contains(breakage.step), "{stack}: {step}");
    ensure!(text.matches(breakage.cause).count() == 1, "{text}");
    for jargon in ["dockerexec", "non-zero exit", "service update", "service rollback"] {
        ensure!(!text.contains(jargon), "{stack} mentions {jargon}");
    }

    let rollback = format!("stack rollback {stack}");
    if step.contains(&rollback) {
        lab.host(1).run(&rollback).context(stack.clone())?;
    }
    lab.host(1).run(&format!("stack rm {stack}")).map(drop)
}

#[test]
fn a_failed_deploy_starts_with_its_cause_and_a_next_step() {
    let lab = &joined(1, 0).unwrap();
    let others = if testkit::is_long_run() { &OTHERS[..] } else { &[] };
    let login = format!("{USER}:{PASSWORD_HASH}");
    let _registry = testkit::is_long_run().then(|| Registry::serve(lab, Some(&login)).unwrap());
    let cases = COMMON.iter().chain(others).flat_map(|it| [(it, false), (it, true)]);

    let failures: Vec<String> = std::thread::scope(|scope| {
        let lanes = Vec::from_iter((0..LANES).map(|lane| {
            let own = cases.clone().skip(lane).step_by(LANES);
            let failed =
                own.filter_map(|(breakage, is_update)| check(lab, breakage, is_update).err());
            scope.spawn(|| Vec::from_iter(failed.map(|error| format!("{error:#}"))))
        }));
        lanes.into_iter().flat_map(|lane| lane.join().unwrap()).collect()
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn json(host: &Host, command: &str) -> Json {
    host.attempt(command).unwrap().out.lines().next().unwrap_or("null").parse().unwrap()
}

#[test]
fn every_report_has_the_same_diagnosis_once_and_offers_the_stacks_rollback() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    deploy(&lab, "shop", &NOTHING).unwrap().ok().unwrap();
    assert_eq!(deploy(&lab, "shop", &CRASH).unwrap().code, 1);

    for command in ["status", "stack status shop", "explain shop", "explain shop_web"] {
        eventually(command, LONG, || {
            let text = host.attempt(command)?.out;
            let mut lines = text.lines().filter(|line| *line != "1 problem:");
            ensure!(lines.next().is_some_and(|line| line.ends_with(CRASH.cause)), "{text}");
            ensure!(lines.next().is_some_and(|it| it.ends_with("stack rollback shop`")), "{text}");
            ensure!(text.matches("no DB_URL").count() == 1, "{text}");
            ensure!(!text.contains("non-zero exit"), "{text}");
            println!("## {command}\n{text}");
            Ok(true)
        })
        .unwrap();
    }

    let words = serde_json::json!(["stack", "rollback", "shop"]);
    let problem = json(host, "status --format json");
    assert_eq!(problem["Diagnosis"]["NextStep"]["Command"], words, "{problem}");
    assert!(!problem["Message"].to_string().contains("DB_URL"), "alerts send this: {problem}");
    let explained = json(host, "explain shop --format json");
    assert_eq!(explained["Diagnoses"][0]["Object"], "shop_web");
    assert_eq!(explained["Diagnoses"][0]["NextStep"]["Command"], words);

    host.run("stack rollback shop").unwrap();
    eventually("no problems", LONG, || Ok(host.attempt("status")?.code == 0)).unwrap();
}
