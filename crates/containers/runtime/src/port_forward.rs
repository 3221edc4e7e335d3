//! Connects to a container's TCP port from inside its network namespace.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use futures::future::BoxFuture;
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{failed, refused};
use nix::sched::{CloneFlags, setns};
use tokio::sync::oneshot;

use crate::ContainerRuntime;

const STEP: &str = "cannot connect to the container";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

impl ContainerRuntime {
    /// Connects to a port on one of the container's own addresses, including its loopback address.
    pub fn connect_to_port<'a>(
        &'a self,
        id: &'a str,
        port: u16,
    ) -> BoxFuture<'a, Result<tokio::net::TcpStream, RuntimeError>> {
        Box::pin(async move {
            let container = self.container(id)?;
            let pid = container.require_running(STEP)?;
            let namespace =
                File::open(format!("/proc/{pid}/ns/net")).map_err(|error| failed(STEP, &error))?;
            // If the container has exited meanwhile, the PID may belong to another process.
            container.require_running(STEP)?;

            // The thread stays in the namespace, so it can't be one of the pool's.
            let (sender, connected) = oneshot::channel();
            std::thread::Builder::new()
                .spawn(move || drop(sender.send(connect_inside(&namespace, port))))
                .map_err(|error| failed(STEP, &error))?;

            let stream = connected.await.map_err(|error| failed(STEP, &error))?;
            stream
                .and_then(tokio::net::TcpStream::from_std)
                .map_err(|error| refused(STEP, format!("port {port}: {error}")))
        })
    }
}

fn connect_inside(namespace: &File, port: u16) -> io::Result<TcpStream> {
    setns(namespace, CloneFlags::CLONE_NEWNET)?;

    let connect =
        |ip: IpAddr| TcpStream::connect_timeout(&SocketAddr::new(ip, port), CONNECT_TIMEOUT);
    let stream = connect(Ipv4Addr::LOCALHOST.into())
        .or_else(|error| own_addresses().find_map(|ip| connect(ip).ok()).ok_or(error))?;

    stream.set_nodelay(true)?;
    stream.set_nonblocking(true)?;
    Ok(stream)
}

/// Some servers listen only on `::1`, or on the address of their host name.
fn own_addresses() -> impl Iterator<Item = IpAddr> {
    nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
    })
}
