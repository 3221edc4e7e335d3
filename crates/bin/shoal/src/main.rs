//! The entry point. One binary is the daemon, the CLI, the container shim, netd and webd.
//!
//! The last three must branch off before any thread exists. Without the `daemon` feature, only the
//! CLI is built.

// These macros panic if the write fails. Use `process_setup::log_line!`.
#![cfg_attr(feature = "daemon", deny(clippy::print_stderr, clippy::print_stdout))]

#[cfg(feature = "daemon")]
mod config;
#[cfg(feature = "daemon")]
mod daemon;
#[cfg(feature = "daemon")]
mod docker_socket;
#[cfg(feature = "daemon")]
mod doctor_command;
#[cfg(feature = "daemon")]
mod instance;
#[cfg(feature = "daemon")]
mod log_filter;
#[cfg(feature = "daemon")]
mod metrics;
#[cfg(feature = "daemon")]
mod watchdog;

use std::process::ExitCode;

use cli::{BuildInfo, DaemonArgs, Invocation};

#[cfg(all(feature = "daemon", not(target_os = "linux")))]
compile_error!("the daemon only runs on Linux: build the client with --no-default-features");

/// Each change to a large task table frees thousands of small nodes. glibc's allocator sorts them
/// all at the next large request, which slows the scheduler down considerably.
#[cfg(feature = "daemon")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const BUILD: BuildInfo = BuildInfo {
    version: env!("CARGO_PKG_VERSION"),
    commit: match option_env!("SHOAL_COMMIT") {
        Some(commit) => commit,
        None => "unknown",
    },
};

fn main() -> ExitCode {
    nss::init();
    #[cfg(feature = "daemon")]
    {
        api::confine_if_child();
        shim::run_if_shim();
        netd::run_if_netd();
        webd::run_if_webd();
        plugin_client::detached::run_if_child();
    }
    match cli::parse(BUILD) {
        Ok(Invocation::Daemon(args)) => run_daemon(&args),
        #[cfg(feature = "daemon")]
        Ok(Invocation::Doctor(args)) => doctor_command::main(&args),
        #[cfg(not(feature = "daemon"))]
        Ok(Invocation::Doctor(_)) => {
            eprintln!("shoal doctor: this is a client-only build: run it on a node instead");
            cli::ExitKind::Usage.code()
        }
        Ok(Invocation::Client(client)) => client.run(BUILD),
        Err(code) => code,
    }
}

#[cfg(feature = "daemon")]
fn run_daemon(args: &DaemonArgs) -> ExitCode {
    match daemon::main(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            process_setup::log_line!("shoal daemon: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(not(feature = "daemon"))]
fn run_daemon(_: &DaemonArgs) -> ExitCode {
    eprintln!("shoal daemon: this is a client-only build, which doesn't include the daemon");
    eprintln!("  hint: install the full package on a Linux host, and connect with -H ssh://HOST");
    ExitCode::FAILURE
}
