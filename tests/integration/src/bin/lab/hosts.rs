//! The commands that act on the hosts of a running lab.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use integration::{Host, HostKind, Network};

pub(crate) const DIR_VARIABLE: &str = "LAB_DIR";

pub(crate) fn find(name: &str) -> Result<Host> {
    let mut hosts = network()?.hosts();
    let Some(index) = hosts.iter().position(|host| host.name() == name) else {
        let names: Vec<&str> = hosts.iter().map(Host::name).collect();
        bail!("no host is named `{name}`; the lab has: {}", names.join(", "));
    };
    Ok(hosts.swap_remove(index))
}

pub(crate) fn add() -> Result<()> {
    let network = network()?;
    let host = network.plug(network.hosts().len() + 1)?;
    network.add_default_route(&host)?;
    println!("{}", host.name());
    Ok(())
}

/// Returns a command that runs its arguments on a host or on the switch.
pub(crate) fn command_on(name: &str) -> Result<Command> {
    let network = network()?;
    if name == "switch" {
        return Ok(network.command_on_switch());
    }

    let host = find(name)?;
    let mut command = host.command();
    point_clients_to(&mut command, &network, &host);
    Ok(command)
}

/// Keeps a command's clients away from any daemon that the user's own environment names.
pub(crate) fn point_clients_to(command: &mut Command, network: &Network, host: &Host) {
    command.env_remove("DOCKER_CONTEXT");
    for variable in ["SHOAL_HOST", "DOCKER_HOST"] {
        match network.kind() {
            HostKind::Plain => command.env(variable, format!("unix://{}", host.socket().display())),
            HostKind::Machine => command.env_remove(variable),
        };
    }
}

pub(crate) fn start(name: &str, arguments: &[&str]) -> Result<()> {
    let host = find(name)?;
    ensure!(
        network()?.kind() == HostKind::Plain,
        "{name} is a machine; run `lab exec {name} shoal daemon &` instead"
    );
    ensure!(host.daemon_pid().is_none(), "the daemon of {name} is already running");

    let mut wrapper = vec!["env"];
    let mut options = vec!["--log-level", "info"];
    for pair in arguments.chunks(2) {
        match pair {
            ["--env", setting] if setting.contains('=') => wrapper.push(setting),
            ["--config", _] => options.extend(pair),
            _ => bail!("invalid option `{}`; see `lab --help`", pair.join(" ")),
        }
    }

    host.set_wrapper_command(&wrapper);
    host.set_daemon_options(&options);
    host.start()
}

pub(crate) fn kill(name: &str) -> Result<()> {
    let pid = find(name)?.daemon_pid();
    let pid = pid.with_context(|| format!("the daemon of {name} is not running"))?;
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL)?;

    let is_gone = || Ok(!Path::new(&format!("/proc/{pid}")).exists());
    integration::eventually("the daemon's exit", integration::SHORT, is_gone)
}

fn network() -> Result<Network> {
    let dir = std::env::var_os(DIR_VARIABLE).context("this command only works inside `lab run`")?;
    Network::open(Path::new(&dir))
}
