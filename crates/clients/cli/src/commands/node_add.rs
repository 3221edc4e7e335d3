//! `shoal node add`: installs Shoal on a host over the system's `ssh`, and joins it to the cluster.
//!
//! It connects three times: to check the host, to upload the files, and to run `deploy/add-node`.
//! Only the last one changes anything, and it can have a terminal for sudo's password.

mod upload;

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::Stdio;

use docker_api::object::{Node, Swarm};
use tokio::io::AsyncWriteExt as _;

use self::upload::Upload;
use super::{network_check, print_line};
use crate::client::{Daemon, SshTarget};
use crate::error::CliError;

/// The exit code of `ssh` when it fails itself, as opposed to the remote command.
const SSH_FAILURE: i32 = 255;
const MANAGER_PORT: &str = "2377";
/// Prints `KEY=VALUE` lines about the host.
const SURVEY: &str = r#"
echo "system=$(uname -s)"; echo "machine=$(uname -m)"; echo "kernel=$(uname -r)"
echo "name=$(uname -n)"; echo "uid=$(id -u)"; echo "connection=$SSH_CONNECTION"
if [ -d /run/systemd/system ]; then echo systemd=yes; fi
if command -v sudo >/dev/null; then echo sudo=password; fi
if sudo -n true 2>/dev/null </dev/null; then echo sudo=free; fi
for p in flock gzip head mkfifo sha256sum tar timeout; do
    command -v $p >/dev/null || echo "missing=$p"
done
"#;

macro_rules! from_deploy {
    ($path:literal) => {
        include_str!(concat!("../../../../../deploy/", $path))
    };
}

#[derive(clap::Args, Debug)]
pub(crate) struct Add {
    /// Create a new cluster on the host instead of joining one
    #[arg(long, conflicts_with_all = ["manager", "join_addr"])]
    pub(crate) init: bool,
    /// Join as a manager instead of a worker
    #[arg(long)]
    manager: bool,
    /// Address, DNS name or interface at which other nodes reach the host
    #[arg(long, value_name = "ADDRESS")]
    advertise_addr: Option<String>,
    /// Address at which the host reaches a manager, if it isn't an advertised one
    #[arg(long, value_name = "HOST[:PORT]")]
    join_addr: Option<String>,
    /// Static binary to install instead of this one, such as one for another architecture
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Install without running `shoal doctor` on the host first
    #[arg(long)]
    skip_doctor: bool,
    /// Host to set up, as ssh knows it. A user other than root needs sudo
    #[arg(value_name = "[USER@]HOST[:PORT]", value_parser = SshTarget::parse)]
    target: SshTarget,
}

/// The output of [`SURVEY`]. Login scripts may print other lines too.
struct HostFacts(BTreeMap<String, String>);

impl HostFacts {
    fn parse(output: &str) -> Self {
        let pairs = output.lines().filter_map(|line| line.split_once('='));
        let printable = |text: &str| text.trim().replace(char::is_control, "");
        Self(pairs.map(|(key, value)| (key.to_owned(), printable(value))).collect())
    }

    fn get(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }

    fn needs_password(&self) -> bool {
        self.get("uid") != "0" && self.get("sudo") == "password"
    }

    /// Returns why Shoal can't be installed, and what to do about it.
    fn problem(&self, binary: &[u8], has_terminal: bool) -> Option<(String, String)> {
        let is_recent = types::daemon::is_supported_kernel(self.get("kernel"));
        let machine = self.get("machine");
        let (problem, fix) = if self.get("system") != "Linux" || !is_recent {
            let found = format!("{} {}", self.get("system"), self.get("kernel"));
            (format!("it runs {found}"), "nodes need Linux 5.10 or later".to_owned())
        } else if self.get("systemd").is_empty() {
            (
                "it does not run systemd".to_owned(),
                "copy the binary and start `shoal daemon` yourself".to_owned(),
            )
        } else if self.get("uid") != "0" && self.get("sudo").is_empty() {
            ("the user is not root, and sudo is missing".to_owned(), "connect as root".to_owned())
        } else if self.needs_password() && !has_terminal {
            (
                "sudo needs a password".to_owned(),
                "run this command in a terminal, or connect as root".to_owned(),
            )
        } else if !self.get("missing").is_empty() {
            (format!("{} is missing", self.get("missing")), "install it and try again".to_owned())
        } else if linux_architecture(binary) != Some(machine) {
            (
                format!("the binary is not for Linux on {machine}"),
                format!("pass a static binary for {machine} with --binary"),
            )
        } else {
            return None;
        };
        Some((problem, fix))
    }
}

