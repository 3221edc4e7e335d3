//! Runs one sync: makes passes over a group of directories until a pass has seen them all at a
//! single moment.
//!
//! As much as possible is listed and read while the writers run. They never wait for the receiver,
//! and they are thawed however a pass ends.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, UNIX_EPOCH};

use base::{Millis, Timestamp};
use nix::time::{ClockId, clock_gettime};
use safefs::Root;

use crate::scan::{DueBytes, Scanner};
use crate::{BlockSink, DirectoryWriters, GroupBlockSink, GroupSyncError};

/// Statistics of a complete sync.
#[derive(Clone, Copy, Debug, Default)]
pub struct SyncStats {
    /// The moment that the sync captured, by `CLOCK_BOOTTIME`.
    pub frozen_at: Millis,
    /// The same moment by the wall clock.
    pub moment: Timestamp,
    /// The longest time that the writers were frozen.
    pub pause: Millis,
    /// The sum of all pauses.
    pub total_pause: Millis,
    /// The longest time that they took to stop, which is part of the pause. A process that is
    /// waiting for the disk cannot be frozen.
    pub freeze_time: Millis,
    /// `false` if the standby already had all data and metadata.
    pub has_changes: bool,
    /// The number of bytes sent.
    pub bytes: u64,
    /// The size of the files that had to be read in full during the pause.
    pub whole_bytes: u64,
    pub files: usize,
    /// The number of names that had to be listed during the pause.
    pub listed: usize,
}

/// The writers during a sync, and the blocks that wait for their thaw.
struct Pass<'a, 'b> {
    writers: &'a mut dyn DirectoryWriters,
    sink: &'a mut GroupBlockSink<'b>,
    /// One for each member.
    stats: Vec<SyncStats>,
    /// The total of the previous pass.
    due: DueBytes,
    frozen_since: Option<Millis>,
    held: Vec<(usize, u64, u64, Vec<u8>)>,
    held_bytes: usize,
}

impl Scanner {
    /// Sends everything that the receiver lacks of the directory, as it was at one moment.
    ///
    /// # Errors
    /// `ResourceBusy` if no pass saw a single moment; the blocks sent so far count for the next
    /// sync. `Unsupported` if the directory cannot be replicated.
    pub fn capture(
        &mut self,
        writers: &mut dyn DirectoryWriters,
        sink: &mut BlockSink<'_>,
    ) -> io::Result<SyncStats> {
        let stats =
            capture_together(&mut [self], writers, &mut |_, id, at, bytes| sink(id, at, bytes))?;
        Ok(stats[0])
    }
}

/// Like [`Scanner::capture`] for several directories, which are all seen at the same moment.
/// `writers` must have the same members in the same order.
pub fn capture_together(
    scanners: &mut [&mut Scanner],
    writers: &mut dyn DirectoryWriters,
    sink: &mut GroupBlockSink<'_>,
) -> Result<Vec<SyncStats>, GroupSyncError> {
    let mut pass = Pass {
        writers,
        sink,
        stats: vec![SyncStats::default(); scanners.len()],
        due: DueBytes { once: u64::MAX, always: 0 },
        frozen_since: None,
        held: Vec::new(),
        held_bytes: 0,
    };
    for number in 0..PASSES_MAX {
        if pass.run(scanners, number)? {
            for (member, scanner) in scanners.iter_mut().enumerate() {
                scanner.update_tree().map_err(GroupSyncError::in_member(member))?;
                pass.stats[member].files = scanner.tree().entries.len();
            }
            return Ok(std::mem::take(&mut pass.stats));
        }
    }
    Err(io::Error::new(io::ErrorKind::ResourceBusy, "it changes faster than it is copied").into())
}

/// How long a pass may read while the writers are frozen. It reads the rest after thawing them.
fn frozen_read_limit_ms(before: DueBytes, due: DueBytes) -> u64 {
    match due.once {
        ..=PAUSE_BYTES => u64::MAX,
        once if once < before.once / 4 * 3 => 0,
        // Reading ahead does not catch up. A bulk load makes the copy older, not the pause longer.
        _ => 1_000 + due.always / SLOW_BYTES_PER_MS,
    }
}

