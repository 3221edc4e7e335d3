//! Drives a cluster with Docker's own CLI, through any of its managers.
//!
//! The commands and their expected output are in `docker.txt`. All differences are reported, not
//! only the first.

use std::fmt::Write as _;
use std::path::PathBuf;

use integration::steps::cli::{CURRENT_CLI, are_like};
use integration::{CommandOutput, IMAGE, LONG, Lab, eventually, joined};

const LINES: &str = include_str!("docker.txt");
const STACK: &str = include_str!("stack.yml");

/// A command and its expected result.
#[derive(Debug, Default)]
struct Case {
    host: usize,
    args: Vec<String>,
    code: i32,
    errors: Vec<String>,
    out: Vec<String>,
}

fn read(text: &str) -> Vec<Case> {
    let mut cases: Vec<Case> = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with("# ") && *line != "#") {
        if let Some(rest) = line.strip_prefix('$') {
            let (host, args) = rest.split_once(' ').unwrap();
            cases.push(Case {
                host: host.parse().unwrap_or(1),
                args: split_arguments(args),
                ..Case::default()
            });
            continue;
        }
        let Some(case) = cases.last_mut() else { continue };
        match line.split_at_checked(2) {
            Some(("= ", code)) => case.code = code.parse().unwrap(),
            Some(("! ", text)) => case.errors.push(text.to_owned()),
            _ => case.out.push(line.to_owned()),
        }
    }
    for case in &mut cases {
        // A blank line before the next section isn't part of the output.
        while case.out.last().is_some_and(String::is_empty) {
            case.out.pop();
        }
    }
    cases
}

/// Splits at spaces, except inside a template.
fn split_arguments(line: &str) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    for part in line.split(' ') {
        match words.last_mut() {
            Some(open) if open.matches("{{").count() > open.matches("}}").count() => {
                *open = format!("{open} {part}");
            }
            _ => words.push(part.to_owned()),
        }
    }
    words
}

fn differences(case: &Case, answer: &CommandOutput) -> String {
    let mut text = String::new();
    if answer.code != case.code {
        writeln!(text, "  ended with {}, not {}: {}", answer.code, case.code, answer.err).unwrap();
    }
    for error in case.errors.iter().filter(|error| !answer.err.contains(*error)) {
        writeln!(text, "  said `{}`, not `{error}`", answer.err.trim()).unwrap();
    }
    let mut lines: Vec<&str> = answer.out.lines().collect();
    while lines.last().is_some_and(|line| line.trim().is_empty()) {
        lines.pop();
    }
    if !are_like(&case.out, &lines) {
        writeln!(text, "  printed {lines:#?}\n  not {:#?}", case.out).unwrap();
    }
    text
}

/// Returns the latest Docker CLI, as installed by `tests/compat/clients/docker`. Returns `None` if
/// it is missing or `DOCKER_BIN` is set.
fn current() -> Option<PathBuf> {
    let path = Some(PathBuf::from(CURRENT_CLI)).filter(|path| path.is_file());
    if path.is_none() {
        testkit::skip(
            "the current docker command is left out: tests/compat/clients/docker installs it",
        );
    }
    path.filter(|_| std::env::var_os("DOCKER_BIN").is_none())
}

/// `true` if a command changes nothing, so that another docker command may ask once more.
fn only_reads(case: &Case) -> bool {
    let words = ["ls", "ps", "inspect", "info", "version", "events"];
    case.args.iter().take(2).any(|arg| words.contains(&arg.as_str()))
}

/// As in Swarm, ports and addresses are allocated after the request has returned.
fn reads_allocation(case: &Case) -> bool {
    case.args.iter().any(|arg| arg.contains(".Endpoint.") || arg.contains(".IPAM."))
}

