//! Conversions of network check results and bad paths.
//!
//! These come from nodes, so lists are truncated and text is stripped of terminal control
//! characters.

use base::Millis;
use types::limits::{
    BAD_PATHS_MAX, CHECK_PATHS_MAX, CHECK_TEXTS_MAX, STATUS_TEXT_BYTES_MAX, TUNNEL_DROP_BYTES_MAX,
    TUNNEL_DROPS_MAX,
};
use types::{BadPath, Fault, NetworkCheck, PathCheck, PathProblem, TunnelCheck};

use super::encryption::backend;
use super::{all, id};
use crate::{id_bytes, v1};

impl From<&BadPath> for v1::BadPath {
    fn from(bad: &BadPath) -> Self {
        let too_large = match bad.problem {
            PathProblem::Silent | PathProblem::NetworkSilent => 0,
            PathProblem::TooLarge(bytes) => bytes,
        };
        let is_one_network = bad.problem == PathProblem::NetworkSilent;
        Self {
            network: id_bytes(bad.network.0),
            node: id_bytes(bad.node.0),
            too_large,
            is_one_network,
        }
    }
}

impl TryFrom<v1::BadPath> for BadPath {
    type Error = Fault;

    fn try_from(bad: v1::BadPath) -> Result<Self, Fault> {
        let problem = match bad.too_large {
            0 if bad.is_one_network => PathProblem::NetworkSilent,
            0 => PathProblem::Silent,
            bytes => PathProblem::TooLarge(bytes),
        };
        let network = id(&bad.network, "paths.network")?;
        let node = id(&bad.node, "paths.node")?;
        Ok(Self { network, node, problem })
    }
}

/// Decodes the bad paths of a heartbeat, skipping invalid ones.
#[must_use]
pub fn bad_paths(reported: Vec<v1::BadPath>) -> Vec<BadPath> {
    let reported = reported.into_iter().take(BAD_PATHS_MAX);
    reported.filter_map(|bad| BadPath::try_from(bad).ok()).collect()
}

impl From<&PathCheck> for v1::PathCheck {
    fn from(path: &PathCheck) -> Self {
        Self {
            node: id_bytes(path.node.0),
            sent: path.sent,
            answered: path.answered,
            round_trip_us: path.round_trip_us,
            wanted: path.wanted_mtu,
            passes: path.measured_mtu,
            tunnel: path.tunnel.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<v1::PathCheck> for PathCheck {
    type Error = Fault;

    fn try_from(path: v1::PathCheck) -> Result<Self, Fault> {
        Ok(Self {
            node: id(&path.node, "check.paths.node")?,
            sent: path.sent,
            answered: path.answered,
            round_trip_us: path.round_trip_us,
            wanted_mtu: path.wanted,
            measured_mtu: path.passes,
            tunnel: path.tunnel.map(TryInto::try_into).transpose()?,
        })
    }
}

impl From<&TunnelCheck> for v1::TunnelCheck {
    fn from(tunnel: &TunnelCheck) -> Self {
        Self {
            backend: tunnel.backend as u32,
            generation: tunnel.generation,
            handshake_age_ms: tunnel.handshake_age.map(|age| age.0),
            sent_bytes: tunnel.sent_bytes,
            received_bytes: tunnel.received_bytes,
            drops: tunnel.drops.clone(),
            trouble: tunnel.problem.clone(),
            path: tunnel.path.clone(),
            reason: tunnel.reason.clone(),
        }
    }
}

impl TryFrom<v1::TunnelCheck> for TunnelCheck {
    type Error = Fault;

    fn try_from(tunnel: v1::TunnelCheck) -> Result<Self, Fault> {
        let mut drops = tunnel.drops;
        drops.retain(|cause, _| is_cause(cause));
        Ok(Self {
            backend: backend(tunnel.backend, "check.paths.tunnel.backend")?,
            generation: tunnel.generation,
            handshake_age: tunnel.handshake_age_ms.map(Millis),
            sent_bytes: tunnel.sent_bytes,
            received_bytes: tunnel.received_bytes,
            drops: drops.into_iter().take(TUNNEL_DROPS_MAX).collect(),
            problem: sanitize(tunnel.trouble),
            path: sanitize(tunnel.path),
            reason: sanitize(tunnel.reason),
        })
    }
}

/// A drop cause is a single token, such as `wrong-key`.
fn is_cause(text: &str) -> bool {
    let of_word = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=TUNNEL_DROP_BYTES_MAX).contains(&text.len()) && text.bytes().all(of_word)
}

/// Truncates text and makes it a single line.
fn sanitize(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(STATUS_TEXT_BYTES_MAX));
    match text.contains(char::is_control) {
        true => text.replace(char::is_control, " "),
        false => text,
    }
}

impl From<&NetworkCheck> for v1::NetworkCheck {
    fn from(check: &NetworkCheck) -> Self {
        Self {
            network: id_bytes(check.network.0),
            problems: check.problems.clone(),
            paths: check.paths.iter().map(Into::into).collect(),
            strangers: check.unknown_senders.iter().map(ToString::to_string).collect(),
        }
    }
}

impl TryFrom<v1::NetworkCheck> for NetworkCheck {
    type Error = Fault;

    fn try_from(check: v1::NetworkCheck) -> Result<Self, Fault> {
        let mut problems = check.problems;
        problems.truncate(CHECK_TEXTS_MAX);
        let strangers = check.strangers.iter().take(CHECK_TEXTS_MAX);
        let mut paths = check.paths;
        paths.truncate(CHECK_PATHS_MAX);
        Ok(Self {
            network: id(&check.network, "check.network")?,
            problems: problems.into_iter().map(sanitize).collect(),
            paths: all(paths)?,
            unknown_senders: strangers.filter_map(|address| address.parse().ok()).collect(),
        })
    }
}
