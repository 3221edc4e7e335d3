//! The web dashboard, which `shoal ui` serves on the administrator's own machine, and the managers
//! serve to a team. Its files are in `page/`.
//!
//! The dashboard only changes the cluster by running the CLI command that it displays.

mod allowed;
mod assets;
mod auth;
mod commands;
mod daemon;
mod output;
mod screen;
mod server;
mod sessions;
mod shared;
mod shells;
mod site;
mod stored_inputs;

pub use commands::{CliProgram, SuppliedInputs};
pub use daemon::Dialer;
pub use server::{DashboardOptions, DashboardServer};
pub use shared::shared_handler;

fn unavailable(error: impl std::error::Error + 'static) -> types::Fault {
    types::Fault::new(types::ErrorCode::Unavailable, base::chain(&error).to_string())
}
