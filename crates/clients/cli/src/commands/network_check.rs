//! `shoal network check`: shows the paths between nodes. Any problem also sets the exit code,
//! whatever the format.

use base::Millis;
use docker_api::object::{CheckLine, CheckProgress, CheckedPath, TunnelStatus};
use docker_api::percent_encode;
use http::Method;
use serde_json::json;

use crate::args::ListFormat;
use crate::client::{Daemon, JsonLines, request};
use crate::commands::network::Check;
use crate::error::CliError;
use crate::output::status::{StatusLine, WithoutTerminal};
use crate::output::{ListLayout, Row, human, row_of};

/// How often a new node's paths are checked before their problems count.
const NEW_NODE_ATTEMPTS: usize = 3;

pub(super) async fn run(daemon: &mut Daemon, args: &Check) -> Result<(), CliError> {
    print(&collect(daemon, args).await?, args)
}

/// Checks the paths from a node that has just joined, or without a name from all nodes.
pub(super) async fn run_for_node(daemon: &mut Daemon, name: Option<&str>) -> Result<(), CliError> {
    let args = Check::default();
    let mut paths = Vec::new();
    for _ in 0..NEW_NODE_ATTEMPTS {
        paths = collect(daemon, &args).await?;
        // A peer that is down is not this node's problem.
        paths.retain(|path| {
            name.is_none_or(|name| path.node == name) && (path.peer.is_empty() || !path.peer_down)
        });
        if paths.iter().all(|path| path.problem.is_empty()) {
            break;
        }
    }
    print(&paths, &args)
}

async fn collect(daemon: &mut Daemon, args: &Check) -> Result<Vec<CheckedPath>, CliError> {
    let networks = args.networks.iter().map(|name| format!("&network={}", percent_encode(name)));
    let path =
        format!("/shoal/networks/check?onlyBad={}{}", args.quiet, networks.collect::<String>());
    let response = daemon.send(request(Method::GET, &path, docker_api::Body::default())?).await?;
    let mut lines = JsonLines::new(response);
    let mut progress = StatusLine::new(WithoutTerminal::Nothing);
    let mut paths = Vec::new();
    while let Some(line) = lines.next::<CheckLine>().await? {
        if !line.error.is_empty() {
            return Err(CliError::failed(line.error));
        }
        if let Some(now) = line.progress {
            progress.show(&answered(now));
        }
        paths.extend(line.path);
    }
    progress.end();
    Ok(paths)
}

fn print(paths: &[CheckedPath], args: &Check) -> Result<(), CliError> {
    let rows: Vec<Row> = paths.iter().map(row).collect();
    let bad = paths.iter().filter(|path| !path.problem.is_empty()).count();
    let format = ListFormat { format: args.format.clone(), quiet: args.quiet };
    let has_sites = rows.iter().any(|row| row["Path"].as_str().is_some_and(|it| !it.is_empty()));
    ListLayout { table: if has_sites { TABLE_WITH_PATHS } else { PATHS.table }, ..PATHS }
        .print(&format, &rows)?;
    match bad {
        0 => Ok(()),
        1 => Err(CliError::failed("found 1 network problem")),
        count => Err(CliError::failed(format!("found {count} network problems"))),
    }
}

/// Only a cluster with several sites gets the extra columns, so other output stays as it was.
const TABLE_WITH_PATHS: &str = "{{.Network}}\t{{.Node}}\t{{.Peer}}\t{{.Path}}\t{{.Loss}}\t\
                                {{.RoundTrip}}\t{{.MTU}}\t{{.State}}\t{{.Reason}}";

const PATHS: ListLayout = ListLayout {
    table: "{{.Network}}\t{{.Node}}\t{{.Peer}}\t{{.Loss}}\t{{.RoundTrip}}\t{{.MTU}}\t{{.State}}",
    headers: &[
        ("Network", "NETWORK"),
        ("Node", "NODE"),
        ("Peer", "PEER"),
        ("Address", "ADDRESS"),
        ("Path", "PATH"),
        ("Reason", "WHY NOT DIRECT"),
        ("Loss", "LOSS"),
        ("RoundTrip", "ROUND TRIP"),
        ("MTU", "MTU"),
        ("State", "STATE"),
        ("Encryption", "ENCRYPTION"),
        ("Handshake", "HANDSHAKE"),
        ("Sent", "SENT"),
        ("Received", "RECEIVED"),
        ("Drops", "DROPS"),
        ("Problem", "PROBLEM"),
        ("Summary", "SUMMARY"),
    ],
    id: "Summary",
};

fn answered(now: CheckProgress) -> String {
    format!("{} of {} nodes responded", now.answered, now.asked)
}

