//! Starts a webd process or connects to a running one, and opens its listening sockets.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::fs::Mode;
use socket2::{Domain, Socket, Type};
use tokio::net::UnixStream;
use tokio::process::Command;

use crate::protocol::{self, CONTROL_SOCKET, Hello};

const BACKLOG: i32 = 4_096;
/// Where a new webd's control socket is until that webd has its routes.
const NEXT_SOCKET: &str = "next.sock";
const PID_FILE: &str = "webd.pid";

/// Listening sockets by port.
pub(crate) type Listeners = BTreeMap<u16, OwnedFd>;

/// webd's working directory. It can't write there, and its parent is closed to all but root.
#[derive(Clone, Debug)]
pub(crate) struct WorkDir(pub PathBuf);

impl WorkDir {
    pub(crate) fn below(run_dir: &Path) -> Self {
        Self(run_dir.join("webd/run"))
    }

    pub(crate) fn create(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        Ok(rustix::fs::fchmod(File::open(&self.0)?, Mode::from_raw_mode(0o755))?)
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.0.with_file_name("webd.log")
    }

    /// Connects to the running webd, and takes copies of its listening sockets.
    pub(crate) async fn connect(&self) -> io::Result<(UnixStream, Hello, Listeners)> {
        let mut stream = UnixStream::connect(self.0.join(CONTROL_SOCKET)).await?;
        let (mut hello, sockets) = protocol::receive_hello(&mut stream).await?;
        // The daemon may kill this process, so the ID must not come from webd itself.
        hello.pid = fs::read_to_string(self.0.with_file_name(PID_FILE))?
            .parse()
            .map_err(io::Error::other)?;
        let listeners = hello.ports.iter().copied().zip(sockets).collect();
        Ok((stream, hello, listeners))
    }

    /// Starts a webd. It accepts connections after its first update, and exits when its connection
    /// closes unless [`Self::make_current`] was called.
    pub(crate) async fn start(
        &self,
        namespace: &Path,
        mut hello: Hello,
        listeners: &Listeners,
    ) -> io::Result<(UnixStream, Hello)> {
        self.create()?;
        let path = self.0.join(NEXT_SOCKET);
        remove_if_present(&path)?;
        let control = UnixListener::bind(&path)?;
        control.set_nonblocking(true)?;
        hello.socket = fs::metadata(&path)?.ino();
        let (mut ours, theirs) = UnixStream::pair()?;
        // The previous log may say why the last process exited.
        let _ = fs::rename(self.log(), self.log().with_extension("log.1"));
        let child = Command::new("/proc/self/exe")
            .arg0("shoal")
            .arg(crate::process::SUBCOMMAND)
            .args([&self.0, namespace])
            .env_clear()
            .stdin(OwnedFd::from(theirs.into_std()?))
            .stdout(Stdio::null())
            .stderr(File::create(self.log())?)
            .spawn()?;
        // Tokio reaps the child when it exits.
        hello.pid = child.id().unwrap_or_default();

        let sockets: Vec<_> =
            listeners.values().map(AsFd::as_fd).chain([control.as_fd()]).collect();
        protocol::send_hello(&mut ours, &hello, &sockets).await?;
        Ok((ours, hello))
    }

    /// Makes the webd that was started last the current one. Its predecessor then drains.
    pub(crate) fn make_current(&self, pid: u32) -> io::Result<()> {
        fs::write(self.0.with_file_name(PID_FILE), pid.to_string())?;
        fs::rename(self.0.join(NEXT_SOCKET), self.0.join(CONTROL_SOCKET))
    }

    /// Kills the current webd, unless its process ID now belongs to another program.
    pub(crate) fn kill_current(&self) -> io::Result<()> {
        let pid = fs::read_to_string(self.0.with_file_name(PID_FILE)).unwrap_or_default();
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let mut args = command.split(|byte| *byte == 0).skip(1);
        if args.next() == Some(crate::process::SUBCOMMAND.as_bytes())
            && args.next() == Some(self.0.as_os_str().as_encoded_bytes())
            && let Some(pid) = pid.parse().ok().and_then(rustix::process::Pid::from_raw)
        {
            rustix::process::kill_process(pid, rustix::process::Signal::KILL)?;
        }
        self.dismiss()
    }

    /// Makes the current webd drain and exit, once no daemon is connected to it.
    pub(crate) fn dismiss(&self) -> io::Result<()> {
        remove_if_present(&self.0.join(CONTROL_SOCKET))
    }
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Listens on all of the host's IPv4 addresses, and its IPv6 addresses if it has IPv6.
pub(crate) fn listen(port: u16) -> io::Result<OwnedFd> {
    let (socket, address) = match Socket::new(Domain::IPV6, Type::STREAM, None) {
        Ok(socket) => {
            socket.set_only_v6(false)?;
            (socket, SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))
        }
        Err(_) => {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
            (socket, SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)))
        }
    };
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}
