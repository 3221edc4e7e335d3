//! Network namespaces for tests and benchmarks, and a link that connects them like hosts.
//!
//! A namespace is destroyed with its last descriptor, so nothing is left on the machine. The
//! functions take any descriptor of a namespace, such as one that the code under test has created.
//! Everything here needs root.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::process::Command;

use nix::sched::{CloneFlags, setns, unshare};

/// A namespace whose methods panic instead of returning errors, for use in a test.
#[derive(Debug)]
pub struct Namespace(OwnedFd);

impl Namespace {
    /// See [`create`].
    #[must_use]
    pub fn create() -> Self {
        Self(create().expect("the test can create a network namespace"))
    }

    /// See [`path_of`].
    #[must_use]
    pub fn path(&self) -> PathBuf {
        path_of(self).into()
    }

    /// See [`enter`].
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        enter(self, work).expect("the test can enter its own namespace")
    }

    /// See [`run_in`].
    pub fn run(&self, line: &str) -> String {
        run_in(self, line).unwrap_or_else(|error| panic!("{error}"))
    }
}

impl Clone for Namespace {
    fn clone(&self) -> Self {
        Self(self.0.try_clone().expect("the test has descriptors left"))
    }
}

impl From<OwnedFd> for Namespace {
    fn from(namespace: OwnedFd) -> Self {
        Self(namespace)
    }
}

impl AsFd for Namespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A bridge in its own namespace, with the subnets 192.0.2.0/24 and fd12::/64.
#[derive(Debug)]
pub struct Wire(OwnedFd);

impl Wire {
    pub fn new() -> io::Result<Self> {
        let namespace = create()?;
        run_in(&namespace, "ip link add br0 type bridge")?;
        run_in(&namespace, "ip link set br0 up")?;
        Ok(Self(namespace))
    }

    /// Returns the bridge's namespace, in which each host has the port `pNUMBER`.
    #[must_use]
    pub fn namespace(&self) -> &OwnedFd {
        &self.0
    }

    /// Adds a host whose `eth0` has the addresses 192.0.2.NUMBER and fd12::NUMBER.
    pub fn plug(&self, number: u32) -> io::Result<OwnedFd> {
        let host = create()?;
        let [near, far] = [1, 2].map(|side| format!("address 02:00:00:00:0{side}:{number:02x}"));
        let peer = format!("peer name eth0 {far} netns {}", path_of(&host));
        run_in(&self.0, &format!("ip link add p{number} {near} type veth {peer}"))?;
        run_in(&self.0, &format!("ip link set p{number} master br0 up"))?;

        run_in(&host, &format!("ip addr add 192.0.2.{number}/24 dev eth0"))?;
        run_in(&host, &format!("ip addr add fd12::{number}/64 dev eth0 nodad"))?;
        run_in(&host, "ip link set eth0 up")?;
        Ok(host)
    }
}

/// Creates a namespace with loopback up.
pub fn create() -> io::Result<OwnedFd> {
    on_own_thread(|| isolate_thread().and_then(|()| current()))
}

/// Moves the calling thread into a new namespace with loopback up, and leaves it there.
pub fn isolate_thread() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)
        .map_err(|error| io::Error::other(format!("a network namespace needs root: {error}")))?;
    run("ip link set lo up").map(drop)
}

/// Moves the calling thread into a namespace, and leaves it there.
pub fn move_thread(namespace: impl AsFd) -> io::Result<()> {
    Ok(setns(namespace, CloneFlags::CLONE_NEWNET)?)
}

/// Runs `work` inside a namespace, on its own thread.
pub fn enter<T: Send>(namespace: impl AsFd, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let namespace = namespace.as_fd();
    on_own_thread(|| move_thread(namespace).map(|()| work()))
}

/// Awaits `work` with the calling thread inside a namespace. The caller must stay on this thread,
/// as it does in `block_on`.
pub async fn await_in<T>(namespace: impl AsFd, work: impl Future<Output = T>) -> io::Result<T> {
    let original = current()?;
    move_thread(namespace)?;
    let result = work.await;
    move_thread(original).map(|()| result)
}

/// Returns a path by which other programs can open the namespace while this descriptor is open.
pub fn path_of(namespace: &impl AsFd) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), namespace.as_fd().as_raw_fd())
}

/// Runs a command line, whose words are separated by single spaces, and returns its output.
pub fn run(line: &str) -> io::Result<String> {
    let failed = |problem: &str| io::Error::other(format!("{line}: {problem}"));
    let mut words = line.split(' ');
    let output = Command::new(words.next().unwrap_or_default()).args(words).output();
    let output = output.map_err(|error| failed(&error.to_string()))?;

    if !output.status.success() {
        return Err(failed(&String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Like [`run`], inside a namespace.
pub fn run_in(namespace: impl AsFd, line: &str) -> io::Result<String> {
    enter(namespace, || run(line))?
}

fn current() -> io::Result<OwnedFd> {
    Ok(File::open("/proc/thread-self/ns/net")?.into())
}

fn on_own_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let joined = std::thread::scope(|scope| scope.spawn(work).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
