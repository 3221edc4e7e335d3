//! netd, the process that keeps a node's networking working while the daemon restarts.
//!
//! It runs the containers' DNS resolvers, reserves published ports, forwards ::1 to 127.0.0.1,
//! holds floating IPs, and runs the WireGuard tunnels. It serves whatever the daemon last told it,
//! even while no daemon is running. The crate also has the daemon's client, and generates a
//! container's `resolv.conf`.
//!
//! The daemon starts it as `shoal netd DIRECTORY BUILD`. It listens on `netd.sock` in that
//! directory, and saves its state in `netd.state` so that a successor can take over.

// These macros panic if the write fails. Use `process_setup::log_line!`.
#![deny(clippy::print_stderr, clippy::print_stdout)]

#[doc(hidden)]
pub mod fuzzing;
pub mod proto;

mod cache;
mod chunked;
mod client;
mod codec;
mod connection;
mod counters;
mod datagrams;
mod edns;
mod floating;
mod forward;
mod index;
mod journal;
mod launch;
mod loopback;
mod netns;
mod part;
mod query;
mod reserve;
mod resolv_conf;
mod resolve;
mod resolver;
mod search;
mod server;
mod supervisor;
mod tunnels;
mod used_services;
mod zones;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

use process_setup::{ProcessKind, log_line, set_signal_actions};
use types::NetworkId;

pub use client::{NetdClient, NetdError, NetdOptions, NetdStatus, ResolverPorts};
pub use counters::Counters;
pub use reserve::try_reserve;
pub use resolv_conf::{
    RESOLVER, RESOLVER_PORT, direct_resolv_conf, resolv_conf, resolv_conf_with, search_domains,
};
pub use tunnels::{TunnelConfig, TunnelPeer, TunnelPeerStatus, TunnelStatus, TunnelTraffic};

/// The first argument that makes the binary run as netd.
pub const SUBCOMMAND: &str = "netd";

/// A container whose DNS queries netd answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsClient {
    /// Unique on the node.
    pub id: String,
    /// Its network namespace, in which the sockets are opened.
    pub netns: PathBuf,
    /// The networks on which names are looked up, in this order.
    pub networks: Vec<NetworkId>,
    /// The upstream DNS servers for all other names, if any.
    pub forward: Forwarding,
    /// The search domains for unknown single-label names.
    pub search: Vec<String>,
    /// Names on its networks, each with an alias that only this container sees.
    pub links: Vec<(String, String)>,
}

/// Where queries for names outside the container's networks go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Forwarding {
    /// Nothing is forwarded, so other names don't exist. Used if all networks are internal.
    None,
    /// These servers, one after the other. If there are none, other names cannot be resolved.
    Servers(Vec<UpstreamServer>),
}

/// A DNS server that queries are forwarded to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct UpstreamServer {
    pub address: SocketAddr,
    pub from: QueryOrigin,
}

/// The network namespace from which a query is forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum QueryOrigin {
    Container,
    /// netd's own, for servers on the host's loopback interface.
    Host,
}

/// Where a network's entries in the network map come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapSource {
    /// The managers.
    Cluster = 0,
    /// The node itself, for its local networks.
    Node = 1,
}

impl MapSource {
    pub(crate) const ALL: [Self; 2] = [Self::Cluster, Self::Node];

    pub(crate) fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|scope| *scope as u8 == number)
    }
}

/// Runs as netd, and never returns, if the first argument is [`SUBCOMMAND`]. Call this early in
/// `main`, before any thread or runtime exists.
pub fn run_if_netd() {
    let mut args = std::env::args_os().skip(1);
    if args.next().is_some_and(|first| first == SUBCOMMAND) {
        main(&args.collect::<Vec<_>>())
    }
}

/// Runs netd for the directory and build in `args`, and exits the process.
pub fn main(args: &[OsString]) -> ! {
    set_signal_actions(ProcessKind::Helper);
    let [dir, build] = args else {
        log_line!("shoal netd: expected exactly two arguments, a directory and a build ID");
        std::process::exit(EXIT_USAGE);
    };
    let code = match server::run(PathBuf::from(dir), build.to_string_lossy().into_owned()) {
        Ok(()) => 0,
        Err(error) => {
            log_line!("shoal netd: {}", base::chain(&error));
            EXIT_FAILED
        }
    };
    std::process::exit(code);
}

const EXIT_FAILED: i32 = 1;
/// Docker's exit code for a usage error.
const EXIT_USAGE: i32 = 125;
