//! Calls firewalld over D-Bus through systemd's `busctl`, which starts far faster than
//! `firewall-cmd`.
//!
//! The system bus is shared between network namespaces, so a firewalld is only called once it is
//! known to run in this node's namespace.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// A series of calls to one firewalld process, with a shared deadline.
pub(super) struct FirewalldBus {
    program: PathBuf,
    /// The unique name of its connection, which no later process can have.
    owner: String,
    deadline: Instant,
}

impl FirewalldBus {
    pub(super) fn connect(program: &Path, namespace: &OwnedFd) -> io::Result<Self> {
        let deadline = Instant::now() + TIMEOUT;
        let mut bus = Self { program: program.to_owned(), owner: String::new(), deadline };
        bus.owner = bus.call(BROKER, &["GetNameOwner", "s", NAME])?;
        let pid = bus.call(BROKER, &["GetConnectionUnixProcessID", "s", &bus.owner])?;

        let theirs = fs::metadata(format!("/proc/{pid}/ns/net"))?;
        if theirs.ino() != File::from(namespace.try_clone()?).metadata()?.ino() {
            return Err(io::Error::other("it runs in another network namespace"));
        }
        Ok(bus)
    }

    /// Returns the zone that filters a link, or the default zone if the link is unknown.
    pub(super) fn zone_of(&self, link: Option<&str>) -> io::Result<String> {
        let zone = link.map(|link| self.call_zone(&["getZoneOfInterface", "s", link]));
        match zone.transpose()? {
            Some(zone) if !zone.is_empty() => Ok(zone),
            _ => self.call([self.owner.as_str(), OBJECT, NAME], &["getDefaultZone"]),
        }
    }

    /// `request` is the method, its signature and its arguments.
    pub(super) fn call_zone(&self, request: &[&str]) -> io::Result<String> {
        self.call([self.owner.as_str(), OBJECT, ZONES], request)
    }

    /// Returns the single value of the response.
    fn call(&self, target: [&str; 3], request: &[&str]) -> io::Result<String> {
        let mut child = Command::new(&self.program)
            .args(["--system", "--auto-start=no", "call", "--"])
            .args(target)
            .args(request)
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| io::Error::other(format!("cannot run busctl: {error}")))?;

        while child.try_wait()?.is_none() {
            if Instant::now() >= self.deadline {
                child.kill()?;
                child.wait()?;
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::sleep(POLL_PERIOD);
        }

        let output = child.wait_with_output()?;
        if !output.status.success() {
            let reason = String::from_utf8_lossy(&output.stderr);
            return Err(io::Error::other(format!("{}: {}", request[0], reason.trim())));
        }

        // The value follows its type, as in `s "public"`.
        let text = String::from_utf8_lossy(&output.stdout);
        let (_, value) = text.trim().split_once(' ').unwrap_or_default();
        Ok(value.trim_matches('"').to_owned())
    }
}

const BROKER: [&str; 3] = ["org.freedesktop.DBus", "/org/freedesktop/DBus", "org.freedesktop.DBus"];
const NAME: &str = "org.fedoraproject.FirewallD1";
const OBJECT: &str = "/org/fedoraproject/FirewallD1";
const ZONES: &str = "org.fedoraproject.FirewallD1.zone";

/// The data path can be locked for this long, so it stays well below the watchdog's limit.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);
const POLL_PERIOD: Duration = Duration::from_millis(2);
