//! Test hosts for the integration tests: real binaries in network namespaces.
//!
//! Owns: making hosts and a network between them, starting daemons, breaking things, waiting, and
//! removing everything again, also when a test fails.
//! Does not know: the code of the daemon; it runs `shoal` as a user does and reads what it prints.
//! Invariant: every name that is made carries the number of this process, so that test runs beside
//! each other do not meet.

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
