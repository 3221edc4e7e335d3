//! Tracks which parts of which files are written, so that a sync reads only those.
//!
//! One thread collects the kernel's events for a whole file system, and each [`WriteWatch`]
//! accumulates its own copy. Files are identified only by inode. A watch either reports every write
//! since the previous call, or reports that the writes are unknown.

#![allow(unsafe_code)]

mod direct;
mod fanotify;
mod ftrace;
mod mmaps;
mod tracepoints;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::statfs::statfs;
use parking_lot::{Mutex, MutexGuard};
use replication::{MetadataChanges, WrittenRanges};

use self::direct::DirectWrites;
use self::fanotify::NameWatcher;
use self::ftrace::TraceInstance;
use self::mmaps::PerfRing;
pub use self::mmaps::mapped_files;

#[derive(Debug)]
pub(crate) struct WriteTracker {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

/// Accumulates the writes to a file system for one reader.
#[derive(Debug)]
pub struct WriteWatch {
    tracker: Arc<WriteTracker>,
    number: u64,
}

#[derive(Debug)]
struct Shared {
    device: u64,
    /// The kernel's list of the CPUs that have a buffer here.
    cpus: String,
    trace: TraceInstance,
    rings: Vec<PerfRing>,
    block_bytes: u64,
    /// Started when the first reader asks for names; `None` if the kernel refused.
    names: OnceLock<Option<NameWatcher>>,
    direct: Mutex<DirectWrites>,
    /// Held also while the kernel's buffers are read.
    readers: Mutex<BTreeMap<u64, Collected>>,
    is_stopped: AtomicBool,
}

#[derive(Debug, Default)]
struct Collected {
    changes: WrittenRanges,
    count: usize,
    /// Writes that may end after a freeze without another event.
    unfinished: Vec<(u64, Range<u64>)>,
    truncated: BTreeSet<u64>,
    /// For each inode, the lowest offset from which all extents were dropped.
    cuts: BTreeMap<u64, u64>,
    /// Truncated inodes without a cut, which count as changed everywhere.
    uncut: BTreeSet<u64>,
    touched: MetadataChanges,
}

/// An event from the kernel. The first field is the inode.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Event {
    Written(u64, Range<u64>),
    Begun(u64, Range<u64>),
    DirectBegun(u64, Range<u64>),
    /// The end of a direct read or write.
    DirectEnded(u64, Range<u64>),
    Truncated(u64),
    /// Extents were dropped from this offset on, by a truncation or just from the cache. The
    /// kernel counts it in blocks, until [`Shared::collect`] converts it.
    Cut(u64, u64),
    Mapped(u64),
    Lost,
    Touched(u64),
    /// A name in this directory was created, removed or renamed.
    Named(u64, Vec<u8>),
    NamesLost,
}

impl WriteTracker {
    /// Starts tracking the file system that holds `dir`. `owner` becomes part of the trace
    /// instance's name.
    pub(crate) fn start(dir: &Path, owner: &str) -> io::Result<Arc<Self>> {
        let device = dir.metadata()?.dev();
        let cpus = std::fs::read_to_string(ONLINE_CPUS_PATH)?;
        let numbers = parse_cpu_list(&cpus).ok_or(io::ErrorKind::InvalidData)?;
        let wanted = tracepoints::for_file_system(dir)?;
        let about = |what| move |error| io::Error::other(format!("{what}: {error}"));
        let trace =
            TraceInstance::open(owner, device, &wanted, &numbers).map_err(about("trace events"))?;
        let rings = numbers.iter().map(|cpu| PerfRing::open(*cpu).map_err(about("perf events")));
        let shared = Arc::new(Shared {
            device,
            cpus,
            trace,
            rings: rings.collect::<io::Result<_>>()?,
            block_bytes: statfs(dir)?.block_size().unsigned_abs(),
            names: OnceLock::new(),
            direct: Mutex::default(),
            readers: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        });
        let own = Arc::clone(&shared);
        // A panic may lose write events, and only a new daemon would scan for those writes.
        let track = move || supervision::essential_blocking("write-tracker", || own.run());
        let thread = std::thread::Builder::new().name("tracker".into()).spawn(track)?;
        Ok(Arc::new(Self { shared, thread: Some(thread) }))
    }

