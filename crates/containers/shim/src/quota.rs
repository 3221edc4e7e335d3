//! Limits the size of a container's writable layer by keeping it in a loop-mounted file.
//!
//! This works on any host file system, whereas Docker's project quotas need one that was set up for
//! them. The file is mounted only in this process's namespace, so the kernel frees the loop device
//! when the namespace goes away.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::mount::{MsFlags, mount};

use crate::sys::check;

/// Mounts the container's file system image, and returns the directory of its writable layer.
/// Without an image, that is the container's directory.
pub(crate) fn open(dir: &Path, access: Access) -> io::Result<PathBuf> {
    let image = dir.join(crate::files::QUOTA_IMAGE);
    let at = dir.join(crate::files::QUOTA_MOUNT);
    if !image.exists() {
        return Ok(dir.to_owned());
    }
    wait_for_writer(&image)?;
    let file = OpenOptions::new().read(true).write(access == Access::Write).open(&image)?;
    // The loop device is released once this descriptor and the mount are both gone.
    let (_device, path) = attach_loop_device(&file, access)?;
    let flags = match access {
        Access::Write => MsFlags::MS_NOATIME,
        Access::Read => MsFlags::MS_RDONLY,
    };
    // `discard` returns deleted blocks to the host's disk. A journal left by a crash can't be
    // replayed on a read-only device.
    let data = Some(if access == Access::Write { "discard" } else { "noload" });
    mount(Some(&path), &at, Some("ext4"), flags, data)?;
    for name in ["upper", "work"] {
        match std::fs::create_dir(at.join(name)) {
            Err(error)
                if access == Access::Write && error.kind() != io::ErrorKind::AlreadyExists =>
            {
                return Err(error);
            }
            _ => {}
        }
    }
    Ok(at)
}

/// The kernel unmounts the image after the container's last process has exited, and only then is
/// everything written to the file.
fn wait_for_writer(image: &Path) -> io::Result<()> {
    let image = image.canonicalize()?;
    let deadline = Instant::now() + WRITER_TIMEOUT;
    let is_writer = |device: &Path| {
        std::fs::read_to_string(device.join("loop/backing_file"))
            .is_ok_and(|file| Path::new(file.trim_end()) == image)
            && std::fs::read_to_string(device.join("ro")).is_ok_and(|ro| ro.trim_end() == "0")
    };
    while std::fs::read_dir("/sys/block")?.flatten().any(|device| is_writer(&device.path())) {
        if Instant::now() > deadline {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "its layer is still mounted"));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// Attaches the file to a free loop device.
fn attach_loop_device(file: &File, access: Access) -> io::Result<(File, PathBuf)> {
    let control = OpenOptions::new().read(true).write(true).open("/dev/loop-control")?;
    for _ in 0..TRIES_MAX {
        // SAFETY: the call takes no argument and returns a number.
        let number = unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) };
        check(number)?;
        let path = PathBuf::from(format!("/dev/loop{number}"));
        let device = OpenOptions::new().read(true).write(true).open(&path)?;
        let read_only = if access == Access::Read { LO_FLAGS_READ_ONLY } else { 0 };
        let mut config = [0_u32; LOOP_CONFIG_WORDS];
        config[0] = file.as_raw_fd() as u32;
        config[FLAGS_WORD] = LO_FLAGS_AUTOCLEAR | read_only;
        // SAFETY: the structure is live, and as large as the kernel's.
        let set = unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, config.as_ptr()) };
        match check(set) {
            Ok(()) => return Ok((device, path)),
            // Another process claimed the device first.
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {}
            Err(error) => return Err(error),
        }
    }
    Err(io::Error::other("no loop device is free"))
}

// From the kernel's `include/uapi/linux/loop.h`. The structure was added in Linux 5.8.
const LOOP_CTL_GET_FREE: libc::c_ulong = 0x4C82;
const LOOP_CONFIGURE: libc::c_ulong = 0x4C0A;
const LO_FLAGS_READ_ONLY: u32 = 1;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
/// The size of `struct loop_config`: a descriptor, a block size, 232 bytes of info and 64 reserved
/// bytes.
const LOOP_CONFIG_WORDS: usize = (4 + 4 + 232 + 64) / 4;
/// The index of `lo_flags`, which follows two words, five 64-bit numbers and three more words.
const FLAGS_WORD: usize = 2 + 10 + 3;

const TRIES_MAX: u32 = 64;
const WRITER_TIMEOUT: Duration = Duration::from_secs(10);
