//! Deploys the labels in `web_traefik.txt`, and checks the statuses of Shoal's proxy and Traefik.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use integration::steps::login::{PASSWORD_HASH, USER};
use integration::steps::web::{lab_with_client, status, wait_for_status};
use integration::{Host, IMAGE, LONG, eventually};
use testkit::servers::TRAEFIK;

/// It only listens on the loopback address of a test host.
const TRAEFIK_OPTIONS: [&str; 10] = [
    "--global.sendAnonymousUsage=false",
    "--global.checkNewVersion=false",
    "--entryPoints.web.address=127.0.0.1:8080",
    "--entryPoints.websecure.address=127.0.0.1:8443",
    "--entryPoints.websecure.http.tls=true",
    "--entryPoints.vpn.address=127.0.0.1:9443",
    "--serversTransport.forwardingTimeouts.dialTimeout=20ms",
    "--providers.swarm.exposedByDefault=false",
    "--providers.swarm.refreshSeconds=1",
    "--providers.swarm.constraints=!Label(`traefik.scope.internal`,`true`) \
     && !Label(`traefik.constraint-label`,`internal`)",
];

struct Probe {
    title: &'static str,
    url: String,
    shoal: &'static str,
    traefik: &'static str,
}

fn deploy_cases(host: &Host, options: &[&str]) -> Vec<Probe> {
    let mut probes = Vec::new();
    for (number, case) in include_str!("web_traefik.txt").split("\n\n").enumerate().skip(1) {
        let name = format!("case{number}.test");
        for (at, lines) in case.split("\n+\n").enumerate() {
            let service = format!("s{number}-{at}");
            let lines =
                lines.replace("rule=H\n", "rule=H \n").replace("=H ", &format!("=Host(`{name}`)"));
            let labels = label_flags(&service, &lines);
            let labels: Vec<_> = labels.iter().map(String::as_str).collect();
            let create = ["service", "create", "-d", "--name", &service];
            host.shoal(&[&create, options, &labels, &[IMAGE]].concat()).unwrap().ok().unwrap();
        }

        let title = case.lines().next().unwrap();
        for line in case.lines().filter_map(|line| line.strip_prefix("> ")) {
            let [scheme, path, shoal, traefik] =
                Vec::from_iter(line.split(' ')).try_into().unwrap();
            probes.push(Probe { title, url: format!("{scheme}://{name}{path}"), shoal, traefik });
        }
    }
    probes
}

fn label_flags(service: &str, lines: &str) -> Vec<String> {
    let common = [
        "traefik.enable=true",
        "S.app$.loadbalancer.server.port=80",
        "M.auth$.basicauth.users=USERS",
    ];
    let flag = |line: &str| {
        let label = match line.split_at(2) {
            ("R.", rest) => format!("traefik.http.routers.{rest}"),
            ("S.", rest) => format!("traefik.http.services.{rest}"),
            ("M.", rest) => format!("traefik.http.middlewares.{rest}"),
            _ => line.to_owned(),
        };
        format!("--label={label}")
            .replace('$', service)
            .replace("USERS", &format!("{USER}:{PASSWORD_HASH}"))
    };
    common
        .into_iter()
        .chain(lines.lines().filter(|it| !it.starts_with(['#', '>'])))
        .map(flag)
        .collect()
}

/// `run` returns the status that a probe gets, and the one that it should get.
fn check(probes: &[Probe], run: impl Fn(&Probe) -> Result<(String, &str)>) -> Result<()> {
    eventually("the expected statuses", LONG, || {
        let mut wrong = Vec::new();
        for probe in probes {
            let (found, expected) = run(probe)?;
            if found != expected {
                wrong.push(format!("{}: {} gets {found}, not {expected}", probe.title, probe.url));
            }
        }
        ensure!(wrong.is_empty(), "\n{}", wrong.join("\n"));
        Ok(true)
    })
    .map(drop)
}

#[test]
fn no_request_that_traefik_would_reject_reaches_a_task() {
    let lab = lab_with_client(1, 0);
    let host = lab.host(1);
    host.run("swarm update --traefik-labels on").unwrap();
    let probes = deploy_cases(host, &[]);
    // A route without a running task responds with 503 too.
    eventually("the tasks", LONG, || {
        Ok(host.run("service ls --format {{.Replicas}}")?.lines().all(|line| line == "1/1"))
    })
    .unwrap();

    assert!(probes.iter().all(|probe| probe.shoal != "200" || probe.traefik == "200"));
    check(&probes, |probe| Ok((status(&lab, host, &probe.url)?, probe.shoal))).unwrap();
    assert!(host.run("explain s10-0").unwrap().contains("of service s10-1 has priority"));
    let raise = "service update -d --label-add traefik.http.routers.as10-1.priority=99 s10-1";
    assert!(host.attempt(raise).unwrap().err.contains("case10.test/health is not served"));

    let invalid = host.attempt("swarm update --traefik-constraint public").unwrap();
    assert!(invalid.failure().unwrap().contains("LABEL=VALUE"));
    host.run("swarm update --traefik-constraint traefik.scope.internal=true").unwrap();
    wait_for_status(&lab, host, "https://case6.test/", "200");
    wait_for_status(&lab, host, "https://case1.test/", "503");
}

#[test]
fn traefik_responds_as_the_cases_say() {
    let fetched = Path::new(TRAEFIK).exists().then(|| TRAEFIK.into());
    let Some(program) = std::env::var_os("TRAEFIK_BIN").or(fetched) else {
        return testkit::skip("Traefik is missing: run `./test packages traefik`");
    };
    let lab = lab_with_client(1, 0);
    let host = lab.host(1);
    host.run("network create -d overlay web").unwrap();
    let probes = deploy_cases(host, &["--network", "web"]);
    let mut traefik = Command::new("nsenter")
        .arg(format!("--net={}", host.netns().display()))
        .arg(program)
        .args(TRAEFIK_OPTIONS)
        .arg(format!("--providers.swarm.endpoint=unix://{}", host.socket().display()))
        .env("NO_PROXY", "*")
        .stdout(Stdio::null())
        .spawn()
        .unwrap();

    let checked = check(&probes, |probe| {
        let options = "-sk --noproxy * -o /dev/null -w %{http_code} \
                       --connect-to :80:127.0.0.1:8080 --connect-to :443:127.0.0.1:8443";
        let args: Vec<_> = options.split(' ').chain([probe.url.as_str()]).collect();
        let found = host.inside("curl", &args)?.ok()?;
        // Traefik isn't on the tasks' network, so it fails when it tries to forward a request.
        Ok((found.replace("502", "200").replace("504", "200"), probe.traefik))
    });
    traefik.kill().unwrap();
    traefik.wait().unwrap();
    checked.unwrap();
}
