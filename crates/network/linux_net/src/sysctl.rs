//! Sets the network sysctls of the calling thread's namespace.
//!
//! A sysctl that this kernel does not have is skipped.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use nix::dir::Dir;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;

use super::nft::expression::Family;
use crate::connection_limits::{TIMEOUTS, TRACKED_CONNECTIONS};

/// Configures one of Shoal's forwarding namespaces. Call it before adding links, which copy the
/// defaults.
pub fn router() {
    restore_router(std::iter::empty());
}

/// Like [`router`], for a namespace that already has these links.
pub fn restore_router<'a>(links: impl Iterator<Item = &'a String>) {
    let mut reader = BulkReader::default();
    for (name, value) in ROUTER {
        reader.set(name, value);
    }
    for protocol in &TIMEOUTS {
        for state in protocol.states {
            let Some(name) = state.sysctl else { continue };
            let name = format!("net/netfilter/nf_conntrack_{}_{name}", protocol.name);
            reader.set(&name, &state.seconds.to_string());
        }
    }
    for link in links {
        reader.set(&format!("net/ipv4/conf/{link}/forwarding"), "1");
    }
}

/// Returns `true` if IPv4 forwarding is on in general, but has been turned off for this link.
pub fn is_excluded_from_forwarding(link: &str) -> bool {
    let is = |file: &Path, wanted| read(file).is_ok_and(|value| value == wanted);
    is(&forwarding(Family::V4), "1") && is(&path(&format!("net/ipv4/conf/{link}/forwarding")), "0")
}

/// Configures the tunnel namespace, before it has links. It forwards nothing, and during a key
/// rotation a peer's packets arrive on another device than they leave by.
pub fn tunnel() {
    for (name, value) in TUNNEL {
        set(name, value);
    }
}

/// Applies Docker's defaults to a new namespace, so that low ports and ping need no capability.
pub fn container() {
    write("net/ipv4/ip_unprivileged_port_start", "0");

    // The kernel rejects a group that the user namespace doesn't have.
    let groups = if safefs::is_in_user_namespace() { "0 65535" } else { "0 2147483647" };
    write("net/ipv4/ping_group_range", groups);
}

/// Sets the sysctls that a user gave for one of a container's interfaces.
pub fn interface(link: &str, sysctls: &[(String, String)]) -> io::Result<()> {
    sysctls.iter().try_for_each(|(name, value)| {
        let file = path(&name.replace("/IFNAME/", &format!("/{link}/")));
        fs::write(&file, value).map_err(|error| {
            io::Error::other(format!("unable to write to '{}': {error}", file.display()))
        })
    })
}

/// Accepts packets on a link even if the route to their source uses another. The kernel uses the
/// larger of this value and that of `all`.
pub fn loose_source(link: &str) {
    set(&format!("net/ipv4/conf/{link}/rp_filter"), "2");
}

/// Returns `true` if a link drops IPv4 packets unless the route to their source uses that link.
pub fn has_strict_source(link: &str) -> bool {
    let mode = |link: &str| read(&path(&format!("net/ipv4/conf/{link}/rp_filter"))).ok();
    mode("all").max(mode(link)).is_some_and(|mode| mode == "1")
}

/// Returns the families that this kernel has and doesn't forward.
pub fn families_without_forwarding() -> Vec<Family> {
    let is_off = |family: &Family| read(&forwarding(*family)).is_ok_and(|value| value == "0");
    Family::ALL.into_iter().filter(is_off).collect()
}

/// Enables forwarding on the host, which keeps accepting IPv6 router advertisements where it did
/// before.
pub fn enable_forwarding(family: Family) -> io::Result<()> {
    if read(&forwarding(family))? != "0" {
        return Ok(());
    }

    if family == Family::V6 {
        let links = fs::read_dir(path("net/ipv6/conf"))?.flatten();
        for link in links.filter(|link| link.file_name() != "lo") {
            let accept = link.path().join("accept_ra");
            if read(&accept).is_ok_and(|value| value == "1") {
                let _ = fs::write(&accept, "2");
            }
        }
    }
    fs::write(forwarding(family), "1")
}

