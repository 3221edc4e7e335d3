//! Finds the files that processes can write through shared memory mappings.
//!
//! New mappings are reported by perf_event_open(2), and existing ones are read from `/proc`. The
//! kernel does not say which part of a mapped file was written. If a ring buffer may have
//! overflowed, events count as lost.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};

use nix::sys::stat::makedev;

use super::ftrace::owned_fd;
use super::{Event, read_uint};

/// The ring buffer that reports the new mappings of one CPU.
#[derive(Debug)]
pub(super) struct PerfRing {
    fd: OwnedFd,
    /// The start of the ring's own mapping: one page with the read and write positions, then the
    /// records.
    address: usize,
    page: usize,
}

/// The first version of `perf_event_attr`.
#[derive(Default)]
#[repr(C)]
struct PerfEventAttr {
    kind: u32,
    size: u32,
    config: u64,
    sampling: [u64; 3],
    flags: u64,
    wakeup_watermark: u32,
    breakpoint: [u32; 3],
}

impl PerfRing {
    pub(super) fn open(cpu: i32) -> io::Result<Self> {
        let attributes = PerfEventAttr {
            // The software event that counts nothing.
            kind: 1,
            config: 9,
            size: size_of::<PerfEventAttr>() as u32,
            // watermark, mmap_data, mmap2.
            flags: 1 << 14 | 1 << 17 | 1 << 23,
            wakeup_watermark: RING_BYTES as u32 / 4,
            ..PerfEventAttr::default()
        };
        let call = libc::SYS_perf_event_open;
        let close_on_exec = 8u64;
        // SAFETY: the kernel reads `size` bytes of the attributes; the mapping is a new one.
        unsafe {
            let fd =
                owned_fd(libc::syscall(call, &raw const attributes, -1, cpu, -1, close_on_exec))?;
            let page = libc::sysconf(libc::_SC_PAGESIZE) as usize;
            let any = std::ptr::null_mut();
            let access = libc::PROT_READ | libc::PROT_WRITE;
            match libc::mmap(any, page + RING_BYTES, access, libc::MAP_SHARED, fd.as_raw_fd(), 0) {
                libc::MAP_FAILED => Err(io::Error::last_os_error()),
                address => Ok(Self { fd, address: address as usize, page }),
            }
        }
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    /// Reads all pending records. Only one caller may do so at a time.
    pub(super) fn drain(&self, device: u64, emit: &mut dyn FnMut(Event)) {
        let first = self.load(TAIL) as usize;
        let head = self.load(HEAD) as usize;
        let mut at = first;
        while at < head {
            let word = |index: usize| self.load(self.page + (at + 8 * index) % RING_BYTES);
            let part = |index, place| read_uint(&word(index).to_ne_bytes(), place).unwrap_or(0);
            // PERF_RECORD_MMAP2: header, pids, address, length, offset, device, inode, its
            // generation, protection and flags.
            if part(0, (0, 4)) == 10
                && part(8, (4, 4)) & libc::MAP_SHARED as u64 != 0
                && part(8, (0, 4)) & libc::PROT_WRITE as u64 != 0
            {
                // A profiler has made the kernel report a build ID instead of the inode.
                if part(0, (4, 2)) & 1 << 14 != 0 {
                    emit(Event::Lost);
                } else if makedev(part(5, (0, 4)), part(5, (4, 4))) == device {
                    emit(Event::Mapped(word(6)));
                }
            }
            at += (part(0, (6, 2)) as usize).max(8);
        }
        self.word(TAIL).store(head as u64, Ordering::SeqCst);
        // The kernel reports a loss only with the next mapping.
        if self.load(HEAD) as usize - first > RING_BYTES - RECORD_BYTES_MAX {
            emit(Event::Lost);
        }
    }

    fn load(&self, offset: usize) -> u64 {
        self.word(offset).load(Ordering::SeqCst)
    }

    fn word(&self, offset: usize) -> &AtomicU64 {
        assert!(offset.is_multiple_of(8) && offset < self.page + RING_BYTES);
        // SAFETY: aligned, and within the mapping, which lives as long as `self`.
        unsafe { AtomicU64::from_ptr((self.address + offset) as *mut u64) }
    }
}

impl Drop for PerfRing {
    fn drop(&mut self) {
        // SAFETY: this object owns the mapping, and nothing borrows from it.
        unsafe { libc::munmap(self.address as *mut _, self.page + RING_BYTES) };
    }
}

/// Returns the inodes of a process's shared writable mappings. Without `device`, it returns those
/// of all file systems, because btrfs reports a different device here than in stat(2).
pub fn mapped_files(pid: i32, device: Option<u64>) -> Vec<u64> {
    let inode = |line: &str| {
        let mut words = line.split_ascii_whitespace();
        words.nth(1).filter(|access| access.ends_with('s') && access.contains('w'))?;
        let (major, minor) = words.nth(1)?.split_once(':')?;
        let [major, minor] = [major, minor].map(|hex| u64::from_str_radix(hex, 16).ok());
        let own = makedev(major?, minor?);
        words.next()?.parse().ok().filter(|_| device.is_none_or(|device| device == own))
    };
    let maps = std::fs::read(format!("/proc/{pid}/maps")).unwrap_or_default();
    String::from_utf8_lossy(&maps).lines().filter_map(inode).collect()
}

/// Offsets of `data_head` and `data_tail` in the first page.
const HEAD: usize = 1024;
const TAIL: usize = 1032;

/// Enough for the mappings of a few hundred process starts.
const RING_BYTES: usize = 512 * 1024;

/// The size of a record with the longest possible path.
const RECORD_BYTES_MAX: usize = 8 * 1024;
