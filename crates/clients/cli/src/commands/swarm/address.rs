//! `swarm set-address`.

use docker_api::object::NodeAddress;

use crate::client::{Daemon, query};
use crate::commands::print_line;
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(crate) struct SetAddress {
    /// Address or interface for overlay traffic [default: ADDRESS, unless it was set separately]
    #[arg(long, value_name = "ADDRESS")]
    data_path_addr: Option<String>,
    /// An address, DNS name or interface of this host, with an optional port. Unless it is an
    /// address, the node follows later changes automatically
    #[arg(value_name = "ADDRESS")]
    address: Option<String>,
}

pub(super) async fn set(daemon: &mut Daemon, args: &SetAddress) -> Result<(), CliError> {
    let query = query([
        ("advertise-addr", args.address.as_deref()),
        ("data-path-addr", args.data_path_addr.as_deref()),
    ]);
    let NodeAddress { address } =
        daemon.post(&format!("/shoal/swarm/address?{query}"), &()).await?;
    print_line(format!("This node's address is now {address}."))
}

pub(super) async fn confirm_host(daemon: &mut Daemon) -> Result<(), CliError> {
    daemon.execute(http::Method::POST, "/shoal/swarm/confirm-host").await?;
    print_line("This machine is confirmed as the node's host.")
}
