//! The traits that separate the daemon's control loops from the outside world: the clock, the
//! store, the container runtime, the network and connections to other nodes.
//!
//! Nothing here opens a file or a socket. A loop that uses only these traits runs unchanged in the
//! simulation.

mod blocking;
pub mod changes;
pub mod clock;
pub mod csi;
mod erased;
mod ids;
pub mod images;
mod keyed_locks;
pub mod latencies;
pub mod link;
pub mod membership;
pub mod network;
pub mod peers;
pub mod runtime;
pub mod runtime_errors;
pub mod runtime_faults;
pub mod store;
pub mod volumes;

pub use blocking::run_blocking;
pub use changes::{ChangeBatch, ChangeCursor, ChangeLog, EntryEvents, EventFilter};
pub use clock::Clock;
pub use erased::{AnyClock, AnyStore};
pub use ids::SharedIds;
pub use keyed_locks::KeyedLocks;
pub use latencies::{Histogram, Latencies};
pub use link::{DialError, DialledSession, SessionDialer, SessionLink};
pub use network::{ContainerNetwork, DrainLimits, HostPort, NetworkSandbox, NodeNetworking};
pub use store::{AppliedProposal, Leadership, ProposeError, Store};