impl Pass<'_, '_> {
    /// Returns `true` if this pass saw one moment.
    fn run(&mut self, scanners: &mut [&mut Scanner], number: u32) -> Result<bool, GroupSyncError> {
        let mut roots = Vec::new();
        for (member, scanner) in scanners.iter_mut().enumerate() {
            let root = Root::open(&scanner.dir).map_err(GroupSyncError::in_member(member))?;
            self.list_ahead(member, scanner, &root).map_err(GroupSyncError::in_member(member))?;
            roots.push(root);
        }
        // Later passes stay frozen, so that a sync ends even if the changes never let up.
        let may_thaw = number < PASSES_MAX / 2;
        self.freeze(scanners, may_thaw)?;
        let avoidable = scanners.iter().filter(|scanner| scanner.can_list_ahead());
        let backlog: usize = avoidable.map(|scanner| scanner.listing.backlog()).sum();
        // Listing ahead leaves every inode that it found changed to be planned.
        let unplanned: usize = scanners.iter().map(|scanner| scanner.unplanned()).sum();
        if may_thaw && (backlog > PAUSE_NAMES || unplanned > PAUSE_OBJECTS) {
            self.thaw()?;
        }
        let budget_end = now().0 + EARLY_PAUSE_BUDGET_MS;
        let mut is_whole = true;
        let mut due = DueBytes::default();
        for (member, (scanner, root)) in scanners.iter_mut().zip(&roots).enumerate() {
            let is_frozen = self.frozen_since.is_some();
            scanner.listing.examined = 0;
            let listed =
                scanner.listing.refresh(root, is_frozen, &mut || self.writers.keep_alive());
            is_whole &= listed.map_err(GroupSyncError::in_member(member))?;
            let own = scanner.plan();
            self.stats[member].listed = scanner.listing.examined;
            self.stats[member].whole_bytes = own.always;
            due = DueBytes { once: due.once + own.once, always: due.always + own.always };
        }
        let before = std::mem::replace(&mut self.due, due);
        let mut thaw_at = now().0.saturating_add(frozen_read_limit_ms(before, due));
        // The estimates cannot foresee a cold cache or a busy disk. If reading turns out to be
        // slow, it continues while the writers run, so the next pass has little left to do.
        let can_read_ahead = due.always == 0 && scanners.iter().all(|item| item.can_read_ahead());
        if number < EARLY_PASSES && can_read_ahead {
            thaw_at = thaw_at.min(budget_end);
        }
        for (member, (scanner, root)) in scanners.iter_mut().zip(&roots).enumerate() {
            let read = scanner.read_due(root, &mut |id, offset, bytes| {
                if now().0 >= thaw_at {
                    self.thaw()?;
                }
                self.accept_blocks(member, id, offset, bytes)
            });
            is_whole &= read.map_err(lost_blocks).map_err(GroupSyncError::in_member(member))?;
        }
        Ok(self.thaw().map_err(lost_blocks)? && is_whole)
    }

    /// Brings the listing up to date while the writers run, so that little is left for the pause.
    fn list_ahead(&mut self, member: usize, scanner: &mut Scanner, root: &Root) -> io::Result<()> {
        if scanner.listing.identity == 0 {
            // The first listing is the slowest, and shows how large the directory is.
            scanner.listing.refresh(root, false, &mut || self.writers.keep_alive())?;
        }
        for _ in 0..LISTINGS_AHEAD_MAX {
            if !scanner.note_touched(self.writers, member) {
                break;
            }
            scanner.listing.examined = 0;
            scanner.listing.refresh(root, false, &mut || self.writers.keep_alive())?;
            if scanner.listing.examined < PAUSE_NAMES / 8 {
                break;
            }
        }
        Ok(())
    }