    pub(crate) fn watch(self: Arc<Self>, dir: &Path) -> io::Result<WriteWatch> {
        if dir.metadata()?.dev() != self.shared.device {
            return Err(io::Error::other("it is a separate file system"));
        }
        let mut readers = self.shared.collect();
        let number = readers.last_key_value().map_or(0, |(last, _)| last + 1);
        readers.insert(number, Collected::default());
        drop(readers);
        Ok(WriteWatch { tracker: self, number })
    }
}

impl Drop for WriteTracker {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl WriteWatch {
    /// Returns the changes since the previous call. The first call reports them as unknown.
    pub fn take(&self) -> WrittenRanges {
        let shared = &self.tracker.shared;
        let is_tracked = shared.trace.is_on()
            && std::fs::read_to_string(ONLINE_CPUS_PATH).is_ok_and(|now| now == shared.cpus);
        let mut readers = shared.collect();
        let next = readers.entry(self.number).or_default();
        for inode in std::mem::take(&mut next.uncut) {
            next.add(&Event::Written(inode, 0..u64::MAX));
        }
        let Collected { changes, unfinished, touched, .. } = std::mem::take(next);
        next.touched = touched;
        next.changes.ranges = is_tracked.then(BTreeMap::new);
        unfinished.into_iter().for_each(|(inode, range)| next.add(&Event::Written(inode, range)));
        WrittenRanges { ranges: changes.ranges.filter(|_| is_tracked), is_tracked, ..changes }
    }

    /// Returns the names and inodes that changed since the previous call. The first call reports
    /// them as unknown.
    pub fn take_touched(&self, dir: &Path) -> MetadataChanges {
        let shared = &self.tracker.shared;
        let start = || {
            let failed = |error: &io::Error| {
                tracing::warn!(%error, "fanotify is unavailable, so each sync lists all files");
            };
            NameWatcher::open(dir).inspect_err(failed).ok()
        };
        let Some(names) = shared.names.get_or_init(start) else {
            return MetadataChanges::Untracked;
        };
        let Ok(was_watching) = names.keep_watching(dir) else { return MetadataChanges::Untracked };
        let mut readers = shared.collect();
        if !was_watching {
            readers.values_mut().for_each(|reader| reader.add(&Event::NamesLost));
        }
        let empty = MetadataChanges::Known { inodes: BTreeSet::new(), names: BTreeSet::new() };
        match std::mem::replace(&mut readers.entry(self.number).or_default().touched, empty) {
            MetadataChanges::Untracked => MetadataChanges::Lost,
            touched => touched,
        }
    }
}

impl Drop for WriteWatch {
    fn drop(&mut self) {
        self.tracker.shared.collect().remove(&self.number);
    }
}

impl Shared {
    fn run(&self) {
        let rings = self.rings.iter().map(|ring| PollFd::new(ring.fd(), PollFlags::POLLIN));
        let mut rings: Vec<PollFd<'_>> = rings.collect();
        while !self.is_stopped.load(Ordering::Relaxed) {
            let _ = poll(&mut rings, PERIOD_MS);
            rings.retain(|ring| ring.revents().is_none_or(|got| PollFlags::POLLIN.contains(got)));
            drop(self.collect());
        }
    }

    /// Drains the kernel's buffers.
    fn collect(&self) -> MutexGuard<'_, BTreeMap<u64, Collected>> {
        let mut readers = self.readers.lock();
        let mut tell = |event: Event| readers.values_mut().for_each(|item| item.add(&event));
        let mut direct = self.direct.lock();
        self.trace.drain(&mut |event| match event {
            // The last block that stays is zeroed in part.
            Event::Cut(inode, block) => {
                tell(Event::Cut(inode, block.saturating_sub(1).saturating_mul(self.block_bytes)));
            }
            other => direct.filter(other, &mut tell),
        });
        direct.finish_drain(&mut tell);
        self.names.get().into_iter().flatten().for_each(|names| names.drain(&mut tell));
        self.rings.iter().for_each(|ring| ring.drain(self.device, &mut tell));
        readers
    }
}

