//! Starts shims by forking them from one small process, the launcher.
//!
//! Executing the binary for each shim would relocate megabytes of its data, which takes a sixth of
//! a container's start. Forked shims also share those pages. The launcher has no state, and exits
//! when the daemon closes its socket. Shims don't depend on it once they exist.

mod serve;

use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, ControlMessage, MsgFlags, SockFlag, SockType, recv, sendmsg, setsockopt,
    socketpair, sockopt,
};
use nix::sys::time::TimeVal;
use serde::{Deserialize, Serialize};

pub(crate) use self::serve::main;

/// The first argument that makes the binary a launcher.
pub(crate) const SUBCOMMAND: &str = "shim-launcher";

/// A launcher that takes longer to fork is replaced.
const REPLY_TIMEOUT: TimeVal = TimeVal::new(10, 0);
/// How much longer than the first container's directory a later one may be, to be shown in full.
const COMMAND_LINE_MARGIN: usize = 256;

/// What a shim would get from `execve`. The daemon and its launcher are always the same build.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShimArguments {
    pub dir: PathBuf,
    pub variables: Vec<(String, String)>,
}

/// A shim's descriptors 0, 1 and 2.
#[derive(Debug)]
pub struct ShimFiles {
    pub control: OwnedFd,
    pub lock: OwnedFd,
    pub log: OwnedFd,
}

/// The daemon's handle on its launcher, which it starts when it is first needed.
#[derive(Debug, Default)]
pub struct Launcher {
    process: Option<LauncherProcess>,
}

#[derive(Debug)]
struct LauncherProcess {
    /// Dropping this kills the launcher.
    keep_alive: Option<mpsc::SyncSender<()>>,
    socket: OwnedFd,
}

enum Outcome {
    Forked,
    ForkFailed(Errno),
    /// The launcher is gone, and has not read the request.
    NotReceived,
    /// The launcher is gone, and may have forked the shim.
    Unknown,
}

impl Launcher {
    /// Starts a shim. Blocks. If the launcher dies meanwhile, this may succeed without one, which
    /// the caller sees as a shim that has exited at once.
    pub fn launch(
        &mut self,
        binary: &Path,
        arguments: &ShimArguments,
        files: &ShimFiles,
    ) -> io::Result<()> {
        let request = serde_json::to_vec(arguments)?;
        for _ in 0..2 {
            let mut process = match self.process.take() {
                Some(process) => process,
                None => LauncherProcess::spawn(binary, &arguments.dir)?,
            };

            let result = match process.request(&request, files)? {
                Outcome::Forked => Ok(()),
                Outcome::ForkFailed(error) => Err(error.into()),
                Outcome::NotReceived => continue,
                // Asking again could start the container twice.
                Outcome::Unknown => return Ok(()),
            };
            self.process = Some(process);
            return result;
        }
        Err(io::Error::other("a new launcher has not taken the request either"))
    }
}

impl LauncherProcess {
    fn spawn(binary: &Path, dir: &Path) -> io::Result<Self> {
        let (socket, theirs) =
            socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
        setsockopt(&socket, sockopt::ReceiveTimeout, &REPLY_TIMEOUT)?;

        // Each empty argument is one byte of space for a shim's own command line.
        let padding = std::iter::repeat_n("", dir.as_os_str().len() + COMMAND_LINE_MARGIN);
        let mut command = Command::new(binary);
        command.arg0("shoal").arg(SUBCOMMAND).args(padding).env_clear().current_dir("/");
        command.stdin(theirs).stdout(Stdio::null());

        let (keep_alive, released) = mpsc::sync_channel(1);
        let (report, spawned) = mpsc::sync_channel(1);
        let thread = std::thread::Builder::new().name("launcher".to_owned());
        thread.spawn(move || own_launcher(command, &report, &released))?;
        spawned.recv().map_err(io::Error::other)??;
        Ok(Self { keep_alive: Some(keep_alive), socket })
    }

    fn request(&mut self, request: &[u8], files: &ShimFiles) -> io::Result<Outcome> {
        let descriptors = [&files.control, &files.lock, &files.log].map(AsRawFd::as_raw_fd);
        let rights = [ControlMessage::ScmRights(&descriptors)];
        let socket = self.socket.as_raw_fd();
        match sendmsg::<()>(socket, &[IoSlice::new(request)], &rights, MsgFlags::MSG_NOSIGNAL, None)
        {
            Err(Errno::EPIPE | Errno::ECONNRESET) => return Ok(Outcome::NotReceived),
            sent => sent?,
        };

        if let Some(outcome) = self.receive() {
            return Ok(outcome);
        }
        // Once the launcher is dead, its socket tells whether it has read the request.
        self.keep_alive = None;
        Ok(match self.receive() {
            Some(Outcome::NotReceived) => Outcome::NotReceived,
            _ => Outcome::Unknown,
        })
    }

    /// Returns `None` if the launcher doesn't reply in time.
    fn receive(&self) -> Option<Outcome> {
        let mut reply = [0; size_of::<i32>()];
        loop {
            return Some(match recv(self.socket.as_raw_fd(), &mut reply, MsgFlags::empty()) {
                Err(Errno::EINTR) => continue,
                Err(Errno::EAGAIN) => return None,
                // The kernel reports this if the peer was closed with a message in its queue.
                Err(Errno::ECONNRESET) => Outcome::NotReceived,
                Ok(0) | Err(_) => Outcome::Unknown,
                Ok(_) => match i32::from_ne_bytes(reply) {
                    0 => Outcome::Forked,
                    code => Outcome::ForkFailed(Errno::from_raw(code)),
                },
            });
        }
    }
}

/// Runs on a thread that lasts as long as the launcher, because the kernel kills the launcher when
/// the thread that started it ends. No start has to wait for one that is stuck in the kernel.
fn own_launcher(
    mut command: Command,
    report: &mpsc::SyncSender<io::Result<()>>,
    released: &mpsc::Receiver<()>,
) {
    let spawned = command.spawn();
    // The command has the launcher's end of the socket, which must close when the launcher dies.
    drop(command);
    let mut child = match spawned {
        Ok(child) => child,
        Err(error) => return drop(report.send(Err(error))),
    };

    let _ = report.send(Ok(()));
    let _ = released.recv();
    let _ = child.kill();
    let _ = child.wait();
}
