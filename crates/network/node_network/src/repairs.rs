//! The steps that several of the node's network loops and calls retry.
//!
//! A step that only one loop takes has its [`Repair`] there. All of them end up in the data path's
//! conditions if they keep failing.

use supervision::{FailingRepairs, Repair};

pub(crate) struct Repairs {
    pub(crate) keys: Repair,
    pub(crate) tunnel_settings: Repair,
    pub(crate) tunnel_status: Repair,
    pub(crate) far_tunnel: Repair,
    pub(crate) reservations: Repair,
    pub(crate) resolver_ports: Repair,
    pub(crate) resolver_settings: Repair,
    pub(crate) local_names: Repair,
}

impl Repairs {
    pub(crate) fn new(all: &FailingRepairs) -> Self {
        Self {
            keys: all.add("prepare the network encryption keys"),
            tunnel_settings: all.add("configure the WireGuard tunnels"),
            tunnel_status: all.add("get the status of the WireGuard tunnels"),
            far_tunnel: all.add("run the tunnel between sites"),
            reservations: all.add("reserve the published ports"),
            resolver_ports: all.add("move the containers' resolvers to a new netd"),
            resolver_settings: all.add("reconfigure a container's resolver"),
            local_names: all.add("update DNS for the local networks"),
        }
    }
}