fn row(path: &CheckedPath) -> Row {
    let responded = path.mtu > 0;
    let of_path = |text: String| if path.peer.is_empty() { String::new() } else { text };
    let peer = of_path(format!(" -> {}", path.peer));
    let state = if path.problem.is_empty() { "ok" } else { path.problem.as_str() };
    let mtu = match (path.mtu, path.mtu_wanted) {
        (0, _) => String::new(),
        (mtu, wanted) if mtu < wanted => format!("{mtu} of {wanted}"),
        (mtu, _) => mtu.to_string(),
    };
    let of_tunnel =
        |text: &dyn Fn(&TunnelStatus) -> String| path.tunnel.as_ref().map(text).unwrap_or_default();
    row_of(json!({
        "Network": path.network,
        "Node": path.node,
        "Peer": path.peer,
        "Address": path.address,
        "Path": of_tunnel(&|tunnel| tunnel.path.clone()),
        "Reason": of_tunnel(&|tunnel| tunnel.reason.clone()),
        "Loss": if responded { of_path(format!("{}%", path.loss_percent)) } else { String::new() },
        "RoundTrip": if responded { milliseconds(path.round_trip_us) } else { String::new() },
        "MTU": mtu,
        "LossPercent": responded.then_some(path.loss_percent),
        "RoundTripUs": responded.then_some(path.round_trip_us),
        "MTUBytes": responded.then_some(path.mtu),
        "SentBytes": path.tunnel.as_ref().map(|tunnel| tunnel.sent_bytes),
        "ReceivedBytes": path.tunnel.as_ref().map(|tunnel| tunnel.received_bytes),
        "State": state,
        "Encryption": of_tunnel(&|tunnel| tunnel.encryption.clone()),
        "Handshake": of_tunnel(&handshake),
        "Sent": of_tunnel(&|tunnel| human::size(tunnel.sent_bytes)),
        "Received": of_tunnel(&|tunnel| human::size(tunnel.received_bytes)),
        "Drops": of_tunnel(&drops),
        "Problem": path.problem,
        "Summary": format!("{}: {}{peer}: {state}", path.network, path.node),
    }))
}

fn handshake(tunnel: &TunnelStatus) -> String {
    let age = tunnel.handshake_age_ms;
    age.map_or_else(|| "none".to_owned(), |age| human::duration(Millis(age)) + " ago")
}

/// By cause, without those that did not occur.
fn drops(tunnel: &TunnelStatus) -> String {
    let occurred = tunnel.drops.iter().filter(|(_, count)| **count > 0);
    occurred.map(|(cause, count)| format!("{cause} {count}")).collect::<Vec<_>>().join(", ")
}

fn milliseconds(micros: u64) -> String {
    format!("{}.{:02}ms", micros / 1_000, micros % 1_000 / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path() -> CheckedPath {
        CheckedPath {
            network: "back".into(),
            node: "a".into(),
            peer: "b".into(),
            address: "192.0.2.2".into(),
            loss_percent: 0,
            round_trip_us: 1_234,
            mtu: 1_450,
            mtu_wanted: 1_450,
            problem: String::new(),
            peer_down: false,
            tunnel: None,
        }
    }

    #[test]
    fn a_path_is_one_line_and_says_what_is_wrong() {
        let shown = |path: &CheckedPath, field: &str| row(path)[field].as_str().unwrap().to_owned();
        let good = path();
        for (field, want) in [
            ("Loss", "0%"),
            ("RoundTrip", "1.23ms"),
            ("MTU", "1450"),
            ("State", "ok"),
            ("Summary", "back: a -> b: ok"),
        ] {
            assert_eq!(shown(&good, field), want, "{field}");
        }
        let cut = CheckedPath { mtu: 1_400, problem: "wrong MTU".into(), ..path() };
        assert_eq!(shown(&cut, "MTU"), "1400 of 1450");
        assert_eq!(shown(&cut, "State"), "wrong MTU");
        let silent =
            CheckedPath { mtu: 0, loss_percent: 100, problem: "no answer".into(), ..path() };
        assert_eq!((shown(&silent, "Loss"), shown(&silent, "RoundTrip")), Default::default());
        let own = CheckedPath {
            network: "back".into(),
            node: "a".into(),
            problem: "it is down".into(),
            ..CheckedPath::default()
        };
        assert_eq!(shown(&own, "Summary"), "back: a: it is down");
        assert_eq!(shown(&good, "Encryption"), "");
    }

    #[test]
    fn a_tunnel_is_shown_where_there_is_one() {
        let tunnel = TunnelStatus {
            encryption: "kernel".into(),
            generation: 2,
            handshake_age_ms: Some(61_000),
            sent_bytes: 1_234_000,
            received_bytes: 0,
            drops: [("forged".into(), 2), ("replayed".into(), 0)].into(),
            ..TunnelStatus::default()
        };
        let path = CheckedPath { tunnel: Some(tunnel), ..path() };
        let row = row(&path);
        for (field, want) in [
            ("Encryption", "kernel"),
            ("Handshake", "About a minute ago"),
            ("Sent", "1.23MB"),
            ("Received", "0B"),
            ("Drops", "forged 2"),
        ] {
            assert_eq!(row[field].as_str(), Some(want), "{field}");
        }
    }
}
