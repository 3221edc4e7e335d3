//! `shoal port`, and the PORTS column of `ps`. Ports are sorted by the container's port.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::path_of;
use crate::args::ReportFormat;
use crate::client::Daemon;
use crate::commands::{print_line, print_one};
use crate::error::CliError;
use crate::output::human;

#[derive(clap::Args, Debug)]
pub(crate) struct Port {
    #[command(flatten)]
    format: ReportFormat,
    /// Container name or ID
    #[arg(value_name = "CONTAINER")]
    container: String,
    /// Only show the mapping for this container port
    #[arg(value_name = "PORT[/PROTOCOL]")]
    port: Option<String>,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Port) -> Result<(), CliError> {
    let details = daemon.get_raw(&format!("{}/json", path_of(&args.container))).await?;
    let wanted = args.port.as_ref().map(|port| match port.contains('/') {
        true => port.to_ascii_lowercase(),
        false => format!("{port}/tcp"),
    });
    let mut lines = Vec::new();
    for (port, bindings) in details["NetworkSettings"]["Ports"].as_object().into_iter().flatten() {
        for binding in bindings.as_array().into_iter().flatten() {
            let field = |name: &str| binding[name].as_str().unwrap_or_default();
            let host = address(field("HostIp"), field("HostPort"));
            let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
            let listed = ListedPort {
                private_port: number.parse().unwrap_or_default(),
                ip: field("HostIp").to_owned(),
                public_port: field("HostPort").parse().unwrap_or_default(),
                protocol: protocol.to_owned(),
            };
            match &wanted {
                None => lines.push((format!("{port} -> {host}"), listed)),
                Some(wanted) if wanted == port => lines.push((host, listed)),
                Some(_) => {}
            }
        }
    }
    if let Some(port) = wanted.filter(|_| lines.is_empty()) {
        let name = &args.container;
        return Err(CliError::failed(format!("no public port '{port}' published for {name}")));
    }
    lines.sort_by(|a, b| human::natural_cmp(&a.0, &b.0));
    lines.iter().try_for_each(|(line, port)| match &args.format.format {
        Some(format) => print_one(format, &serde_json::json!(port)),
        None => print_line(line),
    })
}

fn address(ip: &str, port: impl std::fmt::Display) -> String {
    if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") }
}

/// A port in the list of containers; the fields are in the order of sorting.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ListedPort {
    private_port: u16,
    #[serde(rename = "IP")]
    ip: String,
    public_port: u16,
    #[serde(rename = "Type")]
    protocol: String,
}

/// Lists ports that are published under their own number first, with consecutive ones as ranges,
/// and then the others.
pub(super) fn column(ports: &[ListedPort]) -> String {
    let mut ports: Vec<&ListedPort> = ports.iter().collect();
    ports.sort();
    let mut ranges = Vec::<(&ListedPort, u16)>::new();
    let mut mapped = Vec::new();
    let mut latest = BTreeMap::<_, usize>::new();
    for port in ports {
        let ListedPort { private_port, ip, public_port, protocol } = port;
        if !ip.is_empty() && private_port != public_port {
            mapped.push(format!("{}->{private_port}/{protocol}", address(ip, public_port)));
        } else if let Some(&at) = latest.get(&(ip, protocol))
            && private_port - ranges[at].1 == 1
        {
            ranges[at].1 = *private_port;
        } else {
            latest.insert((ip, protocol), ranges.len());
            ranges.push((port, *private_port));
        }
    }
    let text = |(port, last): (&ListedPort, u16)| {
        let first = port.private_port;
        let range = if first == last { first.to_string() } else { format!("{first}-{last}") };
        match port.ip.as_str() {
            "" => format!("{range}/{}", port.protocol),
            ip => format!("{}->{range}/{}", address(ip, &range), port.protocol),
        }
    };
    ranges.into_iter().map(text).chain(mapped).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ports_that_keep_their_number_form_ranges() {
        let ports = [("::", 91, 91), ("::", 90, 90), ("", 0, 92), ("", 0, 94), ("0.0.0.0", 88, 80)];
        let ports = ports.map(|(ip, public_port, private_port)| ListedPort {
            private_port,
            ip: ip.into(),
            public_port,
            protocol: "tcp".into(),
        });
        assert_eq!(column(&ports), "[::]:90-91->90-91/tcp, 92/tcp, 94/tcp, 0.0.0.0:88->80/tcp");
    }
}
