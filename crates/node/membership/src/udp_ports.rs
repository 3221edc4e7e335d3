//! Checks that the cluster's UDP ports are free on this host, and names the process that has one.
//!
//! The check runs before the node is a member, so a port in use is not its own. Sockets from an
//! earlier membership get a moment to close.

use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use tokio::time::Instant;
use types::{ErrorCode, Fault};

/// A UDP port that must be free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UdpPort {
    pub number: u16,
    /// The `swarm init` option that selects a different port.
    pub option: &'static str,
    /// Kernel devices may share the port.
    pub shared: bool,
}

/// Returns a cluster's ports: the data path port, then the encryption ports.
pub(crate) fn of_cluster(data_path: u16, encryption: &[u16]) -> Vec<UdpPort> {
    let path = UdpPort { number: data_path, option: "--data-path-port", shared: true };
    let two = encryption.iter().map(|number| UdpPort {
        number: *number,
        option: "--encryption-ports",
        shared: false,
    });
    std::iter::once(path).chain(two).collect()
}

/// Fails if a port is in use, with an error that names its owner.
pub(crate) async fn check_free(ports: &[UdpPort], patience: Duration) -> Result<(), Fault> {
    let deadline = Instant::now() + patience;
    loop {
        let Some((port, holder)) = ports.iter().find_map(|port| Some((port, port_owner(*port)?)))
        else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            return Err(port_in_use(*port, &holder));
        }
        tokio::time::sleep(RETRY_PERIOD).await;
    }
}

/// How long to wait for a previous membership to release its ports.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_PERIOD: Duration = Duration::from_millis(100);

/// Returns a warning if the port of the tunnel between sites is in use. A cluster with one site
/// doesn't need it.
pub(crate) fn sites_warning(number: u16) -> Option<String> {
    let owner = port_owner(UdpPort { number, option: "--listen-addr", shared: false })?;
    Some(format!(
        "UDP port {number} is in use by {owner}. Until it is free, this node's containers cannot \
         reach nodes in other sites"
    ))
}

fn port_in_use(port: UdpPort, by: &PortOwner) -> Fault {
    let UdpPort { number, option, .. } = port;
    let message =
        format!("UDP port {number}, which the cluster needs on every node, is in use by {by}");
    Fault { field: option.into(), ..Fault::new(ErrorCode::FailedPrecondition, message) }.hint(
        format!(
            "free the port, or create a cluster with different ports: shoal swarm init {option}"
        ),
    )
}

/// The owner of a port that is in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortOwner {
    Process {
        name: String,
        pid: u32,
    },
    /// No process has it open.
    Kernel,
}

impl std::fmt::Display for PortOwner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Process { name, pid } => write!(f, "the process {name} (PID {pid})"),
            Self::Kernel => f.write_str("a kernel device on this host"),
        }
    }
}

/// Returns `None` if the port is free or its owner shares it.
fn port_owner(port: UdpPort) -> Option<PortOwner> {
    let all = (Ipv6Addr::UNSPECIFIED, port.number);
    let tried = match UdpSocket::bind(all) {
        // A host without IPv6.
        Err(error) if error.kind() != ErrorKind::AddrInUse => {
            UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port.number))
        }
        tried => tried,
    };
    let in_use = tried.err().is_some_and(|error| error.kind() == ErrorKind::AddrInUse);
    let holder =
        in_use.then(|| process_with(&sockets_on("udp", port.number)).unwrap_or(PortOwner::Kernel));
    holder.filter(|holder| !port.shared || *holder != PortOwner::Kernel)
}

/// Finds the owner of a `tcp` or `udp` port without binding it. Only root can tell another user's
/// process from the kernel.
#[must_use]
pub fn bound_port_owner(protocol: &str, port: u16) -> Option<PortOwner> {
    let mut sockets = sockets_on(protocol, port);
    // Closed connections stay in the table for a while, without an inode.
    sockets.retain(|inode| inode != "0");
    (!sockets.is_empty()).then(|| process_with(&sockets).unwrap_or(PortOwner::Kernel))
}