/// Reads an ELF header's machine, and names it as `uname -m` does.
fn linux_architecture(binary: &[u8]) -> Option<&'static str> {
    match binary.strip_prefix(b"\x7fELF")?.get(14..16)? {
        [0x3e, 0] => Some("x86_64"),
        [0xb7, 0] => Some("aarch64"),
        _ => None,
    }
}

/// What the host needs to know about the cluster. It is all empty for a new cluster.
#[derive(Default)]
struct Invitation {
    token: String,
    managers: Vec<String>,
    members: Vec<String>,
}

impl Invitation {
    async fn from_cluster(daemon: &mut Daemon, args: &Add) -> Result<Self, CliError> {
        let nodes: Vec<Node> = daemon.get("/nodes").await.map_err(|error: CliError| {
            error.hint("connect to a manager with -H, or create a swarm with --init")
        })?;
        let tokens = daemon.get::<Swarm>("/swarm").await?.join_tokens.unwrap_or_default();
        let managers =
            nodes.iter().filter_map(|node| Some(node.manager_status.as_ref()?.addr.clone()));
        let mut managers: Vec<String> = managers.collect();
        // A cloud server often advertises a private address, and is known by its public one.
        let is_private = |it: &String| {
            it.parse().is_ok_and(|it: std::net::SocketAddr| types::site::is_private(it.ip()))
        };
        let port = managers.first().and_then(|it| it.rsplit(':').next()).unwrap_or(MANAGER_PORT);
        let known_as = daemon.remote_name().filter(|_| managers.iter().all(is_private));
        let first = args.join_addr.clone().or(known_as.map(|name| format!("{name}:{port}")));
        managers.splice(..0, first);
        Ok(Self {
            token: if args.manager { tokens.manager } else { tokens.worker },
            managers,
            members: nodes.into_iter().map(|node| node.id).collect(),
        })
    }
}

fn archive(
    binary: &[u8],
    args: &Add,
    facts: &HostFacts,
    invitation: &Invitation,
) -> std::io::Result<Vec<u8>> {
    let unit = |text: &str| text.replace("/usr/bin/shoal", "/usr/local/bin/shoal");
    let mut tar = tar::Builder::new(Vec::with_capacity(binary.len() + (1 << 17)));
    let mut add = |path: &str, mode: u32, content: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(mode);
        header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs().saturating_sub(86_400));
        tar.append_data(&mut header, path, content)
    };
    add("shoal/bin/shoal", 0o755, binary)?;
    add("shoal/lib/shoal/install.sh", 0o755, from_deploy!("install.sh").as_bytes())?;
    add("shoal/lib/shoal/lifecycle", 0o755, from_deploy!("lifecycle").as_bytes())?;
    add("shoal/share/doc/shoal/LICENSE", 0o644, from_deploy!("../LICENSE").as_bytes())?;
    for (name, text) in [
        ("shoal.service", from_deploy!("systemd/shoal.service")),
        ("shoal-containers.service", from_deploy!("systemd/shoal-containers.service")),
    ] {
        add(&format!("shoal/lib/systemd/system/{name}"), 0o644, unit(text).as_bytes())?;
    }
    for (name, text) in [
        ("add-node", from_deploy!("add-node")),
        ("role", if args.manager { "manager" } else { "worker" }),
        ("doctor", if args.skip_doctor { "skip" } else { "run" }),
        ("managers", &invitation.managers.join("\n")),
        ("members", &invitation.members.join("\n")),
        ("advertise", args.advertise_addr.as_deref().unwrap_or_default()),
        ("ssh-address", facts.get("connection").split(' ').nth(2).unwrap_or_default()),
    ] {
        add(name, 0o600, text.as_bytes())?;
    }
    tar.into_inner()
}

/// Runs [`SURVEY`] on the host.
async fn survey(target: &SshTarget) -> Result<HostFacts, CliError> {
    let mut ssh = target.command(false);
    let child = ssh.arg("sh -s").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut child = child.map_err(SshTarget::start_error)?;
    let stdin = child.stdin.take();
    // If ssh stops reading, it has printed the reason, and its exit status reports the failure.
    let send = async { stdin?.write_all(SURVEY.as_bytes()).await.ok() };
    match tokio::join!(send, child.wait_with_output()).1 {
        Ok(output) if output.status.success() => {
            Ok(HostFacts::parse(&String::from_utf8_lossy(&output.stdout)))
        }
        _ => Err(CliError::failed(format!("cannot check {target}"))
            .hint("check that `ssh` can log in to it")),
    }
}

