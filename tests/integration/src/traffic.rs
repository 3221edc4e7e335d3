//! Makes connections from inside network namespaces: to `whoami` over TCP and UDP, and to a
//! container's DNS resolver.
//!
//! Code that enters a namespace runs on a thread of its own, so the test's thread stays where it
//! is.

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};

use crate::command::{CommandOutput, run};
use crate::fixture::Task;
use crate::host::Host;
use crate::lab::{Lab, v6_address};
use crate::wait::{SHORT, eventually};

/// Answer to a request: the task that gave it, its node, and the client address that it saw.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct WhoamiResponse {
    pub task: String,
    pub node: String,
    pub client: SocketAddr,
}

/// Runs `work` in the network namespace at `path`.
///
/// # Errors
/// Fails if the namespace cannot be entered or `work` fails.
pub fn in_namespace<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let file = File::open(path).with_context(|| path.display().to_string())?;
    let thread = std::thread::spawn(move || {
        testkit::netns::move_thread(&file)?;
        work()
    });
    thread.join().map_err(|_| anyhow!("the thread in {} panicked", path.display()))?
}

/// Asks `whoami` over TCP, in a connection of its own.
///
/// # Errors
/// Fails if there is no response in time.
pub fn whoami_tcp(to: SocketAddr) -> Result<WhoamiResponse> {
    whoami_with_marker(to, "whoami")
}

/// Returns the number of connections that must succeed during a change. `SHOAL_CONNECTIONS`
/// overrides the default.
#[must_use]
pub fn connections() -> u64 {
    let wanted = std::env::var("SHOAL_CONNECTIONS").ok().and_then(|text| text.parse().ok());
    wanted.unwrap_or(CONNECTIONS)
}

/// Queries `whoami` over TCP, with a marker in the request that a capture can search for.
///
/// # Errors
/// Fails if there is no response in time.
pub fn whoami_with_marker(to: SocketAddr, word: &str) -> Result<WhoamiResponse> {
    let mut stream = TcpStream::connect_timeout(&to, TIMEOUT).with_context(|| to.to_string())?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let question = format!("GET / HTTP/1.1\r\nHost: {word}\r\nConnection: close\r\n\r\n");
    stream.write_all(question.as_bytes())?;
    let mut text = String::new();
    let from = stream.local_addr()?;
    let read = stream.read_to_string(&mut text);
    read.with_context(|| format!("from {from} to {to}, after {text:?}"))?;
    let (_, body) = text.split_once("\r\n\r\n").with_context(|| format!("answer `{text}`"))?;
    parse(body)
}

/// Asks `whoami` over UDP, from a socket of its own.
///
/// # Errors
/// Fails if there is no response in time.
pub fn whoami_udp(to: SocketAddr) -> Result<WhoamiResponse> {
    let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any)?;
    socket.connect(to)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send(b"who?")?;
    let mut buffer = [0; 2_048];
    let length = socket.recv(&mut buffer).with_context(|| to.to_string())?;
    parse(std::str::from_utf8(&buffer[..length])?)
}

/// `true` if a TCP connection is made within a second.
#[must_use]
pub fn connects_to(to: SocketAddr) -> bool {
    TcpStream::connect_timeout(&to, Duration::from_secs(1)).is_ok()
}

/// Returns `true` if a datagram is rejected as refused or unreachable.
#[must_use]
pub fn udp_refused(to: SocketAddr) -> bool {
    let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let sent = || {
        let socket = UdpSocket::bind(any)?;
        socket.connect(to)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.send(b"?")?;
        socket.recv(&mut [0; 64])
    };
    let output = [ErrorKind::ConnectionRefused, ErrorKind::HostUnreachable];
    sent().is_err_and(|error| output.contains(&error.kind()))
}

