//! The examples that `--help` and the CLI reference show for common commands.
//!
//! They are kept in one table so that a test can parse each of them.

use clap::Command;

const EXAMPLES: &[(&str, &[&str])] = &[
    ("shoal daemon", &["shoal daemon --metrics-addr 127.0.0.1:9323"]),
    ("shoal help", &["shoal help stack deploy", "shoal help labels"]),
    ("shoal doctor", &["shoal doctor", "shoal doctor --report report.tar.gz"]),
    ("shoal swarm init", &["shoal swarm init --advertise-addr 192.0.2.10"]),
    ("shoal swarm join", &["shoal swarm join --token TOKEN 192.0.2.10:2377"]),
    ("shoal swarm join-token", &["shoal swarm join-token worker"]),
    ("shoal swarm upgrade", &["shoal swarm upgrade shoal_0.6.0_amd64.deb shoal_0.6.0_arm64.deb"]),
    ("shoal swarm inspect", &["shoal swarm inspect", "shoal swarm inspect --format json"]),
    ("shoal swarm update", &["shoal swarm update --autolock"]),
    (
        "shoal swarm backup",
        &[
            "shoal swarm backup --key-file swarm.key swarm.backup",
            "shoal swarm backup --schedule @daily --key-file swarm.key /mnt/backup/swarm",
        ],
    ),
    ("shoal swarm restore", &["shoal swarm restore --key-file swarm.key swarm.backup"]),
    ("shoal swarm import", &["shoal swarm import", "shoal swarm import --apply shop"]),
    ("shoal node add", &["shoal node add root@192.0.2.11"]),
    ("shoal node drain", &["shoal node drain node2"]),
    ("shoal node reboot", &["shoal node reboot node2", "shoal node reboot --all --if-required"]),
    (
        "shoal node update",
        &[
            "shoal node update --availability drain node2",
            "shoal node update --label-add zone=a node2",
        ],
    ),
    (
        "shoal service create",
        &[
            "shoal service create --name web --replicas 3 --publish 8080:80 nginx",
            "shoal service create --name cache --mount source=cache,target=/data redis",
            "shoal service create --name tick --mode replicated-job --schedule @daily alpine date",
        ],
    ),
    (
        "shoal service update",
        &[
            "shoal service update --image nginx:1.27 --update-order start-first web",
            "shoal service update --env-add LOG_LEVEL=debug web",
        ],
    ),
    ("shoal service scale", &["shoal service scale web=5"]),
    (
        "shoal service rollback",
        &["shoal service rollback web", "shoal service rollback --to 3 web"],
    ),
    ("shoal service ps", &["shoal service ps --filter desired-state=running web"]),
    ("shoal service logs", &["shoal service logs --follow --tail 100 web"]),
    ("shoal service inspect", &["shoal service inspect --pretty web"]),
    (
        "shoal stack deploy",
        &["shoal stack deploy -c compose.yaml shop", "shoal stack deploy --build shop"],
    ),
    ("shoal stack follow", &["shoal stack follow shop https://git.example.com/shop.git#main"]),
    ("shoal stack diff", &["shoal stack diff -c compose.yaml shop"]),
    ("shoal compose up", &["shoal compose up --detach --build"]),
    ("shoal compose exec", &["shoal compose exec web sh"]),
    (
        "shoal network create",
        &[
            "shoal network create --driver overlay --attachable backend",
            "shoal network create --driver overlay --opt encrypted private",
        ],
    ),
    ("shoal network check", &["shoal network check backend"]),
    (
        "shoal secret create",
        &["shoal secret create db_password password.txt", "shoal secret create db_password -"],
    ),
    ("shoal secret update", &["shoal secret update db_password new-password.txt"]),
    ("shoal config create", &["shoal config create nginx_conf nginx.conf"]),
    (
        "shoal plugin install",
        &[
            "shoal plugin install --alias loki grafana/loki-docker-driver",
            "shoal plugin install --cluster --grant-all-permissions vieux/sshfs DEBUG=1",
        ],
    ),
    ("shoal volume create", &["shoal volume create --label shoal.copies=1 data"]),
    ("shoal volume ls", &["shoal volume ls --cluster"]),
    ("shoal volume move", &["shoal volume move data node2"]),
    ("shoal volume backup", &["shoal volume backup data"]),
    (
        "shoal volume restore",
        &["shoal volume restore data", "shoal volume restore --at 36h --as data-old data"],
    ),
    ("shoal image pull", &["shoal image pull nginx:1.27"]),
    ("shoal image save", &["shoal image save --output app.tar app:1.0"]),
    ("shoal image load", &["shoal image load --input app.tar"]),
    ("shoal build", &["shoal build --tag app:1.0 ."]),
    (
        "shoal run",
        &["shoal run --rm -it alpine sh", "shoal run --detach --name web --publish 8080:80 nginx"],
    ),
    ("shoal exec", &["shoal exec -it web.1 sh"]),
    ("shoal logs", &["shoal logs --follow --since 10m web"]),
    ("shoal cp", &["shoal cp web.1:/etc/nginx/nginx.conf ."]),
    (
        "shoal explain",
        &[
            "shoal explain web",
            "shoal explain web.1",
            "shoal explain stack shop",
            "shoal explain shop.example.com",
        ],
    ),
    ("shoal status", &["shoal status", "shoal status --format json"]),
    (
        "shoal alert add",
        &[
            "shoal alert add team --format slack --url https://hooks.example.com/T0/B0/SECRET",
            "shoal alert add monitor --heartbeat 1m --url https://monitor.example.com/ping/SECRET",
        ],
    ),
    (
        "shoal auth provider set",
        &["shoal auth provider set corp --issuer https://id.example.com --client-id shoal"],
    ),
    (
        "shoal auth rule create",
        &["shoal auth rule create dev --provider corp --claim groups=dev --grant deploy:staging"],
    ),
    ("shoal audit", &["shoal audit --since 24h --stack shop", "shoal audit --format json"]),
    ("shoal token create", &["shoal token create ci-shop --role deploy --stack shop"]),
    ("shoal web renew", &["shoal web renew shop.example.com"]),
    ("shoal web logs", &["shoal web logs -f shop.example.com", "shoal web logs --errors web"]),
    ("shoal service history", &["shoal service history web"]),
    (
        "shoal service run",
        &[
            "shoal service run backup",
            "shoal service run web -- ./manage.py migrate",
            "shoal service run -it web -- sh",
        ],
    ),
    ("shoal port-forward", &["shoal port-forward db 5432", "shoal port-forward web 8080:80"]),
    ("shoal stack status", &["shoal stack status shop"]),
    ("shoal stack history", &["shoal stack history shop"]),
    (
        "shoal stack rollback",
        &["shoal stack rollback shop", "shoal stack rollback --to 3 --dry-run shop"],
    ),
    ("shoal stack logs", &["shoal stack logs --follow shop", "shoal stack logs shop web db"]),
    (
        "shoal swarm set-address",
        &["shoal swarm set-address 192.0.2.20", "shoal swarm set-address eth0"],
    ),
    ("shoal events", &["shoal events --since 1h --filter type=service"]),
    ("shoal login", &["shoal login --username alice registry.example.com"]),
    ("shoal ui", &["shoal ui", "shoal -H ssh://admin@manager1 ui"]),
    ("shoal completion", &["shoal completion bash"]),
];

