//! Decides which service has each host name, which certificates the cluster needs, and when a
//! followed image tag is rolled out.
//!
//! Routes are derived from the services' labels and never stored, so they can't disagree with them.

mod catalog;
pub mod certificates;
mod checks;
mod delegation;
mod delivery;
pub mod follow_tag;
mod keys;
mod parts;
mod plan;
mod priorities;
mod routing;
mod traefik_file;
mod watch;

pub use catalog::check_client_ca;
pub use checks::{check_api_name, check_service};
pub use delegation::check_delegated_change;
pub use delivery::{delivery_parts, has_preview_tasks, load_order};
pub use keys::{KeyPolicy, WebAudience};
pub use plan::{PlannedRoute, WebPlan, WebProblem};
pub use traefik_file::{load_traefik_file, parse_traefik_file};
pub use watch::WebWatch;

#[cfg(test)]
mod tests;