fn parse(body: &str) -> Result<WhoamiResponse> {
    let text = |key: &str| {
        let value = body.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(": "));
        value.map(str::to_owned).with_context(|| format!("no {key} in the answer `{body}`"))
    };
    Ok(WhoamiResponse {
        task: text("Task")?,
        node: text("Node")?,
        client: text("Client")?.parse()?,
    })
}

impl Host {
    /// The host's own network namespace.
    #[must_use]
    pub fn netns(&self) -> PathBuf {
        Path::new("/run/netns").join(self.namespace())
    }

    /// A port of this host, on its first address of each family.
    ///
    /// # Panics
    /// Never: the addresses are the lab's own.
    #[must_use]
    pub fn port_v4(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.address().parse().expect("an address"), port)
    }

    /// Returns a port on this host's IPv6 address.
    ///
    /// # Panics
    /// Never: the addresses are the lab's own.
    #[must_use]
    pub fn port_v6(&self, port: u16) -> SocketAddr {
        let index = self.address().rsplit('.').next().and_then(|text| text.parse().ok());
        let address = v6_address(index.expect("the last number of an address"));
        SocketAddr::new(address.parse().expect("an address"), port)
    }

    /// The network namespace of a task's container on this host.
    #[must_use]
    pub fn task_netns(&self, task: &str) -> PathBuf {
        self.run_dir().join("netns").join(task)
    }

    /// Asks `whoami` over TCP from this host.
    ///
    /// # Errors
    /// Fails if there is no response in time.
    pub fn whoami(&self, to: SocketAddr) -> Result<WhoamiResponse> {
        in_namespace(&self.netns(), move || whoami_tcp(to))
    }

    /// Queries the resolver in a task's container and returns the sorted addresses.
    ///
    /// # Errors
    /// Fails if there is none.
    pub fn resolve(&self, task: &str, kind: &str, name: &str) -> Result<Vec<IpAddr>> {
        let answer = self.inside_task(
            task,
            "busybox",
            &["nslookup", &format!("-type={kind}"), name, "127.0.0.11"],
        )?;
        let text = answer.ok()?;
        // The first block names the server.
        let answers = text.split_once("\n\n").map_or("", |(_, answers)| answers);
        let mut found: Vec<IpAddr> = answers
            .lines()
            .filter_map(|line| line.strip_prefix("Address: ")?.trim().parse().ok())
            .collect();
        found.sort();
        if found.is_empty() {
            bail!("no address of {name}: {text}");
        }
        Ok(found)
    }

    /// Waits until a name resolves in a task's container on this host, and returns its first
    /// address.
    ///
    /// # Errors
    /// Fails if there is none in time.
    pub fn address_of(&self, task: &Task, name: &str) -> Result<IpAddr> {
        eventually(name, SHORT, || Ok(self.resolve(&task.id, "a", name)?.first().copied()))
    }

    /// Runs a program in the network namespace of a task's container.
    ///
    /// # Errors
    /// Fails if it cannot be run.
    pub fn inside_task(&self, task: &str, program: &str, args: &[&str]) -> Result<CommandOutput> {
        let net = format!("--net={}", self.task_netns(task).display());
        run(Command::new("nsenter").arg(net).arg(program).args(args), SHORT)
    }
}

impl Lab {
    /// The host that a task is on.
    ///
    /// # Panics
    /// When it is on none of this lab.
    #[must_use]
    pub fn host_of(&self, task: &Task) -> &Host {
        let host = self.hosts().iter().find(|host| host.name() == task.node);
        host.expect("a host of this lab")
    }

    /// Asks `whoami` over TCP from within a task's container.
    ///
    /// # Errors
    /// Fails if there is no response in time.
    pub fn whoami_from(&self, task: &Task, to: SocketAddr) -> Result<WhoamiResponse> {
        in_namespace(&self.host_of(task).task_netns(&task.id), move || whoami_tcp(to))
    }
}

const CONNECTIONS: u64 = 20_000;
/// Longer than a SYN retransmission, and shorter than a test's deadline.
const TIMEOUT: Duration = Duration::from_secs(3);
