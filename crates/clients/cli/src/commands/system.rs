//! `shoal info`, `version`, `completion` and `system dial-stdio`. `version` prints the client's
//! part even without a daemon.

use std::io::{self, IsTerminal, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

use clap_complete::Shell;
use clap_complete::env::Shells;
use docker_api::object::{Info, Version};
use serde_json::{Value as Json, json};
use types::ClusterSpec;

use super::{print, print_one};
use crate::client::{self, Daemon, Host};
use crate::error::CliError;
use crate::output::human;
use crate::{BuildInfo, COMPLETE_VAR};

#[derive(clap::Args, Debug)]
pub(crate) struct InfoArgs {
    /// Output format: `json` or a Go template
    #[arg(short, long, value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct VersionArgs {
    /// Output format: `json` or a Go template
    #[arg(short, long, value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Completion {
    /// Shell to generate the script for
    #[arg(value_enum, value_name = "SHELL")]
    pub(crate) shell: Shell,
}

pub(super) fn completion(shell: Shell) -> Result<(), CliError> {
    let mut script = Vec::new();
    let name = shell.to_string();
    let shells = Shells::builtins();
    let known = shells.completer(&name);
    let known = known
        .ok_or_else(|| CliError::usage("SHELL", format!("{name} is not a supported shell")))?;
    known.write_registration(COMPLETE_VAR, "shoal", "shoal", "shoal", &mut script)?;
    io::stdout().write_all(&script)?;
    Ok(())
}

/// Copies between standard input and output and the socket, for an ssh on the other side.
pub(super) fn dial(host: &Host) -> Result<(), CliError> {
    let path = host
        .socket()
        .ok_or_else(|| CliError::usage("--host", "dial-stdio needs a unix:// socket"))?;
    if io::stdin().is_terminal() {
        return Err(CliError::usage(
            "dial-stdio",
            "is meant for other programs and cannot be used from a terminal",
        ));
    }
    let failed = |source: io::Error| {
        CliError::failed(format!("cannot connect to unix://{}: {source}", path.display()))
    };
    let socket = UnixStream::connect(path).map_err(failed)?;
    let to = socket.try_clone().map_err(failed)?;
    // This thread ends with the process. The other direction decides when the command is done.
    drop(std::thread::spawn(move || {
        drop(copy(&mut io::stdin().lock(), &mut &to));
        drop(to.shutdown(Shutdown::Write));
    }));
    copy(&mut &socket, &mut io::stdout().lock())?;
    Ok(())
}

/// Flushes after each chunk, since the other side would wait for anything buffered here.
fn copy(from: &mut dyn Read, to: &mut dyn Write) -> io::Result<()> {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        match from.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(length) => {
                to.write_all(&buffer[..length])?;
                to.flush()?;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

pub(super) async fn version(
    build: BuildInfo,
    host: &Host,
    format: Option<&str>,
) -> Result<(), CliError> {
    let mut server = None;
    let mut failure = None;
    match client::connect(host).await {
        Ok(mut daemon) => match daemon.get::<Version>("/version").await {
            Ok(response) => server = Some(DaemonVersion::of(response)),
            Err(error) => failure = Some(error),
        },
        Err(error) => failure = Some(error),
    }
    match format {
        Some(format) => {
            // The template may refer to server fields that are missing.
            let printed = print_one(format, &version_json(build, server.as_ref()));
            printed.map_err(|error| failure.clone().unwrap_or(error))?;
        }
        None => print(&version_text(build, server.as_ref()))?,
    }
    failure.map_or(Ok(()), Err)
}

/// Shoal's part of the daemon's version response.
struct DaemonVersion {
    version: String,
    commit: String,
    protocol: u64,
    os: String,
    architecture: String,
    kernel: String,
}

impl DaemonVersion {
    fn of(mut output: Version) -> Self {
        let own = output.components.iter().position(|component| component.name == "Shoal");
        let mut own = own.map(|at| output.components.swap_remove(at)).unwrap_or_default();
        let mut detail = |name: &str| own.details.remove(name).unwrap_or_default();
        Self {
            commit: detail("GitCommit"),
            protocol: detail("Protocol").parse().unwrap_or(0),
            architecture: detail("Architecture"),
            version: own.version,
            os: output.os,
            kernel: output.kernel_version,
        }
    }
}

fn version_json(build: BuildInfo, server: Option<&DaemonVersion>) -> Json {
    let server = server.map(|server| {
        json!({
            "Version": server.version, "GitCommit": server.commit, "Os": server.os,
            "Arch": server.architecture, "KernelVersion": server.kernel,
            "ProtocolVersion": server.protocol,
        })
    });
    json!({
        "Client": {
            "Version": build.version, "GitCommit": build.commit,
            "Os": std::env::consts::OS, "Arch": std::env::consts::ARCH,
        },
        "Server": server,
    })
}

fn version_text(build: BuildInfo, server: Option<&DaemonVersion>) -> String {
    let mut lines = vec![
        "Client: Shoal".to_owned(),
        format!(" Version:           {}", build.version),
        format!(" Git commit:        {}", build.commit),
        format!(" OS/Arch:           {}/{}", std::env::consts::OS, std::env::consts::ARCH),
    ];
    if let Some(server) = server {
        lines.extend([
            String::new(),
            "Server: Shoal".to_owned(),
            format!(" Version:           {}", server.version),
            format!(" Protocol version:  {}", server.protocol),
            format!(" Git commit:        {}", server.commit),
            format!(" OS/Arch:           {}/{}", server.os, server.architecture),
            format!(" Kernel:            {}", server.kernel),
        ]);
    }
    lines.iter().map(|line| format!("{line}\n")).collect()
}

pub(super) async fn info(
    daemon: &mut Daemon,
    build: BuildInfo,
    format: Option<&str>,
) -> Result<(), CliError> {
    let info: Info = daemon.get("/info").await?;
    match format {
        Some(format) => print_one(format, &info_json(&info))?,
        None => print(&info_text(&info, build))?,
    }
    if format.is_none()
        && info.swarm.control_available
        && let Some(line) = super::volume::cluster::info_line(daemon).await
    {
        print(&format!(" {line}\n"))?;
    }
    if format.is_none()
        && info.swarm.control_available
        && let Some(line) = super::swarm::backup_schedule::info_line(daemon).await
    {
        print(&format!(" {line}\n"))?;
    }
    // As with Docker, a template gets the warnings only as `.Warnings`.
    if format.is_none() {
        warnings(&info).for_each(|warning| eprintln!("WARNING: {warning}"));
    }
    Ok(())
}

/// Docker's warnings already start with the prefix that is printed here.
fn warnings(info: &Info) -> impl Iterator<Item = &str> {
    info.warnings.iter().map(|text| text.strip_prefix("WARNING: ").unwrap_or(text))
}

fn info_json(info: &Info) -> Json {
    let swarm = &info.swarm;
    let managers = swarm.remote_managers.clone().unwrap_or_default();
    json!({
        "Name": info.name, "ServerVersion": info.shoal_version,
        "ShoalRootDir": info.docker_root_dir, "NCPU": info.cpus, "MemTotal": info.mem_total,
        "KernelVersion": info.kernel_version, "OSType": info.operating_system,
        "Architecture": info.architecture, "CgroupVersion": info.cgroup_version,
        "ContainersRunning": info.containers_running, "Images": info.images,
        "MetricsAddress": info.metrics_address, "Plugins": info.plugins, "Driver": info.driver,
        "Swarm": {
            "NodeID": swarm.node_id, "NodeAddr": swarm.node_addr,
            "LocalNodeState": swarm.local_node_state, "ControlAvailable": swarm.control_available,
            "Error": swarm.error, "RemoteManagers": managers,
            "Nodes": swarm.nodes, "Managers": swarm.managers, "Cluster": swarm.cluster,
        },
        "Warnings": warnings(info).collect::<Vec<_>>(),
    })
}

fn info_text(info: &Info, build: BuildInfo) -> String {
    let mut lines = vec![
        "Client: Shoal".to_owned(),
        format!(" Version:    {}", build.version),
        String::new(),
        "Server:".to_owned(),
        format!(" Containers Running: {}", info.containers_running),
        format!(" Images: {}", info.images),
        format!(" Server Version: {}", info.shoal_version),
        format!(" Storage Driver: {}", info.driver),
        format!(" Cgroup Version: {}", info.cgroup_version),
        " Plugins:".to_owned(),
        format!("  Volume: {}", info.plugins.volume.join(" ")),
        format!("  Network: {}", info.plugins.network.join(" ")),
        format!("  Log: {}", info.plugins.log.join(" ")),
    ];
    lines.extend(swarm_lines(info));
    lines.extend([
        format!(" Kernel Version: {}", info.kernel_version),
        format!(" OSType: {}", info.operating_system),
        format!(" Architecture: {}", info.architecture),
        format!(" CPUs: {}", info.cpus),
        format!(" Total Memory: {}", human::memory(info.mem_total)),
        format!(" Name: {}", info.name),
        format!(" Shoal Root Dir: {}", info.docker_root_dir),
    ]);
    if !info.metrics_address.is_empty() {
        lines.push(format!(" Metrics Address: {}", info.metrics_address));
    }
    lines.iter().map(|line| format!("{line}\n")).collect()
}

fn swarm_lines(info: &Info) -> Vec<String> {
    let swarm = &info.swarm;
    let mut lines = vec![format!(" Swarm: {}", swarm.local_node_state)];
    if swarm.local_node_state == "inactive" {
        return lines;
    }
    lines.push(format!("  NodeID: {}", swarm.node_id));
    if !swarm.error.is_empty() {
        lines.push(format!("  Error: {}", swarm.error));
    }
    lines.push(format!("  Is Manager: {}", swarm.control_available));
    if let (true, Some(cluster)) = (swarm.control_available, &swarm.cluster) {
        let spec = cluster.spec.clone().to_spec(&ClusterSpec::default());
        let ports: Vec<String> = cluster.encryption_ports.iter().map(u16::to_string).collect();
        lines.extend([
            format!("  ClusterID: {}", cluster.id),
            format!("  Managers: {}", swarm.managers),
            format!("  Nodes: {}", swarm.nodes),
            format!("  Format Level: {}", cluster.format_level),
            format!("  Data Path Port: {}", cluster.data_path_port),
            format!("  Encryption Ports: {}", ports.join(", ")),
            "  Orchestration:".to_owned(),
            format!("   Task History Retention Limit: {}", spec.task_history_limit),
            "  Raft:".to_owned(),
            format!("   Snapshot Interval: {}", spec.snapshot_interval),
            format!("   Number of Old Snapshots to Retain: {}", spec.snapshots_kept),
            "  Dispatcher:".to_owned(),
            format!(
                "   Heartbeat Period: {}",
                human::format_go_duration(spec.dispatcher_heartbeat)
            ),
            "  CA Configuration:".to_owned(),
            format!("   Expiry Duration: {}", human::format_go_duration(spec.certificate_expiry)),
        ]);
        if !spec.external_cas.is_empty() {
            lines.push("   External CAs:".to_owned());
            lines.extend(
                spec.external_cas.iter().map(|ca| format!("    {}: {}", ca.protocol, ca.url)),
            );
        }
        lines.push(format!("  Autolock Managers: {}", spec.autolock));
    }
    lines.push(format!("  Node Address: {}", swarm.node_addr));
    lines.push("  Manager Addresses:".to_owned());
    let managers = swarm.remote_managers.iter().flatten();
    lines.extend(managers.map(|manager| format!("   {}", manager.addr)));
    lines
}

#[cfg(test)]
mod tests {
    use docker_api::object::{LocalSwarm, Swarm};

    use super::*;

    const BUILD: BuildInfo = BuildInfo { version: "1", commit: "c" };

    fn info(swarm: LocalSwarm) -> Info {
        Info { name: "h".into(), swarm, ..Info::default() }
    }

    #[test]
    fn a_node_outside_a_cluster_says_so() {
        let info = info(LocalSwarm { local_node_state: "inactive".into(), ..Default::default() });
        let text = info_text(&info, BUILD);
        assert!(text.contains("\n Swarm: inactive\n") && !text.contains("NodeID"), "{text}");
        assert_eq!(info_json(&info)["Swarm"]["LocalNodeState"], "inactive");
    }

    #[test]
    fn a_manager_shows_its_cluster() {
        let cluster = Swarm {
            encryption_ports: vec![4793, 4794],
            format_level: 2,
            spec: (&ClusterSpec::default()).into(),
            ..Swarm::default()
        };
        let info = info(LocalSwarm {
            local_node_state: "active".into(),
            control_available: true,
            nodes: 3,
            cluster: Some(cluster),
            ..LocalSwarm::default()
        });
        let text = info_text(&info, BUILD);
        for line in [
            "  Nodes: 3",
            "  Format Level: 2",
            "  Encryption Ports: 4793, 4794",
            "   Heartbeat Period: 5s",
            "   Expiry Duration: 2160h0m0s",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
    }
}
