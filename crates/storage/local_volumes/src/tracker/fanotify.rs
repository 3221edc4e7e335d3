//! Reports changes to the names and metadata of a whole file system, using fanotify(7).
//!
//! With these reports a sync lists only what has changed. The events identify inodes by file
//! handles, whose layout is known for ext4 and XFS.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::ftrace::owned_fd;
use super::{Event, read_uint};

#[derive(Debug)]
pub(super) struct NameWatcher(File);

impl NameWatcher {
    /// Needs Linux 5.9.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let reports = libc::FAN_REPORT_FID | libc::FAN_REPORT_DFID_NAME;
        let flags = libc::FAN_CLOEXEC | libc::FAN_NONBLOCK | reports;
        // SAFETY: the call takes only numbers, and returns a new descriptor.
        let names = Self(unsafe { owned_fd(libc::fanotify_init(flags, 0).into()) }?.into());
        names.keep_watching(dir).map(|_| names)
    }

    /// Marks the file system unless it is marked already, and returns whether it was. An unmount
    /// removes the mark without any event.
    pub(super) fn keep_watching(&self, dir: &Path) -> io::Result<bool> {
        let fd = self.0.as_raw_fd();
        if fs::read_to_string(format!("/proc/self/fdinfo/{fd}"))?.contains("fanotify sdev:") {
            return Ok(true);
        }
        let path = CString::new(dir.as_os_str().as_bytes())?;
        let flags = libc::FAN_MARK_ADD | libc::FAN_MARK_FILESYSTEM;
        let mask = NAME_EVENTS | libc::FAN_MODIFY | libc::FAN_ATTRIB | libc::FAN_ONDIR;
        // SAFETY: the path is NUL-terminated and outlives the call.
        let marked = unsafe { libc::fanotify_mark(fd, flags, mask, libc::AT_FDCWD, path.as_ptr()) };
        Ok(nix::Error::result(marked).map(|_| false)?)
    }

    pub(super) fn drain(&self, emit: &mut dyn FnMut(Event)) {
        let mut buffer = [0; BUFFER_BYTES];
        for _ in 0..READS_MAX {
            match (&self.0).read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Ok(count) if read_events(&buffer[..count], emit).is_some() => {}
                _ => emit(Event::NamesLost),
            }
        }
        emit(Event::NamesLost);
    }
}

/// `None` if events are missing or not understood.
fn read_events(mut bytes: &[u8], emit: &mut dyn FnMut(Event)) -> Option<()> {
    while !bytes.is_empty() {
        // `fanotify_event_metadata` has the event's length, its own length and the mask.
        let event = bytes.split_off(..read_uint(bytes, (0, 4))? as usize)?;
        let mask = read_uint(event, (8, 8)).filter(|mask| mask & libc::FAN_Q_OVERFLOW == 0)?;
        let mut records = event.get(read_uint(event, (6, 2))? as usize..)?;
        while !records.is_empty() {
            // `fanotify_event_info_fid`: a header, the file system's ID, a handle, maybe a name.
            let record = records.split_off(..read_uint(records, (2, 2))? as usize)?;
            let inode = match read_uint(record, (16, 4))? {
                HANDLE_32_BITS => read_uint(record, (20, 4))?,
                HANDLE_64_BITS => read_uint(record, (20, 8))?,
                _ => return None,
            };
            let after = record.get(20 + read_uint(record, (12, 4))? as usize..)?;
            let name = after.split(|byte| *byte == 0).next()?;
            if record[0] != libc::FAN_EVENT_INFO_TYPE_DFID_NAME || name == b"." {
                emit(Event::Touched(inode));
            } else if mask & NAME_EVENTS != 0 {
                emit(Event::Named(inode, name.to_vec()));
            }
        }
    }
    Some(())
}

const NAME_EVENTS: u64 = libc::FAN_CREATE | libc::FAN_DELETE | libc::FAN_MOVE;

/// `FILEID_INO32_GEN` and `FILEID_INO64_GEN`.
const HANDLE_32_BITS: u64 = 1;
const HANDLE_64_BITS: u64 = 0x81;

const BUFFER_BYTES: usize = 64 * 1024;

/// More than the kernel's queue holds, so that a busy file system cannot keep a drain going.
const READS_MAX: usize = 1_024;
