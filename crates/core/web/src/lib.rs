//! Decides which service has each host name, which certificates the cluster needs, and when a
//! followed image tag is rolled out.
//!
//! Routes are derived from the services' labels and never stored, so they can't disagree with them.

pub mod certificates;
mod checks;
mod delivery;
pub mod follow_tag;
mod keys;
mod parts;
mod plan;
mod priorities;
mod watch;

pub use checks::{check_api_name, check_service};
pub use delivery::{delivery_parts, has_preview_tasks, load_order};
pub use keys::{KeyPolicy, WebAudience};
pub use plan::{PlannedRoute, WebPlan, WebProblem, check_client_ca};
pub use watch::WebWatch;
