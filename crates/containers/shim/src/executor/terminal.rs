//! Allocates a pseudo terminal for a process, and sends its master side to the shim.
//!
//! The terminal always comes from the container's own devpts, whatever the image has put at that
//! path.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use nix::fcntl::OFlag;
use nix::mount::{MsFlags, mount};
use nix::sys::stat::fstat;
use nix::sys::statfs::{DEVPTS_SUPER_MAGIC, fstatfs};
use nix::unistd::{Uid, fchown};
use safefs::Root;

use super::SpawnError;
use super::channel::SyncSocket;
use super::rootfs::path_of;
use crate::oci::OciConfig;
use crate::sys::{check, duplicate_onto};

/// Makes a new terminal the session's controlling terminal, and sends its master side. With
/// `console`, it also becomes `/dev/console`.
pub(super) fn allocate(
    root: &Root,
    config: &OciConfig,
    channel: &SyncSocket,
    console: bool,
) -> Result<(), SpawnError> {
    let taken = || -> io::Result<()> {
        let (master, own) = open(root)?;
        if let Some(size) = config.process.console_size {
            resize(&master, size.height, size.width)?;
        }
        fchown(&own, Some(Uid::from_raw(config.host_user()?.0)), None)?;
        if console {
            let target = open_console(root)?;
            let source = path_of(&own);
            let at = path_of(&target);
            let none = None::<&str>;
            mount(Some(source.as_str()), at.as_str(), none, MsFlags::MS_BIND, none)?;
        }
        channel.send_terminal(&master)?;
        for number in 0..3 {
            duplicate_onto(&own, number)?;
        }
        // SAFETY: the call takes no pointers.
        check(unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) })
    };
    taken().map_err(SpawnError::at("cannot create a terminal"))
}

/// Opens or creates the console's mount point. If `/dev` is a volume, a symlink there could
/// otherwise put the terminal on any file, including those in `/proc`.
fn open_console(root: &Root) -> io::Result<OwnedFd> {
    let path = "/dev/console".as_ref();
    match root.open_no_symlinks(path, OFlag::O_PATH) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let dev = root.open_no_symlinks("/dev".as_ref(), OFlag::O_PATH)?;
            Ok(safefs::create_file(dev, "console".as_ref())?.into())
        }
        found => found,
    }
}

fn open(root: &Root) -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = OFlag::O_RDWR | OFlag::O_NOCTTY;
    let master = root.open_no_symlinks("/dev/pts/ptmx".as_ref(), flags)?;
    let is_ptmx = fstat(&master)?.st_rdev == nix::sys::stat::makedev(5, 2);
    if !is_ptmx || fstatfs(&master)?.filesystem_type() != DEVPTS_SUPER_MAGIC {
        return Err(io::Error::other(
            "the container's /dev/pts/ptmx is not a pseudo-terminal multiplexer",
        ));
    }
    let locked: libc::c_int = 0;
    // SAFETY: the kernel reads one number, which is live.
    check(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCSPTLCK, &raw const locked) })?;
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: the call takes no pointers, and returns a new descriptor.
    let own = unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags) };
    check(own)?;
    // SAFETY: the descriptor is new, and nothing else owns it.
    Ok((master, unsafe { OwnedFd::from_raw_fd(own) }))
}

/// Sets the terminal's window size.
pub(crate) fn resize(terminal: &OwnedFd, rows: u16, columns: u16) -> io::Result<()> {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the kernel reads one structure, which is live.
    check(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) })
}
