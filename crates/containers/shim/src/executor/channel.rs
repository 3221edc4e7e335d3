//! Synchronizes the shim with the child process that is about to execute the container's command.
//!
//! The child's end of the socket pair closes on exec. If it closes without a message, either the
//! command is running or the child has died.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, recvmsg,
    sendmsg, socketpair,
};

use super::SpawnError;

pub(super) struct SyncSocket(OwnedFd);

/// A message from the child to its parent.
pub(super) enum ChildMessage {
    /// Everything is mounted, and the child waits for [`SyncSocket::send_go`].
    RootReady,
    Executed,
    Terminal(OwnedFd),
    Failed(SpawnError),
}

impl SyncSocket {
    pub(super) fn pair() -> io::Result<(Self, Self)> {
        let kind = SockType::SeqPacket;
        let (a, b) = socketpair(AddressFamily::Unix, kind, None, SockFlag::SOCK_CLOEXEC)?;
        Ok((Self(a), Self(b)))
    }

    /// Lets the child continue, once it is in its cgroups.
    pub(super) fn send_go(&self) -> io::Result<()> {
        self.send(&[GO], &[])
    }

    /// Waits for [`Self::send_go`], and fails if the parent has died.
    pub(super) fn wait_for_go(&self) -> io::Result<()> {
        match self.receive()? {
            (bytes, _) if bytes == [GO] => Ok(()),
            _ => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    /// Checks that the parent is still alive.
    pub(super) fn check_peer(&self) -> io::Result<()> {
        let mut fds = [PollFd::new(self.0.as_fd(), PollFlags::empty())];
        poll(&mut fds, PollTimeout::ZERO)?;
        let gone = fds[0].revents().is_some_and(|events| events.contains(PollFlags::POLLHUP));
        if gone { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    }

    pub(super) fn raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// For a process that never calls exec. It must not use the channel afterwards.
    pub(super) fn close(&self) {
        // SAFETY: the process exits without dropping this object, so there is no double close.
        unsafe { libc::close(self.0.as_raw_fd()) };
    }

    pub(super) fn send_root_ready(&self) -> io::Result<()> {
        self.send(&[ROOT_READY], &[])
    }

    pub(super) fn send_terminal(&self, master: &OwnedFd) -> io::Result<()> {
        self.send(&[TERMINAL], &[master.as_raw_fd()])
    }

    /// Errors are ignored, because nobody is left to report them to.
    pub(super) fn send_failure(&self, failure: &SpawnError) {
        // Linux's error numbers fit in a byte.
        let mut bytes = vec![FAILED, u8::try_from(failure.errno).unwrap_or_default()];
        bytes.extend(failure.code.to_le_bytes());
        let end = failure.message.floor_char_boundary(MESSAGE_BYTES_MAX);
        bytes.extend(&failure.message.as_bytes()[..end]);
        let _ = self.send(&bytes, &[]);
    }

    /// Waits for the child's next message, for `more` longer than usual.
    pub(super) fn next_message(&self, more: Duration) -> io::Result<ChildMessage> {
        let mut ready = [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)];
        let limit = PollTimeout::try_from(EXEC_TIMEOUT + more).unwrap_or(PollTimeout::MAX);
        loop {
            match poll(&mut ready, limit) {
                Ok(0) => return Err(io::ErrorKind::TimedOut.into()),
                Err(nix::Error::EINTR) => {}
                Ok(_) => break,
                Err(error) => return Err(error.into()),
            }
        }
        let (bytes, descriptor) = match self.receive() {
            // It was killed before it read all of our messages.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {
                return Ok(ChildMessage::Executed);
            }
            other => other?,
        };
        match (bytes.as_slice(), descriptor) {
            ([], _) => Ok(ChildMessage::Executed),
            ([ROOT_READY], _) => Ok(ChildMessage::RootReady),
            ([TERMINAL], Some(master)) => Ok(ChildMessage::Terminal(master)),
            ([FAILED, errno, code @ ..], _) if code.len() >= 4 => {
                let (code, message) = code.split_at(4);
                Ok(ChildMessage::Failed(SpawnError {
                    code: i32::from_le_bytes([code[0], code[1], code[2], code[3]]),
                    errno: i32::from(*errno),
                    message: String::from_utf8_lossy(message).into_owned(),
                }))
            }
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    fn send(&self, bytes: &[u8], descriptors: &[RawFd]) -> io::Result<()> {
        let parts = [IoSlice::new(bytes)];
        let rights = [ControlMessage::ScmRights(descriptors)];
        let control = if descriptors.is_empty() { &rights[..0] } else { &rights[..] };
        sendmsg::<()>(self.0.as_raw_fd(), &parts, control, MsgFlags::MSG_NOSIGNAL, None)?;
        Ok(())
    }

    /// Returns nothing if the other end is closed.
    fn receive(&self) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
        let mut bytes = vec![0; MESSAGE_BYTES_MAX + 6];
        let mut space = nix::cmsg_space!([RawFd; 1]);
        let mut parts = [IoSliceMut::new(&mut bytes)];
        let flags = MsgFlags::MSG_CMSG_CLOEXEC;
        let message = recvmsg::<()>(self.0.as_raw_fd(), &mut parts, Some(&mut space), flags)?;
        let mut descriptor = None;
        for control in message.cmsgs()? {
            if let ControlMessageOwned::ScmRights(all) = control {
                // SAFETY: the kernel has just created these descriptors for this process.
                descriptor = all.first().map(|fd| unsafe { OwnedFd::from_raw_fd(*fd) });
            }
        }
        let count = message.bytes;
        bytes.truncate(count);
        Ok((bytes, descriptor))
    }
}

const GO: u8 = 1;
const TERMINAL: u8 = 2;
const FAILED: u8 = 3;
const ROOT_READY: u8 = 4;

const MESSAGE_BYTES_MAX: usize = 16 * 1024;

/// From the go signal until exec. The steps in between take milliseconds.
const EXEC_TIMEOUT: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_the_child_arrive() {
        let (ours, theirs) = SyncSocket::pair().unwrap();
        ours.send_go().unwrap();
        theirs.wait_for_go().unwrap();
        let failure = SpawnError {
            errno: libc::ENOSPC,
            ..SpawnError::new(126, "exec /x: permission denied")
        };
        theirs.send_terminal(&std::fs::File::open("/dev/null").unwrap().into()).unwrap();
        theirs.send_failure(&failure);
        assert!(matches!(ours.next_message(Duration::ZERO).unwrap(), ChildMessage::Terminal(_)));
        let message = ours.next_message(Duration::ZERO).unwrap();
        assert!(matches!(message, ChildMessage::Failed(output) if output == failure));
        theirs.check_peer().unwrap();
        drop(theirs);
        assert!(matches!(ours.next_message(Duration::ZERO).unwrap(), ChildMessage::Executed));
        let (ours, theirs) = SyncSocket::pair().unwrap();
        drop(ours);
        assert!(theirs.check_peer().is_err() && theirs.wait_for_go().is_err());
    }
}
