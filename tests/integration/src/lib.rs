//! The harness for integration tests, which run real binaries on hosts made of network namespaces.
//!
//! It starts daemons, injects faults, waits for conditions, and cleans up even if a test fails. It
//! uses `shoal` only through the command line, as a user does. Every name that it creates includes
//! the process ID, so test runs can share a machine.

mod callers;
mod capture;
mod cleanup;
mod command;
mod containers;
mod fixture;
mod host;
mod image;
mod lab;
mod leftovers;
mod load;
mod plug;
mod postgres;
mod registry;
mod s3;
mod traffic;
mod turns;
mod wait;

pub use callers::{Callers, Target, client_hello};
pub use capture::{Capture, Heard};
pub use command::Answer;
pub use containers::{Sample, containers, watched};
pub use fixture::{IMAGE, Task, booted, joined, load_image, running};
pub use host::{Host, Usage};
pub use image::{Layer, make_layout};
pub use lab::{Lab, program, v6_address};
pub use leftovers::{Leftovers, cgroups};
pub use load::{Arrived, Load};
pub use plug::{Bank, Loss};
pub use postgres::{MACHINE_IMAGE, MACHINE_MOUNT, import_machine};
pub use registry::Registry;
pub use s3::{S3_ENDPOINT, S3_KEY, serve_s3};
pub use traffic::{
    Seen, ask_tcp, ask_udp, ask_with_word, connections, connects_to, in_namespace, udp_refused,
};
pub use turns::{Alone, alone};
pub use wait::{LONG, SHORT, wait_for, wait_until};
