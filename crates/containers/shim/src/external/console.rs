//! Receives the terminal that another OCI runtime has created for a process.

use std::fs::{self, File};
use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};

use crate::oci::ConsoleSize;

/// The socket to which the runtime sends the master side of the terminal.
pub(super) struct ConsoleSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl ConsoleSocket {
    /// Adds the socket to a command that runs in `bundle`.
    pub(super) fn offer(bundle: &Path, command: &mut Command) -> io::Result<Self> {
        // A socket's path is limited to 107 bytes, so neither side uses the whole one.
        let name = format!("{}.sock", std::process::id());
        let dir = File::open(bundle)?;
        let listener = UnixListener::bind(safefs::fd_path(&dir).join(&name))?;
        listener.set_nonblocking(true)?;

        command.arg("--console-socket").arg(&name);
        Ok(Self { listener, path: bundle.join(name) })
    }

    /// Call this after the command has succeeded. The terminal has been sent by then.
    pub(super) fn receive(self, size: Option<ConsoleSize>) -> io::Result<OwnedFd> {
        let (stream, _) = self.listener.accept()?;
        let mut name = [0; 256];
        let mut parts = [IoSliceMut::new(&mut name)];
        let mut space = nix::cmsg_space!([RawFd; 1]);
        let flags = MsgFlags::MSG_CMSG_CLOEXEC | MsgFlags::MSG_DONTWAIT;
        let message = recvmsg::<()>(stream.as_raw_fd(), &mut parts, Some(&mut space), flags)?;

        let master = message.cmsgs()?.find_map(|control| match control {
            ControlMessageOwned::ScmRights(all) => all.first().copied(),
            _ => None,
        });
        let master =
            master.ok_or_else(|| io::Error::other("the runtime didn't send a terminal"))?;
        // SAFETY: the kernel has just created this descriptor for this process.
        let master = unsafe { OwnedFd::from_raw_fd(master) };

        if let Some(size) = size {
            crate::executor::resize(&master, size.height, size.width)?;
        }
        Ok(master)
    }
}

impl Drop for ConsoleSocket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
