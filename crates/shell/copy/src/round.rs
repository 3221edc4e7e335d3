//! One round: passes over a folder until one of them has seen a single moment.
//!
//! Owns: what is read while the writers stand still, and what ahead of that.
//! Does not know: how they are stopped.
//! Invariant: writers never wait for the receiver, and are thawed however a pass ends.

use std::io;
use std::time::{Duration, UNIX_EPOCH};

use base::{Millis, Timestamp};
use nix::time::{ClockId, clock_gettime};
use safefs::Root;

use crate::scan::{Due, Scanner};
use crate::walk::Listing;
use crate::{Sink, Writers};

/// Figures of a whole round.
#[derive(Clone, Copy, Debug, Default)]
pub struct Round {
    /// Its moment, by `CLOCK_BOOTTIME`.
    pub frozen_at: Millis,
    /// The same by the clock that the writers see.
    pub moment: Timestamp,
    /// The longest time that the writers stood still.
    pub pause: Millis,
    /// Handed on.
    pub bytes: u64,
    /// Of files that had to be read as a whole during the pause.
    pub whole_bytes: u64,
    pub files: usize,
}

/// The writers during one pass, and the blocks that wait for their thaw.
struct Pass<'a, 'b> {
    writers: &'a mut dyn Writers,
    sink: &'a mut Sink<'b>,
    round: &'a mut Round,
    frozen_since: Option<Millis>,
    held: Vec<(u64, u64, Vec<u8>)>,
    held_bytes: usize,
}

impl Scanner {
    /// Hands on all that the receiver lacks of the folder at one moment.
    ///
    /// # Errors
    /// `ResourceBusy` if no pass saw one moment; what was handed on counts for the next round.
    /// `Unsupported` for a folder that cannot be copied.
    pub fn round(&mut self, writers: &mut dyn Writers, sink: &mut Sink<'_>) -> io::Result<Round> {
        let (mut round, mut due) = (Round::default(), Due { once: u64::MAX, always: 0 });
        for _ in 0..PASSES_MAX {
            let (frozen_since, held) = (Some(now()), Vec::new());
            let pass = Pass { writers, sink, round: &mut round, frozen_since, held, held_bytes: 0 };
            if self.pass(pass, &mut due)? {
                return Ok(Round {
                    whole_bytes: due.always,
                    files: self.tree().entries.len(),
                    ..round
                });
            }
        }
        Err(io::Error::new(io::ErrorKind::ResourceBusy, "it changes faster than it is copied"))
    }

    fn pass(&mut self, mut pass: Pass<'_, '_>, due: &mut Due) -> io::Result<bool> {
        let root = Root::open(&self.folder)?;
        // Also for reading ahead: a write is told before it is done, and a freeze waits for that.
        let changes = pass.writers.freeze()?;
        pass.round.frozen_at = now();
        pass.round.moment =
            Timestamp(UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64));
        let listing = Listing::read(&root, &self.listing, pass.writers);
        self.has_lost_changes |= listing.is_err();
        let listing = match listing {
            // Somebody on the host is at work in the folder.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            listing => listing?,
        };
        let before = std::mem::replace(due, self.plan(listing, &changes));
        let thaw_at = now().0.saturating_add(decide_patience_ms(before, *due));
        let read = self.read_due(&root, &mut |id, offset, bytes| {
            if now().0 >= thaw_at {
                pass.thaw()?;
            }
            pass.take(id, offset, bytes)
        });
        match read.and_then(|is_whole| Ok(pass.thaw()? && is_whole)) {
            // Blocks have been lost on their way, so the caller must not simply go on.
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                Err(io::Error::other(error))
            }
            result => result,
        }
    }
}

/// The time for which a pass reads while the writers stand still; the rest it reads ahead.
fn decide_patience_ms(before: Due, due: Due) -> u64 {
    match due.once {
        ..=PAUSE_BYTES => u64::MAX,
        once if once < before.once / 4 * 3 => 0,
        // Reading ahead does not catch up. A bulk load makes the copy older, not the pause longer.
        _ => 1_000 + due.always / SLOW_BYTES_PER_MS,
    }
}

impl Pass<'_, '_> {
    fn take(&mut self, object: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            return self.writers.proceed();
        }
        self.round.bytes += bytes.len() as u64;
        if self.frozen_since.is_none() {
            return (self.sink)(object, offset, bytes);
        }
        self.held.push((object, offset, bytes.to_vec()));
        self.held_bytes += bytes.len();
        if self.held_bytes > HELD_BYTES_MAX {
            self.thaw()?;
        }
        Ok(())
    }

    /// `true` if the writers stood still until now.
    fn thaw(&mut self) -> io::Result<bool> {
        let Some(since) = self.frozen_since.take() else { return Ok(false) };
        let stood_still = self.writers.thaw();
        self.round.pause = self.round.pause.max(Millis(now().0 - since.0));
        self.held.drain(..).try_for_each(|(id, offset, bytes)| (self.sink)(id, offset, &bytes))?;
        Ok(stood_still)
    }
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

/// More is read ahead while the writers run, as long as that leaves less each time.
const PAUSE_BYTES: u64 = 8 * 1024 * 1024;

/// Of a disk that has to be read.
const SLOW_BYTES_PER_MS: u64 = 128 * 1024;

/// Memory for the blocks of one pause.
const HELD_BYTES_MAX: usize = 256 * 1024 * 1024;

const PASSES_MAX: u32 = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bulk_load_is_held_for_a_second_at_most() {
        let due = |mebibytes: u64| Due { once: mebibytes << 20, always: 0 };
        assert_eq!(decide_patience_ms(due(900), due(200)), 0);
        assert_eq!(decide_patience_ms(due(200), due(900)), 1_000);
        assert_eq!(decide_patience_ms(due(200), due(5)), u64::MAX);
    }
}
