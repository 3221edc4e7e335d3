//! The entry point. One binary is the daemon, the CLI, the container shim and netd.
//!
//! The shim and netd must branch off before any thread exists.

mod config;
mod daemon;
mod instance;
mod log_filter;
mod metrics;

use std::process::ExitCode;

use cli::{BuildInfo, Invocation};
use mimalloc::MiMalloc;

/// Tables of a million tasks free thousands of small nodes with each change; glibc sorts them all
/// at the next large request, and places 2.8 million tasks a second where this one places 4.9
/// (`cargo xtask bench scheduler`, 2 cores).
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

const BUILD: BuildInfo = BuildInfo {
    version: env!("CARGO_PKG_VERSION"),
    commit: match option_env!("SHOAL_COMMIT") {
        Some(commit) => commit,
        None => "unknown",
    },
};

fn main() -> ExitCode {
    shim::run_if_shim();
    netd::run_if_netd();
    match cli::parse(BUILD) {
        Ok(Invocation::Daemon(args)) => match daemon::main(&args) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("shoal daemon: {error:#}");
                ExitCode::FAILURE
            }
        },
        Ok(Invocation::Client(client)) => client.run(BUILD),
        Err(code) => code,
    }
}