pub fn disable_forwarding(family: Family) -> io::Result<()> {
    // The kernel turns this on along the way, even if the administrator had turned it off.
    let redirects = "net/ipv4/conf/all/accept_redirects";
    let before = read(&path(redirects))?;
    fs::write(forwarding(family), "0")?;
    set(redirects, &before);
    Ok(())
}

/// Releases up to format level 4 changed even the loopback interface when they enabled IPv6
/// forwarding. Nothing else has a reason to.
pub fn has_trace_of_older_release() -> bool {
    read(&path("net/ipv6/conf/lo/accept_ra")).is_ok_and(|value| value == "2")
}

fn forwarding(family: Family) -> PathBuf {
    path(match family {
        Family::V4 => "net/ipv4/ip_forward",
        Family::V6 => "net/ipv6/conf/all/forwarding",
    })
}

/// Keeps whatever is on a link from changing this namespace's routes.
pub fn ignore_routers(link: &str) {
    set(&format!("net/ipv6/conf/{link}/accept_ra"), "0");
    set(&format!("net/ipv6/conf/{link}/accept_redirects"), "0");
    set(&format!("net/ipv4/conf/{link}/accept_redirects"), "0");
}

/// Returns `false` if the kernel was built without IPv6, or booted with `ipv6.disable=1`.
pub fn kernel_has_ipv6() -> bool {
    static HAS_IPV6: LazyLock<bool> = LazyLock::new(|| path("net/ipv6/conf").exists());
    *HAS_IPV6
}

/// Returns `true` if the link can have IPv6 addresses.
pub fn has_ipv6(link: &str) -> bool {
    read(&path(&format!("net/ipv6/conf/{link}/disable_ipv6"))).is_ok_and(|value| value == "0")
}

pub fn new_links_have_ipv6() -> bool {
    has_ipv6("default")
}

pub fn disable_ipv6(link: &str) {
    write(&format!("net/ipv6/conf/{link}/disable_ipv6"), "1");
}

/// Configures the host's link to the mesh, which also carries its own connections to 127.0.0.1.
pub fn gateway(link: &str) {
    set(&format!("net/ipv4/conf/{link}/route_localnet"), "1");
    if read(&forwarding(Family::V4)).is_ok_and(|value| value == "1") {
        set(&format!("net/ipv4/conf/{link}/forwarding"), "1");
    }
    ignore_routers(link);
}

/// Sets whether packets from a link may have one of the host's own addresses as their source.
pub fn accept_own_addresses(link: &str, enabled: bool) {
    set(&format!("net/ipv4/conf/{link}/accept_local"), if enabled { "1" } else { "0" });
    // Only the loose mode overrides a strict setting for all links.
    set(&format!("net/ipv4/conf/{link}/rp_filter"), if enabled { "2" } else { "0" });
}

/// Sets whether the node's own connections to 127.0.0.1 can reach the containers on a bridge.
pub fn route_loopback(bridge: &str, enabled: bool) {
    set(&format!("net/ipv4/conf/{bridge}/route_localnet"), if enabled { "1" } else { "0" });
}

/// Makes conntrack large enough for a whole node. It never lowers the limit.
pub fn raise_tracked_connections() {
    if tracked_connections_max().is_some_and(|now| now < TRACKED_CONNECTIONS) {
        let _ = fs::write(path(TRACKED_MAX), TRACKED_CONNECTIONS.to_string());
    }
}

/// Returns the size of the conntrack table, which is the same in all namespaces.
pub(crate) fn tracked_connections_max() -> Option<u32> {
    read(&path(TRACKED_MAX)).ok()?.parse().ok()
}

/// A hash of the sysctls that a new namespace inherits from the one that creates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SysctlDigest(u64);

/// Hashes those of the calling thread's namespace. `net.core.devconf_inherit_init_net` decides
/// which are inherited (see `Documentation/admin-guide/sysctl/net.rst`). By default, IPv6 uses the
/// kernel's defaults.
pub fn inherited() -> SysctlDigest {
    let mut reader = BulkReader::default();
    let mut names: Vec<String> = INHERITED.iter().map(ToString::to_string).collect();
    for dir in INHERITED_DIRS {
        names.extend(reader.list(dir).unwrap_or_default());
    }

    let mut hasher = DefaultHasher::new();
    for name in names {
        (reader.read(&name).unwrap_or_default(), name).hash(&mut hasher);
    }
    SysctlDigest(hasher.finish())
}