/// `daemon` is a manager of the cluster to join, and `None` creates a cluster.
pub(super) async fn run(mut daemon: Option<&mut Daemon>, args: &Add) -> Result<(), CliError> {
    let target = &args.target;
    let path = args.binary.clone().map_or_else(std::env::current_exe, Ok);
    let binary = path
        .and_then(std::fs::read)
        .map_err(|error| CliError::usage("--binary", format!("cannot read the binary: {error}")))?;
    let invitation = match &mut daemon {
        Some(daemon) => Invitation::from_cluster(daemon, args).await?,
        None => Invitation::default(),
    };
    let facts = survey(target).await?;
    if let Some((problem, fix)) = facts.problem(&binary, std::io::stdin().is_terminal()) {
        return Err(CliError::failed(format!("cannot set up {target}: {problem}")).hint(fix));
    }
    let goal = if args.init { "create a swarm" } else { "join the swarm" };
    let name = facts.get("name");
    print_line(format!(
        "Installing Shoal in /usr/local on {name} (Linux {}) to {goal}.",
        facts.get("kernel")
    ))?;
    let files = archive(&binary, args, &facts, &invitation)
        .map_err(|error| CliError::failed(format!("cannot pack the files: {error}")))?;

    let token = (!args.init).then_some(invitation.token.as_str());
    let upload = Upload::start(target.command(false), target, &files, token).await?;
    let sudo = if facts.get("uid") == "0" { "" } else { "sudo " };
    let command = format!("{sudo}sh {}/add-node", upload.dir);
    let status = target.command(facts.needs_password()).arg(command).status().await;
    upload.remove().await;

    let status = status.map_err(SshTarget::start_error)?;
    if status.code().is_none_or(|code| code == SSH_FAILURE) && !args.init {
        return Err(CliError::failed(format!("cannot set up {target}: the connection failed"))
            .hint("run this command again"));
    }
    if !status.success() {
        return Err(CliError::failed(format!("cannot set up {target}"))
            .hint("fix the cause above, and run this command again"));
    }
    let Some(daemon) = daemon else {
        return print_line(format!(
            "To add another host, run: shoal -H ssh://{target} node add USER@HOST"
        ));
    };
    let nodes: Vec<Node> = daemon.get("/nodes").await?;
    let new: Vec<_> = nodes.iter().filter(|node| !invitation.members.contains(&node.id)).collect();
    let name = if let [only] = new[..] { &only.description.hostname } else { name };
    // A node that has another name in the cluster can't be picked out, so all nodes are checked.
    let is_known = nodes.iter().any(|node| node.description.hostname == name);
    network_check::run_for_node(daemon, is_known.then_some(name)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsuitable_host_is_rejected_with_the_reason() {
        let good =
            "Welcome!\nsystem=Linux\nmachine=x86_64\nkernel=6.1.0-13-amd64\nuid=0\nsystemd=yes\n";
        let binary = [&b"\x7fELF"[..], &[0; 14], &[0x3e, 0]].concat();
        for (change, expected) in [
            ("", ""),
            ("kernel=5.10.0", ""),
            ("uid=1000\nsudo=free", ""),
            ("kernel=5.4.0-42", "it runs Linux 5.4.0-42"),
            ("system=Darwin", "it runs Darwin 6.1.0-13-amd64"),
            ("systemd=", "it does not run systemd"),
            ("uid=1000", "the user is not root, and sudo is missing"),
            ("uid=1000\nsudo=password", "sudo needs a password"),
            ("missing=tar", "tar is missing"),
            ("machine=aarch64", "the binary is not for Linux on aarch64"),
        ] {
            let found = HostFacts::parse(&format!("{good}{change}")).problem(&binary, false);
            assert_eq!(found.unwrap_or_default().0, expected, "{change}");
        }
    }

    #[test]
    #[cfg(unix)]
    fn a_doctor_that_crashes_stops_a_new_node_but_a_missing_one_does_not() {
        let (_, rest) = from_deploy!("add-node").split_once("\ncheck_host() {").unwrap();
        let (body, _) = rest.split_once("\n}\n").unwrap();

        for (help, status, state, continues, expected) in [
            (0, 0, "inactive", true, ""),
            (125, 125, "inactive", true, "has no 'doctor'"),
            (0, 101, "inactive", false, "status 101"),
            (139, 139, "inactive", false, "status 139"),
            (0, 101, "active", true, "status 101"),
        ] {
            let script = format!(
                "exec 2>&1; doctor=run; state={state}
                say() {{ echo \"$*\"; }}
                die() {{ exit 1; }}
                binary() {{ [ $# = 1 ] || return {help}; return {status}; }}
                check_host() {{ {body}
                }}
                check_host binary"
            );
            let output = std::process::Command::new("sh").arg("-euc").arg(script).output().unwrap();

            let text = String::from_utf8_lossy(&output.stdout);
            assert_eq!(output.status.success(), continues, "{status}: {text}");
            assert!(text.contains(expected), "{text}");
        }
    }
}