impl Collected {
    fn add(&mut self, event: &Event) {
        if !matches!(event, Event::Touched(_) | Event::Named(..) | Event::NamesLost) {
            return self.add_write(event.clone());
        }
        let MetadataChanges::Known { inodes, names } = &mut self.touched else { return };
        let has_room = inodes.len() + names.len() < NAMES_MAX;
        match event {
            Event::Touched(inode) if has_room => _ = inodes.insert(*inode),
            Event::Named(dir, name) if has_room => _ = names.insert((*dir, name.clone())),
            _ => self.touched = MetadataChanges::Lost,
        }
    }

    fn add_truncation(&mut self, inode: u64) {
        let Some(&offset) = self.cuts.get(&inode) else {
            self.uncut.insert(inode);
            return;
        };
        self.uncut.remove(&inode);
        // An earlier truncation of a tiny file, which has no extents, may have had no cut.
        self.add_write(Event::Written(inode, 0..1));
        self.add_write(Event::Written(inode, offset..u64::MAX));
    }

    fn add_write(&mut self, event: Event) {
        let Some(all) = &mut self.changes.ranges else { return };
        match event {
            Event::Lost => self.changes.ranges = None,
            _ if self.count >= RANGES_MAX => self.changes.ranges = None,
            Event::Mapped(inode) => self.count += usize::from(self.changes.mapped.insert(inode)),
            Event::Begun(inode, range) => {
                self.count += 1;
                self.unfinished.push((inode, range.clone()));
                self.add_write(Event::Written(inode, range));
            }
            // The two events of a truncation can be read in either order.
            Event::Truncated(inode) => {
                self.count += usize::from(self.truncated.insert(inode));
                self.add_truncation(inode);
            }
            Event::Cut(inode, offset) => {
                let known = self.cuts.len();
                self.cuts.entry(inode).and_modify(|at| *at = offset.min(*at)).or_insert(offset);
                self.count += self.cuts.len() - known;
                if self.truncated.contains(&inode) {
                    self.add_truncation(inode);
                }
            }
            Event::Written(inode, range) => {
                let ranges = all.entry(inode).or_default();
                match ranges.last_mut() {
                    Some(last) if (last.start..=last.end).contains(&range.start) => {
                        last.end = last.end.max(range.end);
                    }
                    _ => {
                        self.count += 1;
                        ranges.push(range);
                    }
                }
            }
            _ => {}
        }
    }
}

/// Parses a list such as `0-3,8`.
fn parse_cpu_list(text: &str) -> Option<Vec<i32>> {
    let mut numbers = Vec::new();
    for part in text.trim().split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        numbers.extend(first.parse::<i32>().ok()?..=last.parse().ok()?);
    }
    Some(numbers)
}

/// Reads a native integer of 2, 4 or 8 bytes.
fn read_uint(bytes: &[u8], (offset, size): (usize, usize)) -> Option<u64> {
    Some(match *bytes.get(offset..offset + size)? {
        [a, b] => u16::from_ne_bytes([a, b]).into(),
        [a, b, c, d] => u32::from_ne_bytes([a, b, c, d]).into(),
        ref all => u64::from_ne_bytes(all.try_into().ok()?),
    })
}

const ONLINE_CPUS_PATH: &str = "/sys/devices/system/cpu/online";

/// A CPU's trace buffer can hold all the events of this period.
const PERIOD_MS: u8 = 100;

/// The limit for one reader between two syncs, about 16 MB.
const RANGES_MAX: usize = 1_000_000;

/// The limit for one reader between two syncs, about 20 MB.
const NAMES_MAX: usize = 200_000;
