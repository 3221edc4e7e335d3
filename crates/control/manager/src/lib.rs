//! What a manager does: leader duties, the cluster's API, the dispatcher, certificates.
//!
//! Owns: the loops that drive the deciders, the services that managers offer, and the way to the
//! leader.
//! Does not know: Raft, containers, netlink; it sees the store through its port.
//! Invariant: nothing is decided here that a core crate decides, and no duty of a leader runs on a
//! manager that does not lead.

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
