//! Manages the daemon's own ftrace instance, and reads the pages of its ring buffer.
//!
//! The page format is described by `events/header_page` and `events/header_event` in tracefs. The
//! host's own tracing is left alone, and tracefs is not attached to any mount point. If the daemon
//! is killed, the kernel stops the instance and frees its buffer.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use nix::sys::stat::{major, minor};

use super::tracepoints::{Requirement, Tracepoint, TracepointLayout, parse_field};
use super::{Event, read_uint};

#[derive(Debug)]
pub(super) struct TraceInstance {
    _mount: OwnedFd,
    dir: PathBuf,
    /// Closing this file stops the instance.
    switch: Option<File>,
    pipes: Vec<File>,
    layouts: Vec<TracepointLayout>,
    /// Where a page stores the length of its records, and the records themselves.
    commit: (usize, usize),
    data: (usize, usize),
}

impl TraceInstance {
    pub(super) fn open(
        owner: &str,
        device: u64,
        wanted: &[Tracepoint],
        cpus: &[i32],
    ) -> io::Result<Self> {
        let mount = mount_tracefs()?;
        let root = PathBuf::from(format!("/proc/self/fd/{}", mount.as_raw_fd()));
        // The file ends after the first read, however short that was.
        let mut page = [0; 4096];
        let length = File::open(root.join("events/header_page"))?.read(&mut page)?;
        let page = String::from_utf8_lossy(&page[..length]);
        let (commit, data) = parse_field(&page, "commit")
            .zip(parse_field(&page, "data"))
            .ok_or(io::ErrorKind::InvalidData)?;
        remove_stopped(&root.join("instances"));
        static SERIAL: AtomicU64 = AtomicU64::new(0);
        let serial = SERIAL.fetch_add(1, Ordering::Relaxed);
        let dir = root.join(format!("instances/{PREFIX}{owner}-{}-{serial}", clock::now_ms()));
        fs::create_dir(&dir)?;
        let pipes = Vec::new();
        let layouts = Vec::new();
        let mut trace = Self { _mount: mount, dir, switch: None, pipes, layouts, commit, data };
        fs::write(trace.dir.join("options/disable_on_free"), "1")?;
        trace.switch = Some(File::options().write(true).open(trace.dir.join("free_buffer"))?);
        // Only in this mode does a page report that events were lost before it.
        fs::write(trace.dir.join("options/overwrite"), "1")?;
        fs::write(trace.dir.join("buffer_size_kb"), BUFFER_KB.to_string())?;
        for cpu in cpus {
            let path = trace.dir.join(format!("per_cpu/cpu{cpu}/trace_pipe_raw"));
            trace.pipes.push(File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?);
        }
        for event in wanted {
            let about = |error| io::Error::other(format!("{}: {error}", event.name));
            trace.enable(event, device).map_err(about)?;
        }
        Ok(trace)
    }

    fn enable(&mut self, event: &Tracepoint, device: u64) -> io::Result<()> {
        let events = self.dir.join("events");
        let dir = events.join(event.name);
        match event.need {
            Requirement::IfAvailable if !dir.exists() => return Ok(()),
            Requirement::Without(other) if events.join(other).exists() => return Ok(()),
            Requirement::With(other) if !events.join(other).exists() => return Ok(()),
            _ => {}
        }
        let layout = TracepointLayout::parse(event, &fs::read_to_string(dir.join("format"))?);
        self.layouts.push(layout.ok_or_else(|| io::Error::other("it has unexpected fields"))?);
        // The kernel's internal encoding of a device number.
        let device = major(device) << 20 | minor(device);
        fs::write(dir.join("filter"), format!("dev == {device}{}", event.filter))?;
        fs::write(dir.join("enable"), "1")
    }

    pub(super) fn is_on(&self) -> bool {
        fs::read(self.dir.join("tracing_on")).is_ok_and(|state| state == b"1\n")
    }

    pub(super) fn drain(&self, emit: &mut dyn FnMut(Event)) {
        let mut page = vec![0; self.data.0 + self.data.1];
        for mut pipe in &self.pipes {
            // Read more than the buffer held at the start, but stop eventually despite a busy
            // writer.
            for _ in 0..2 * BUFFER_KB * 1024 / page.len() {
                match pipe.read(&mut page) {
                    Ok(0) => break,
                    Ok(count) if self.read_page(&page[..count], emit).is_some() => {}
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    _ => emit(Event::Lost),
                }
            }
        }
    }

    /// Returns `None` if events were lost.
    fn read_page(&self, page: &[u8], emit: &mut dyn FnMut(Event)) -> Option<()> {
        // The flag for lost events is a high bit of the length, which then fits no page.
        let mut rest = page.get(self.data.0..)?.get(..read_uint(page, self.commit)? as usize)?;
        while !rest.is_empty() {
            let head = read_uint(rest, (0, 4))? as usize;
            let long = || read_uint(rest, (4, 4)).map(|length| 4 + length as usize);
            let (start, end) = match head & 31 {
                // Padding, to the end of the page or in place of a filtered event.
                29 if head == 29 => break,
                29 => (long()?, long()?),
                // Timestamp records.
                30 | 31 => (8, 8),
                0 => (8, long()?),
                words => (4, 4 + 4 * words),
            };
            let record = rest.get(start..end)?;
            let id = read_uint(record, (0, 2));
            for layout in self.layouts.iter().filter(|layout| Some(layout.id) == id) {
                emit(layout.read(record)?);
            }
            rest = &rest[end..];
        }
        Some(())
    }
}

impl Drop for TraceInstance {
    fn drop(&mut self) {
        self.switch = None;
        self.pipes = Vec::new();
        let _ = fs::remove_dir(&self.dir);
    }
}

/// Removes the instances that killed daemons left behind. The kernel refuses to remove one that is
/// still open.
fn remove_stopped(instances: &Path) {
    for instance in fs::read_dir(instances).into_iter().flatten().flatten() {
        if instance.file_name().to_string_lossy().starts_with(PREFIX)
            && fs::read(instance.path().join("tracing_on")).is_ok_and(|state| state == b"0\n")
        {
            let _ = fs::remove_dir(instance.path());
        }
    }
}

fn mount_tracefs() -> io::Result<OwnedFd> {
    const CLOSE_ON_EXEC: libc::c_long = 1;
    const CREATE: libc::c_long = 6;
    const NONE: libc::c_long = 0;
    // SAFETY: the calls take numbers and one NUL-terminated string, and both descriptors are new.
    unsafe {
        let context =
            owned_fd(libc::syscall(libc::SYS_fsopen, c"tracefs".as_ptr(), CLOSE_ON_EXEC))?;
        let fd = context.as_raw_fd();
        nix::Error::result(libc::syscall(libc::SYS_fsconfig, fd, CREATE, NONE, NONE, NONE))?;
        owned_fd(libc::syscall(libc::SYS_fsmount, fd, CLOSE_ON_EXEC, NONE))
    }
}

/// # Safety
///
/// `result` must come from a call that returns a new descriptor.
pub(super) unsafe fn owned_fd(result: libc::c_long) -> io::Result<OwnedFd> {
    let fd = nix::Error::result(result)? as i32;
    // SAFETY: the caller guarantees that the descriptor is new.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

const PREFIX: &str = "shoal-writes-";

/// The buffer size per CPU, enough for 50,000 events.
const BUFFER_KB: usize = 2048;
