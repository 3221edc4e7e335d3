//! Everything a manager runs: the leader's control loops, the cluster API, the dispatcher and the
//! certificate services.
//!
//! The decisions themselves are made in the core crates, and Raft is only seen through the `Store`
//! interface. Leader duties only run while this manager leads.

pub mod api;
mod authorize;
mod ca;
mod callbacks;
pub mod certificates;
mod data_holders;
pub mod dispatcher;
pub mod hook;
mod images;
pub mod leader;
pub mod may_lead;
pub mod membership;
mod network_connect;
pub mod options;
pub mod passage;
mod proposals;
pub mod raft_settings;
pub mod reconcile;
pub mod relay;
pub mod request_limits;
mod server;
mod set_aside;
mod volume_users;

pub use api::{ClusterApi, ClusterEventLog, ClusterRequest, Freshness, LogBroker, new_unlock_key};
pub use ca::{CertificateSigner, SignedCertificate, SuppliedCa, replace_ca};
pub use callbacks::{PROTOCOL as CALL_PROTOCOL, PendingCalls, accept_callbacks};
pub use certificates::CertificateApi;
pub use dispatcher::{Dispatcher, DispatcherHandle};
pub use leader::{LeaderClient, PROTOCOL as ENGINE_PROTOCOL, not_leader, proposal_fault};
pub use options::ManagerTiming;
pub use peers::trial::dial as check_reachable;
pub use server::{ForwardedHandler, ManagerServices, router, serve_managers};
pub use set_aside::SetAsideObjects;
