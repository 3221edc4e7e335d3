//! Makes the ordinary mistakes in `mistakes.txt`, and compares what the CLI says about each.

use integration::steps::cli::are_like;
use integration::{CommandOutput, IMAGE, LONG, Lab, booted, eventually, load_image, program};

const MISTAKES: &str = include_str!("mistakes.txt");
/// This host is in no cluster. It handles one `init` or `join` at a time.
const OUTSIDER: usize = 3;
const LANES: usize = 4;

const SET_UP: &str = r#"
    set -e
    printf 'http: {middlewares: {office: {ipAllowList: {sourceRange: [10.0.0.0/8]}}}}' >dynamic.yml
    shoal config create dynamic dynamic.yml
    shoal swarm update --api-name $MANAGER --traefik-labels on --traefik-file dynamic
    shoal service create -d --name web --replicas 2 -p 8080:80 --http web.test:80 $IMAGE
    shoal service create -d --name wiki -l traefik.enable=true \
        -l 'traefik.http.routers.wiki.rule=Host(`wiki.test`)' \
        -l traefik.http.routers.wiki.middlewares=office@file \
        -l traefik.http.services.wiki.loadbalancer.server.port=80 $IMAGE
    shoal service create -d --name moving --http moving.test:80 --update-order start-first \
        --update-deadline 10s --update-monitor 1s $IMAGE
    echo "services: {api: {image: $IMAGE, volumes: ['data:/data']}}" >shop.yml
    echo 'volumes: {data: {}}' >>shop.yml
    shoal stack deploy -d -c shop.yml shop
    shoal token create ci --role deploy --stack blog >token
    shoal swarm join-token -q worker >join-token
    shoal web ca >ca.pem
"#;

struct Mistake {
    title: String,
    host: usize,
    script: String,
    /// The exit code, and then the lines of standard error.
    expected: Vec<String>,
}

fn read(text: &str) -> Vec<Mistake> {
    let mistake = |block: &str| {
        let mut lines = block.lines().filter(|line| !line.is_empty());
        let title = lines.next().unwrap().to_owned();
        let (commands, expected): (Vec<&str>, _) = lines.partition(|line| line.starts_with('$'));
        let script = commands.iter().map(|line| line.split_once(' ').unwrap().1);
        Mistake {
            title,
            host: commands[0][1..2].parse().unwrap_or(1),
            script: script.collect::<Vec<_>>().join("\n"),
            expected: expected.into_iter().map(str::to_owned).collect(),
        }
    };
    text.split("\n## ").skip(1).map(mistake).collect()
}

fn shell(lab: &Lab, host: usize, script: &str) -> CommandOutput {
    let shoal = program("shoal", "SHOAL_BIN", false).unwrap();
    let dir = lab.folder().display();
    let script = format!(
        "cd {dir}; BIN={}; shoal() {{ $BIN \"$@\"; }}; IMAGE={IMAGE} MANAGER={}
         unset SHOAL_TOKEN DOCKER_CERT_PATH; export HOME={dir} SHOAL_HOST=unix://{}
         {script}",
        shoal.display(),
        lab.host(1).address(),
        lab.host(host).socket().display(),
    );
    lab.host(host).inside("sh", &["-c", &script]).unwrap()
}

/// Returns the real output if it isn't the expected one.
fn difference(lab: &Lab, mistake: &Mistake) -> Option<String> {
    let output = shell(lab, mistake.host, &mistake.script);
    let text = format!("= {}\n{}", output.code, output.err);
    let lines: Vec<&str> = text.lines().filter(|line| !line.is_empty()).collect();
    (!are_like(&mistake.expected, &lines))
        .then(|| format!("## {}\n{}\n", mistake.title, lines.join("\n")))
}

fn prepared_lab() -> Lab {
    let lab = booted(3).unwrap();
    let manager = lab.host(1);
    manager.run(&format!("swarm init --advertise-addr {}", manager.address())).unwrap();
    lab.host(2).join(manager, "worker").unwrap();
    load_image(&lab).unwrap();

    shell(&lab, 1, SET_UP).ok().unwrap();
    for (service, count) in [("web", 2), ("moving", 1), ("shop_api", 1)] {
        manager.wait_for_running(service, count, LONG).unwrap();
    }
    let with_token = "DOCKER_CERT_PATH=. SHOAL_TOKEN=$(cat token) $BIN -H tcp://$MANAGER:443 info";
    eventually("the API", LONG, || Ok(shell(&lab, 1, with_token).code == 0)).unwrap();
    lab
}

/// The commands that the hints lead to, on the same cluster.
fn check_reports(lab: &Lab) {
    let with_token = "DOCKER_CERT_PATH=. SHOAL_TOKEN=$(cat token) $BIN -H tcp://$MANAGER:443";
    for (script, expected) in [
        ("shoal explain shop", "stack shop: 1 of 1 services are ready"),
        ("shoal explain WEB.test", "web.test: service web, port 80"),
        ("shoal explain volume shop_data --format json", "\"service shop_api uses it\""),
        ("shoal stack status shop", "Health:     healthy\n\nSERVICE"),
        ("shoal stack status -f json shop", "\"State\":\"done\",\"Ready\":1,\"Wanted\":1"),
        ("shoal stack diff -c shop.yml --format json new", "\"Action\":\"create\",\"Kind\":"),
        ("shoal swarm inspect -f '{{index .Settings \"traefik-file\"}}'", "dynamic\n"),
        ("SHOAL_COMPLETE=fish $BIN -- shoal stack rm s", "shop\n"),
        ("SHOAL_COMPLETE=fish $BIN -- shoal token rm c", "ci\n"),
        ("SHOAL_COMPLETE=fish $BIN -- shoal exec web", "web.1\nweb.2\n"),
        (&format!("{with_token} explain shop 2>&1"), "Permission denied"),
        (&format!("{with_token} explain shop_data 2>&1"), "Permission denied"),
        (&format!("{with_token} explain host web.test 2>&1"), "host name web.test not found"),
    ] {
        let is_shown = || {
            let output = shell(lab, 1, script);
            anyhow::ensure!(output.out.contains(expected), "{output:?}");
            Ok(true)
        };
        eventually(script, integration::SHORT, is_shown).unwrap();
    }
}

#[test]
fn every_ordinary_mistake_is_told_its_cause_and_its_fix() {
    let lab = &prepared_lab();
    let mistakes = read(MISTAKES);
    let (in_turn, at_once): (Vec<_>, Vec<_>) = mistakes.iter().partition(|it| it.host == OUTSIDER);

    // Several of them wait for a timeout or a failing task, so they run beside each other.
    let lanes = (0..LANES).map(|lane| at_once.iter().copied().skip(lane).step_by(LANES).collect());
    let lanes: Vec<Vec<&Mistake>> = lanes.chain([in_turn]).collect();
    let run = |lane: &[&Mistake]| Vec::from_iter(lane.iter().filter_map(|it| difference(lab, it)));
    let differences: Vec<String> = std::thread::scope(|scope| {
        let threads = Vec::from_iter(lanes.iter().map(|lane| scope.spawn(|| run(lane))));
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert!(differences.is_empty(), "the CLI now says:\n\n{}", differences.join("\n"));

    check_reports(lab);
}
