//! Tests the data path against the real kernel, on hosts that are simulated with network
//! namespaces.

mod access;
mod balancing;
mod connections;
mod costs;
mod encryption;
mod encryption_support;
mod firewall;
mod firewalls;
mod kernels;
mod lab;
mod limits;
mod load;
mod local;
mod mesh;
mod neighbors;
mod node;
mod overlay;
mod paths;
mod repairs;
mod standalone;
mod without_ipv6;
