//! The harness for integration tests, which run real binaries on hosts made of network namespaces.
//!
//! It starts daemons, injects faults, waits for conditions, and cleans up even if a test fails. It
//! uses `shoal` only through the command line, as a user does, apart from verifying the
//! managers' Raft files. Every name that it creates has a random part, so test runs can share a
//! machine. The `lab` command offers the same hosts to scripts.

mod bad_clients;
mod capture;
mod cleanup;
mod command;
mod containers;
mod csi;
mod database_load;
mod dockerd;
mod fake_systemd;
mod faults;
mod fixture;
mod history;
mod host;
mod image;
mod isolation;
mod lab;
mod leftovers;
mod load;
mod machine;
mod network;
mod postgres;
mod raft_files;
mod registry;
mod s3;
mod secret_provider;
mod settle;
mod sites;
mod slow_link;
mod stalls;
pub mod steps;
mod sweeper;
mod traffic;
mod wait;
mod webhook;

pub use bad_clients::{BadClients, ClientTarget, client_hello};
pub use capture::{Capture, FrameCounts};
pub use command::CommandOutput;
pub use containers::{Sample, containers, watched};
pub use csi::CsiStorage;
pub use database_load::{Bank, Loss};
pub use fake_systemd::{BackgroundCommand, FakeSystemd};
pub use fixture::{IMAGE, Task, booted, joined, load_image, running};
pub use history::{Action, Anomaly, INITIAL_VALUE, Operation, WriteOutcome, check_linearizable};
pub use host::{Host, Usage};
pub use image::{Layer, create_layout};
pub use isolation::{isolate, isolate_and_print_cpu_time, spawn_like_a_shell, supervise};
pub use lab::{Lab, program, v6_address};
pub use leftovers::{Leftovers, cgroups};
pub use load::{DatagramStream, DeliveryStats};
pub use network::{HostKind, Network};
pub use postgres::{MACHINE_IMAGE, MACHINE_MOUNT, import_machine, servers_dir};
pub use raft_files::common_state;
pub use registry::Registry;
pub use s3::{S3_ENDPOINT, S3_KEY, serve_s3};
pub use secret_provider::SecretProvider;
pub use sites::{PlacedTask, Sites, Uplink, deploy_everywhere};
pub use slow_link::CrossTraffic;
pub use stalls::{PausedHost, StalledDisk};
pub use traffic::{
    WhoamiResponse, connections, connects_to, in_namespace, udp_refused, whoami_tcp, whoami_udp,
    whoami_with_marker,
};
pub use wait::{LONG, Observation, SHORT, eventually};
pub use webhook::Webhook;