#[test]
fn the_docker_cli_drives_a_cluster() {
    let lab = joined(3, 0).unwrap();
    std::fs::write(lab.folder().join("stack.yml"), STACK).unwrap();
    let mut wrong = String::new();
    let cases = read(LINES);
    assert!(cases.len() >= 120, "{} command lines", cases.len());
    let current = current();
    for (number, case) in cases.iter().enumerate() {
        settle(&lab, case);
        let args: Vec<&str> = case.args.iter().map(String::as_str).collect();
        let host = lab.host(case.host);
        if reads_allocation(case) {
            // If the wait fails, the comparison below reports the difference.
            let _ = eventually("the allocation", LONG, || {
                Ok(differences(case, &host.docker(lab.folder(), &args)?).is_empty())
            });
        }

        // Both clients run the read-only commands, and take turns with the others.
        let asks = only_reads(case);
        let turn = number % 2 == 0;
        let old = current.is_none() || asks || turn;
        let new = current.as_ref().filter(|_| asks || !turn);
        let answers = old.then(|| host.docker(lab.folder(), &args));
        let answers = answers
            .into_iter()
            .chain(new.map(|program| host.docker_of(program, lab.folder(), &args)));
        for answer in answers {
            let differences = differences(case, &answer.unwrap());
            if !differences.is_empty() {
                writeln!(wrong, "$ docker {}\n{differences}", case.args.join(" ")).unwrap();
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
}

/// Waits for the services if the next line looks at them, since `-d` does not wait for them.
fn settle(lab: &Lab, case: &Case) {
    let looks =
        ["ls", "ps", "logs", "rm"].iter().any(|word| case.args.iter().any(|arg| arg == word));
    if !looks || !["service", "stack", "node", "ps"].contains(&case.args[0].as_str()) {
        return;
    }
    eventually("the services to be as wanted", LONG, || {
        let lines = lab.host(1).shoal(&["service", "ls", "--format", "{{.Replicas}}"])?.lines()?;
        Ok(lines
            .iter()
            .all(|line| line.split_once('/').is_some_and(|(running, wanted)| running == wanted)))
    })
    .unwrap();
}

#[test]
fn a_node_outside_a_cluster_returns_dockers_error() {
    let lab = integration::booted(1).unwrap();
    let host = lab.host(1);
    let docker = |args: &[&str]| host.docker(lab.folder(), args).unwrap();
    let rejected = docker(&["service", "ls"]).failure().unwrap();
    assert!(rejected.contains("This node is not a swarm manager. Use \"docker swarm init\""));
    let rejected = docker(&["swarm", "join", "--token", "BAD", "127.0.0.1:2377"]).failure();
    assert!(rejected.unwrap().contains("token"));
    let left = docker(&["swarm", "leave"]).failure().unwrap();
    assert!(left.contains("This node is not part of a swarm"), "{left}");
    let state = docker(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok().unwrap();
    assert_eq!(state, "inactive\n");

    let created = docker(&["swarm", "init", "--advertise-addr", host.address()]).ok().unwrap();
    assert!(created.starts_with("Swarm initialized: current node ("), "{created}");
    assert!(created.contains("    docker swarm join --token SWMTKN-1-"), "{created}");
    let archive = lab.folder().join("whoami.tar");
    integration::load_image(&lab).unwrap();
    docker(&["rmi", IMAGE]).ok().unwrap();
    let loaded = docker(&["load", "-i", archive.to_str().unwrap()]).ok().unwrap();
    assert_eq!(loaded, format!("Loaded image: {IMAGE}\n"));
    assert_eq!(docker(&["swarm", "leave", "--force"]).ok().unwrap(), "Node left the swarm.\n");
}

/// Checks what the latest Docker CLI, or a program that uses its library, sees on one node.
#[test]
fn the_latest_docker_cli_works() {
    let Some(program) = current() else {
        return testkit::skip("it needs the current docker command, and DOCKER_BIN unset");
    };
    let lab = integration::booted(1).unwrap();
    integration::load_image(&lab).unwrap();
    let host = lab.host(1);
    let docker = |line: &str| {
        let words = split_arguments(line);
        let args: Vec<&str> = words.iter().map(String::as_str).collect();
        host.docker_of(&program, lab.folder(), &args).unwrap()
    };
    let output = |line: &str| docker(line).ok().unwrap().trim().to_owned();
    let ip = host.address();
    output(&format!("swarm init --advertise-addr {ip}"));
    // The settings also apply when a new cluster is forced.
    output(&format!("swarm init --force-new-cluster --autolock --advertise-addr {ip}"));
    assert!(output("swarm unlock-key -q").starts_with("SWMKEY-"));
    std::fs::write(lab.folder().join("file"), "x").unwrap();
    let id = output("config create one file");
    output(&format!("config create {id} file"));
    output(&format!("config rm {id}"));
    assert_eq!(output("config ls --format {{.Name}}"), id, "an id wins over a name");

    output("network create -d overlay back");
    output("network create bridged");
    let taken = docker("network create -d overlay bridged").failure().unwrap();
    assert!(taken.contains("already exists"), "{taken}");
    let create = "service create -d --name MyApp --tty --network back --cap-add SYS_CHROOT \
                  --stop-signal SIGTERM --log-driver json-file --log-opt env=a --env a=b";
    output(&format!("{create} {IMAGE}"));
    host.wait_for_running("MyApp", 1, LONG).unwrap();
    assert_eq!(output("inspect --format {{.Spec.Name}} MyApp"), "MyApp");
    let peer = "network inspect -v --format \
                {{range .Services}}{{range .Tasks}}{{.EndpointIP}}{{end}}{{end}} back";
    assert!(output(peer).parse::<std::net::IpAddr>().is_ok());
    let container = output("ps -q --filter network=back");
    assert!(!container.is_empty() && output("ps -q --filter network=bridged").is_empty());
    let settings = "{{json .HostConfig.CapAdd}}{{.Config.StopSignal}}";
    let shown = output(&format!("inspect --format {settings} {container}"));
    assert_eq!(shown, r#"["CAP_SYS_CHROOT"]SIGTERM"#);
    let written = output("service logs --raw --details MyApp");
    assert!(written.contains("a=b") && !written.contains('\u{0}'), "no frames: {written:?}");
    let written = output(&format!("logs --details {container}"));
    assert!(written.starts_with("a=b ") && !written.contains('\u{0}'), "{written:?}");
    output("service update -d --label-add x=y MyApp");
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    let reported = output(&format!("events --since 0 --until {}", now.as_secs() + 1));
    assert!(
        reported.contains("service create") && reported.contains("service update"),
        "{reported}"
    );
    assert!(output("system df --format {{.Type}}:{{.TotalCount}}").contains("Images:1"));
}
