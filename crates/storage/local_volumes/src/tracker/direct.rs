//! Tells direct writes from direct reads.
//!
//! The kernel reports the end of both with the same event, and marks only the steps of a write. So
//! an end counts as a write if a write has recently begun in its range.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::Event;

#[derive(Debug, Default)]
pub(super) struct DirectWrites {
    /// The inode and offset of recent writes, in two generations. Entries expire and are never
    /// removed by an end, because that end might belong to a read of the same range.
    begun: [BTreeSet<(u64, u64)>; 2],
    rotated: Option<Instant>,
    /// The ends from the present drain, and the unmatched ones from the previous drain.
    ended: [Vec<(u64, Range<u64>)>; 2],
}

impl DirectWrites {
    /// Passes an event on, unless it ends a direct I/O, which has to wait for
    /// [`Self::finish_drain`].
    pub(super) fn filter(&mut self, event: Event, emit: &mut dyn FnMut(Event)) {
        match event {
            Event::DirectBegun(inode, range) => {
                self.begun[0].insert((inode, range.start));
                // The first step of a write at offset zero is reported without a length.
                emit(Event::Written(inode, range.start..range.end.max(1)));
            }
            Event::DirectEnded(inode, range) => self.ended[0].push((inode, range)),
            other => emit(other),
        }
    }

    /// Each CPU has its own buffer, so a write's beginning can be read one drain after its end.
    pub(super) fn finish_drain(&mut self, emit: &mut dyn FnMut(Event)) {
        let [fresh, retried] = std::mem::take(&mut self.ended);
        for (is_fresh, ends) in [(true, fresh), (false, retried)] {
            for (inode, range) in ends {
                let within = (inode, range.start)..(inode, range.end);
                if self.begun.iter().any(|started| started.range(within.clone()).next().is_some()) {
                    emit(Event::Written(inode, range));
                } else if is_fresh {
                    self.ended[1].push((inode, range));
                }
            }
        }
        if self.begun[0].len() > BEGUN_MAX || self.rotated.is_none_or(|at| at.elapsed() > MEMORY) {
            self.begun[1] = std::mem::take(&mut self.begun[0]);
            self.rotated = Some(Instant::now());
        }
    }
}

/// The kernel gives up on a disk request after this long.
const MEMORY: Duration = Duration::from_secs(30);

/// Far more writes than can be in flight.
const BEGUN_MAX: usize = 250_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_end_of_a_write_counts_even_if_it_is_read_first() {
        let mut direct = DirectWrites::default();
        let mut reported = Vec::new();
        let ends = vec![Event::DirectEnded(7, 0..4096), Event::DirectEnded(7, 8192..12_288)];
        for drain in [ends, vec![Event::DirectBegun(7, 0..0)], vec![]] {
            drain
                .into_iter()
                .for_each(|event| direct.filter(event, &mut |item| reported.push(item)));
            direct.finish_drain(&mut |item| reported.push(item));
        }
        assert_eq!(reported, [Event::Written(7, 0..1), Event::Written(7, 0..4096)]);
    }
}
