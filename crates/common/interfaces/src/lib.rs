//! The traits that separate the daemon's control loops from the outside world: the clock, the
//! store, the container runtime, the network and connections to other nodes.
//!
//! Nothing here opens a file or a socket. A loop that uses only these traits runs unchanged in the
//! simulation.

mod blocking;
pub mod changes;
pub mod clock;
mod erased;
mod ids;
pub mod latencies;
pub mod link;
pub mod membership;
pub mod network;
pub mod peers;
pub mod runtime;
pub mod runtime_errors;
pub mod store;
pub mod volumes;

pub use blocking::run_blocking;
pub use changes::{Batch, ChangeLog, Cursor, EntryEvents};
pub use clock::Clock;
pub use erased::{AnyClock, AnyStore};
pub use ids::SharedIds;
pub use latencies::{Histogram, Latencies};
pub use link::{Link, LinkError, SessionDialer};
pub use network::{ContainerNetwork, ContainerSetup, Drain, HostPort, Network};
pub use store::{Applied, Leadership, ProposeError, Store};
