//! Decides which service has each host name, which certificates the cluster needs, and when a
//! followed image tag is rolled out.
//!
//! Routes are derived from the services' labels and never stored, so they can't disagree with them.

mod account_binding;
mod acme_file;
mod catalog;
pub mod certificates;
mod checks;
mod delegation;
mod delivery;
pub mod follow_tag;
mod identity_headers;
mod keys;
mod links;
mod parts;
mod plan;
mod port_holders;
mod preview;
mod priorities;
mod problems;
mod refresh;
mod routing;
mod shared_rules;
mod toml_depth;
mod traefik_file;
mod wildcards;
mod withdrawal;

pub use account_binding::AccountBinding;
pub use acme_file::{AcmeFileEntry, parse_acme_file};
pub use catalog::check_client_ca;
pub use checks::{check_api_name, check_service};
pub use delegation::check_delegated_change;
pub use delivery::{
    delivery_parts, has_preview_tasks, is_rolling_update_judged, load_order, uses_old_ports,
};
pub use keys::{KeyPolicy, WebAudience};
pub use plan::{PlannedRoute, WebPlan};
pub use port_holders::PortHolders;
pub use preview::preview;
pub use problems::WebProblem;
pub use traefik_file::{check_traefik_file_update, load_traefik_file, parse_traefik_file};
pub use withdrawal::check_withdrawn_middlewares;

#[cfg(test)]
mod tests;
