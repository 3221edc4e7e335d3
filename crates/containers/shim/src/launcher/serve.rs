//! The launcher's process: reads requests from descriptor 0, and forks a shim for each.

use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::errno::Errno;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, send};
use nix::unistd::{ForkResult, fork, setsid};
use process_setup::{ProcessKind, log_line, set_signal_actions};

use super::{ShimArguments, ShimFiles};
use crate::sys;

const SOCKET: RawFd = 0;
/// A request has one path and a few numbers.
const REQUEST_BYTES_MAX: usize = 32 * 1024;

struct Request {
    arguments: ShimArguments,
    files: ShimFiles,
}

/// Runs the launcher, and exits the process.
pub(crate) fn main() -> ! {
    if let Err(error) = serve() {
        log_line!("shoal shim-launcher: {error}");
        std::process::exit(1);
    }
    std::process::exit(0);
}

fn serve() -> io::Result<()> {
    sys::check_single_threaded()?;
    // A stopped launcher would outlive its daemon, and keep the locks of unread requests. Forked
    // children don't inherit this setting.
    sys::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong)?;
    // A signal from the daemon's terminal must not reach a shim that has just been forked.
    let _ = setsid();
    let _ = sys::set_name(c"shoal-launcher");
    set_signal_actions(ProcessKind::Launcher);
    let command_line = command_line_addresses()?;

    let mut buffer = vec![0; REQUEST_BYTES_MAX];
    while let Some(request) = receive(&mut buffer)? {
        // SAFETY: this process has one thread, so the child may run any code.
        let code = match unsafe { fork() } {
            Ok(ForkResult::Child) => become_shim(request, command_line),
            Ok(ForkResult::Parent { .. }) => 0,
            Err(error) => error as i32,
        };

        // The lock must be free as soon as the shim has exited.
        drop(request);
        if send(SOCKET, &code.to_ne_bytes(), MsgFlags::MSG_NOSIGNAL).is_err() {
            break;
        }
    }
    Ok(())
}

/// Returns `None` once the daemon has exited.
fn receive(buffer: &mut [u8]) -> io::Result<Option<Request>> {
    let mut space = nix::cmsg_space!([RawFd; 3]);
    let mut parts = [IoSliceMut::new(buffer)];
    let message = match recvmsg::<()>(SOCKET, &mut parts, Some(&mut space), MsgFlags::empty()) {
        Ok(message) if message.bytes > 0 => message,
        Ok(_) | Err(Errno::ECONNRESET) => return Ok(None),
        Err(error) => return Err(error.into()),
    };

    let mut descriptors = Vec::new();
    for part in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(numbers) = part {
            // SAFETY: the kernel has just created these descriptors, and nothing else owns them.
            descriptors.extend(numbers.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
        }
    }
    let [control, lock, log] = <[OwnedFd; 3]>::try_from(descriptors)
        .map_err(|_| io::Error::other("a request must have three descriptors"))?;

    let length = message.bytes;
    let arguments = serde_json::from_slice(&buffer[..length])?;
    Ok(Some(Request { arguments, files: ShimFiles { control, lock, log } }))
}

/// Puts this process into the state that it would have as `shoal shim DIR`, and runs the shim.
fn become_shim(request: Request, command_line: Range<usize>) -> ! {
    let Request { arguments, files } = request;
    let prepared = sys::duplicate_onto(&files.log, 2)
        .and_then(|()| sys::duplicate_onto(&files.lock, 1))
        .and_then(|()| sys::duplicate_onto(&files.control, SOCKET));
    if let Err(error) = prepared {
        log_line!("shoal shim: {error}");
        std::process::exit(1);
    }
    drop(files);

    for (name, value) in &arguments.variables {
        // SAFETY: this process has one thread.
        unsafe { std::env::set_var(name, value) };
    }
    show_command_line(command_line, &arguments.dir);
    crate::main(vec![arguments.dir.into()])
}

/// Returns where the kernel reads `/proc/self/cmdline` from: fields 48 and 49 of `stat`.
fn command_line_addresses() -> io::Result<Range<usize>> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    // The second field is the process's name, in parentheses.
    let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let mut fields = after_name.split_whitespace().skip(48 - 3).map(str::parse::<usize>);
    Ok(match (fields.next(), fields.next()) {
        (Some(Ok(start)), Some(Ok(end))) if start > 0 => start..end,
        _ => 0..0,
    })
}

/// Administrators find a container's shim by the directory that `ps` shows.
fn show_command_line(addresses: Range<usize>, dir: &Path) {
    if addresses.is_empty() {
        return;
    }

    let words = [b"shoal", crate::SUBCOMMAND.as_bytes(), dir.as_os_str().as_bytes()];
    let mut text = words.join(&0);
    text.truncate(addresses.len() - 1);
    text.resize(addresses.len(), 0);
    // SAFETY: the range holds this process's arguments, on its stack. Nothing borrows them, because
    // the standard library copies them, and they still end with a zero.
    unsafe { std::ptr::copy_nonoverlapping(text.as_ptr(), addresses.start as *mut u8, text.len()) };
}