    /// Needed for reading ahead too: a write is reported before it is done, and a freeze waits for
    /// it to finish.
    fn freeze(
        &mut self,
        scanners: &mut [&mut Scanner],
        may_thaw: bool,
    ) -> Result<(), GroupSyncError> {
        let began = now();
        self.frozen_since = Some(began);
        let mut first = Some(self.writers.freeze()?);
        let frozen_at = now();
        let moment = Timestamp(UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64));
        let mut all = Vec::new();
        let mut result = Ok(());
        for member in 0..scanners.len() {
            let changes = first.take().map_or_else(|| self.writers.changes_of(member), Ok);
            match changes {
                Ok(changes) => all.push(changes),
                Err(error) => {
                    result = Err(GroupSyncError::in_member(member)(error));
                    break;
                }
            }
        }
        // The writes cover the whole file system, so there can be many that concern no member.
        let written = all.iter().filter_map(|changes| changes.ranges.as_ref().map(BTreeMap::len));
        if may_thaw && written.sum::<usize>() > PAUSE_WRITTEN_FILES {
            result = result.and(self.thaw().map(drop).map_err(GroupSyncError::from));
        }
        for (member, (scanner, changes)) in scanners.iter_mut().zip(all).enumerate() {
            scanner.note_changes(&changes);
            scanner.note_touched(self.writers, member);
            let stats = &mut self.stats[member];
            stats.frozen_at = frozen_at;
            stats.moment = moment;
            stats.freeze_time = stats.freeze_time.max(Millis(frozen_at.0 - began.0));
        }
        result
    }

    fn accept_blocks(
        &mut self,
        member: usize,
        object: u64,
        offset: u64,
        bytes: &[u8],
    ) -> io::Result<()> {
        if bytes.is_empty() {
            return self.writers.keep_alive();
        }
        self.stats[member].bytes += bytes.len() as u64;
        if self.frozen_since.is_none() {
            return (self.sink)(member, object, offset, bytes);
        }
        self.held.push((member, object, offset, bytes.to_vec()));
        self.held_bytes += bytes.len();
        if self.held_bytes > HELD_BYTES_MAX {
            self.thaw()?;
        }
        Ok(())
    }

    /// Returns `true` if the writers were frozen until now.
    fn thaw(&mut self) -> io::Result<bool> {
        let Some(since) = self.frozen_since.take() else { return Ok(false) };
        let was_frozen = self.writers.thaw();
        let pause = Millis(now().0 - since.0);
        for stats in &mut self.stats {
            stats.pause = stats.pause.max(pause);
            stats.total_pause.0 += pause.0;
        }
        self.held_bytes = 0;
        for (member, id, offset, bytes) in self.held.drain(..) {
            (self.sink)(member, id, offset, &bytes)?;
        }
        Ok(was_frozen)
    }
}

/// Blocks have been lost on their way, so the caller must not simply try again.
fn lost_blocks(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::ResourceBusy { io::Error::other(error) } else { error }
}

impl Drop for Pass<'_, '_> {
    fn drop(&mut self) {
        if self.frozen_since.is_some() {
            self.writers.thaw();
        }
    }
}

pub(crate) fn now() -> Millis {
    Millis::from_duration(clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Into::into))
}

/// If more than this is due, it is read while the writers run, as long as each pass leaves less.
const PAUSE_BYTES: u64 = 8 * 1024 * 1024;

/// More names than this are listed while the writers run. They take about 20 ms.
pub(crate) const PAUSE_NAMES: usize = 2_048;

/// More written files than this are looked up while the writers run.
const PAUSE_WRITTEN_FILES: usize = 8_192;

/// More changed objects than this are planned while the writers run. They take a few milliseconds.
const PAUSE_OBJECTS: usize = 4_096;

/// The first passes of a sync thaw the writers once they have listed and read for this long.
const EARLY_PAUSE_BUDGET_MS: u64 = 30;
const EARLY_PASSES: u32 = 2;

const LISTINGS_AHEAD_MAX: u32 = 4;

/// The assumed read speed of a slow disk.
const SLOW_BYTES_PER_MS: u64 = 128 * 1024;

/// The memory for blocks that are read during one pause.
const HELD_BYTES_MAX: usize = 256 * 1024 * 1024;

const PASSES_MAX: u32 = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bulk_load_is_frozen_for_at_most_a_second() {
        let due = |mebibytes: u64| DueBytes { once: mebibytes << 20, always: 0 };
        assert_eq!(frozen_read_limit_ms(due(900), due(200)), 0);
        assert_eq!(frozen_read_limit_ms(due(200), due(900)), 1_000);
        assert_eq!(frozen_read_limit_ms(due(200), due(5)), u64::MAX);
    }
}