/// Reads many sysctls of one namespace, and opens each directory under `net` only once.
///
/// Every namespace has its own `net/ipv4`, and the kernel finds it by trying all of them
/// (`proc_sys_compare`). With a few hundred containers, that is most of the cost of a read.
#[derive(Default)]
struct BulkReader(BTreeMap<String, File>);

impl BulkReader {
    fn set(&mut self, name: &str, value: &str) {
        if self.read(name).is_ok_and(|now| now != value) {
            write(name, value);
        }
    }

    fn read(&mut self, name: &str) -> io::Result<String> {
        Ok(io::read_to_string(File::from(self.open(name)?))?.trim().to_owned())
    }

    /// Returns the full names of a directory's sysctls.
    fn list(&mut self, dir: &str) -> io::Result<Vec<String>> {
        let entries = Dir::from_fd(self.open(dir)?)?.into_iter().flatten();
        let files = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        let files = files.filter(|file| !file.starts_with('.'));
        Ok(files.map(|file| format!("{dir}/{file}")).collect())
    }

    fn open(&mut self, name: &str) -> io::Result<OwnedFd> {
        let parts = name.strip_prefix("net/").and_then(|name| name.split_once('/'));
        let (protocol, rest) = parts.ok_or(io::ErrorKind::InvalidInput)?;
        if !self.0.contains_key(protocol) {
            self.0.insert(protocol.to_owned(), File::open(path("net").join(protocol))?);
        }
        Ok(openat(&self.0[protocol], rest, OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())?)
    }
}

/// The first and the last port from which the kernel picks, in the calling thread's namespace.
pub fn ephemeral_ports() -> io::Result<Vec<u16>> {
    let text = read(&path("net/ipv4/ip_local_port_range"))?;
    text.split_whitespace().map(|port| port.parse().map_err(io::Error::other)).collect()
}

fn set(name: &str, value: &str) {
    if read(&path(name)).is_ok_and(|now| now != value) {
        write(name, value);
    }
}

fn write(name: &str, value: &str) {
    if let Err(error) = fs::write(path(name), value) {
        tracing::debug!(name, value, %error, "cannot set a kernel parameter");
    }
}

fn read(file: &Path) -> io::Result<String> {
    Ok(fs::read_to_string(file)?.trim().to_owned())
}

fn path(name: &str) -> PathBuf {
    Path::new("/proc/sys").join(name)
}

const ROUTER: &[(&str, &str)] = &[
    ("net/ipv4/ip_forward", "1"),
    ("net/ipv6/conf/all/forwarding", "1"),
    ("net/ipv6/conf/default/forwarding", "1"),
    ("net/ipv6/conf/default/accept_dad", "0"),
    ("net/ipv6/conf/default/accept_ra", "0"),
    ("net/ipv4/conf/all/send_redirects", "0"),
    ("net/ipv4/conf/default/send_redirects", "0"),
    // Replies follow the connection, not the route to their destination.
    ("net/ipv4/conf/all/rp_filter", "0"),
    ("net/ipv4/conf/default/rp_filter", "0"),
    // Send ICMP errors from the inbound link's address, which the other end knows.
    ("net/ipv4/icmp_errors_use_inbound_ifaddr", "1"),
    ("net/ipv4/icmp_ratelimit", "0"),
    ("net/ipv6/icmp/ratelimit", "0"),
    ("net/netfilter/nf_conntrack_tcp_be_liberal", "1"),
];

const TUNNEL: &[(&str, &str)] = &[
    ("net/ipv4/ip_forward", "0"),
    ("net/ipv4/conf/all/rp_filter", "0"),
    ("net/ipv4/conf/default/rp_filter", "0"),
    // All addresses inside are of the other family.
    ("net/ipv6/conf/all/disable_ipv6", "1"),
    ("net/ipv6/conf/default/disable_ipv6", "1"),
];

const INHERITED: &[&str] = &[
    "net/core/devconf_inherit_init_net",
    "net/ipv4/tcp_congestion_control",
    "net/ipv4/tcp_rmem",
    "net/ipv4/tcp_wmem",
];

const INHERITED_DIRS: &[&str] = &["net/ipv4/conf/all", "net/ipv4/conf/default"];

const TRACKED_MAX: &str = "net/netfilter/nf_conntrack_max";