/// The commands in whose help people look for a feature that is a label.
const WITH_LABELS: [&str; 6] = [
    "shoal secret create",
    "shoal service create",
    "shoal service update",
    "shoal stack deploy",
    "shoal volume create",
    "shoal web",
];
const LABELS_NOTE: &str = "Many features are labels, such as shoal.http-auth to put a password on \
                           a site.\nTo list them, run `shoal help labels`.";

/// Returns the examples for a command such as `shoal service create`.
pub(crate) fn of(path: &str) -> &'static [&'static str] {
    let found = EXAMPLES.iter().find(|(command, _)| *command == path);
    found.map(|(_, lines)| *lines).unwrap_or_default()
}

pub(crate) fn heading(examples: &[&str]) -> &'static str {
    if examples.len() == 1 { "Example:" } else { "Examples:" }
}

/// Appends the examples to the help of the command at `path` and of its subcommands.
pub(crate) fn with_examples(mut command: Command, path: &str) -> Command {
    let examples = of(path);
    let mut parts = Vec::new();
    if !examples.is_empty() {
        parts.push(format!("{}\n  {}", heading(examples), examples.join("\n  ")));
    }
    if WITH_LABELS.contains(&path) {
        parts.push(LABELS_NOTE.to_owned());
    }
    if !parts.is_empty() {
        command = command.after_help(parts.join("\n\n"));
    }

    command.mut_subcommands(|child| {
        let path = format!("{path} {}", child.get_name());
        with_examples(child, &path)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BuildInfo, command};

    #[test]
    fn every_example_parses_and_is_in_the_help_of_its_command() {
        let root = command(BuildInfo { version: "0", commit: "0" });
        for (path, lines) in EXAMPLES {
            let words = path.split(' ').chain(["--help"]);
            let help = root.clone().try_get_matches_from(words).unwrap_err().to_string();
            for line in *lines {
                assert!(help.contains(line), "{line}\n{help}");
                let matches = root
                    .clone()
                    .try_get_matches_from(line.split(' '))
                    .unwrap_or_else(|error| panic!("{line}: {error}"));
                let chain = std::iter::successors(matches.subcommand(), |(_, m)| m.subcommand());
                let names: Vec<&str> = chain.map(|(name, _)| name).collect();
                assert_eq!(format!("shoal {}", names.join(" ")), *path, "{line}");
            }
        }
    }
}