/// The inodes of sockets that are bound to a port.
fn sockets_on(protocol: &str, port: u16) -> Vec<String> {
    let tables = ["", "6"].map(|family| format!("/proc/self/net/{protocol}{family}"));
    let tables = tables.iter().filter_map(|path| fs::read_to_string(path).ok());
    tables.flat_map(|table| inodes(&table, port)).collect()
}

/// Parses one of the kernel's socket tables: `sl local_address rem_address st … inode`.
fn inodes(table: &str, port: u16) -> Vec<String> {
    let item = |line: &str| {
        let mut words = line.split_whitespace();
        let (_, number) = words.nth(1)?.rsplit_once(':')?;
        let same = u16::from_str_radix(number, 16).is_ok_and(|number| number == port);
        let inode = words.nth(INODE_BEHIND_ADDRESS)?;
        same.then(|| inode.to_owned())
    };
    table.lines().skip(1).filter_map(item).collect()
}

/// The number of columns between the local address and the inode.
const INODE_BEHIND_ADDRESS: usize = 7;

fn process_with(inodes: &[String]) -> Option<PortOwner> {
    let links: Vec<String> = inodes.iter().map(|inode| format!("socket:[{inode}]")).collect();
    for process in fs::read_dir("/proc").ok()?.flatten() {
        let Some(pid) = process.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        let Ok(files) = fs::read_dir(process.path().join("fd")) else { continue };
        let is_one = |file: fs::DirEntry| {
            let target = fs::read_link(file.path()).unwrap_or_default();
            links.iter().any(|link| target.as_os_str() == link.as_str())
        };
        if files.flatten().any(is_one) {
            let name = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
            return Some(PortOwner::Process { name: name.trim().to_owned(), pid });
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_in_use_is_rejected_with_the_process_name() {
        for address in ["[::]:0", "127.0.0.1:0"] {
            let taken = UdpSocket::bind(address).unwrap();
            let number = taken.local_addr().unwrap().port();
            for ports in [of_cluster(number, &[]), of_cluster(0, &[0, number])] {
                let fault = check_free(&ports, Duration::ZERO).await.unwrap_err();
                assert_eq!(fault.field, ports.last().unwrap().option, "{address}");
                let own = format!("(PID {})", std::process::id());
                assert!(fault.message.contains(&number.to_string()), "{}", fault.message);
                assert!(fault.message.ends_with(&own), "{}", fault.message);
            }
            assert!(sites_warning(number).unwrap().contains("is in use by the process"));
            drop(taken);
            check_free(&of_cluster(number, &[]), RELEASE_TIMEOUT).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_port_that_is_being_released_is_waited_for() {
        let taken = UdpSocket::bind("[::]:0").unwrap();
        let ports = of_cluster(0, &[taken.local_addr().unwrap().port()]);
        let (looked, freed) = tokio::join!(check_free(&ports, RELEASE_TIMEOUT), async {
            tokio::task::yield_now().await;
            drop(taken);
        });
        assert_eq!((looked, freed), (Ok(()), ()));
    }

    #[test]
    fn the_kernel_socket_table_is_parsed() {
        let line = |port: &str, inode: &str| {
            let queues = "07 00000000:00000000 00:00000000 00000000";
            format!(" 123: 00000000:{port} 00000000:0000 {queues} 0 0 {inode} 2 0000 0\n")
        };
        let table =
            format!("  sl  local_address …\n{}{}", line("12B5", "4711"), line("12B6", "4712"));
        let table = table.as_str();
        assert_eq!(inodes(table, 4_789), ["4711"]);
        assert_eq!(inodes(table, 4_788), [""; 0]);
        assert_eq!(inodes("", 1), [""; 0]);
    }
}
