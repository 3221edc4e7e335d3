//! Everything a manager runs: the leader's control loops, the cluster API, the dispatcher and the
//! certificate services.
//!
//! The decisions themselves are made in the core crates, and Raft is only seen through the `Store`
//! interface. Leader duties only run while this manager leads.

pub mod api;
mod authority;
mod authorize;
mod calls;
pub mod certificates;
mod connections;
pub mod dispatcher;
mod images;
pub mod leader;
pub mod membership;
pub mod options;
pub mod peers;
pub mod reconcile;
mod server;
pub mod standing;
pub mod tuning;

pub use api::{ClusterApi, EventLog, Freshness, LogBroker, OlderLeader, Turn, fresh_unlock_key};
pub use calls::{Calls, PROTOCOL as CALL_PROTOCOL, take_answers};
pub use certificates::{CertificateApi, sign_for_itself};
pub(crate) use dispatcher::dispatcher_addresses;
pub use dispatcher::{Dispatcher, DispatcherHandle};
pub use leader::{Leader, PROTOCOL as ENGINE_PROTOCOL, fault_of_proposal, not_leader};
pub use options::Timing;
pub use server::{Answerer, Managers, router, serve_managers};
