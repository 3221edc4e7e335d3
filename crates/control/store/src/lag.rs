//! Tells which members are lagging, from the age of the log's newest entries, and whether they are
//! catching up.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use streams::{Progress, Stalled};
use tokio::time::{Instant, sleep};

use crate::limits::LAG_TIME_MAX;
use crate::machine::Machine;
use crate::store::RaftStore;

const RESOLUTION: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct EntryAges {
    /// The oldest comes first, and is the only one that may be older than [`LAG_TIME_MAX`].
    samples: VecDeque<Sample>,
}

/// The last index that the log reached within [`RESOLUTION`] of a time.
#[derive(Debug)]
struct Sample {
    at: Instant,
    index: u64,
}

impl EntryAges {
    pub(crate) fn record(&mut self, last_index: u64, now: Instant) {
        // A new leader may have replaced the end of the log.
        self.samples.iter_mut().for_each(|sample| sample.index = sample.index.min(last_index));

        match self.samples.back_mut() {
            Some(newest) if newest.index == last_index => {}
            Some(newest) if now < newest.at + RESOLUTION => newest.index = last_index,
            _ => self.samples.push_back(Sample { at: now, index: last_index }),
        }
        while self.samples.get(1).is_some_and(|second| second.at + LAG_TIME_MAX <= now) {
            self.samples.pop_front();
        }
    }

    /// `true` if a member whose log ends at `matched` lacks an entry that it should have by now.
    pub(crate) fn is_lagging(&self, matched: Option<u64>, now: Instant) -> bool {
        let mut due = self.samples.iter().take_while(|sample| sample.at + LAG_TIME_MAX <= now);
        due.any(|sample| matched < Some(sample.index))
    }
}

/// How far the latest transfers to a member that is behind have come. Both of their ends have one.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    entry: AtomicU64,
    snapshot_bytes: AtomicU64,
}

impl CatchUp {
    pub(crate) fn note_entry(&self, index: u64) {
        self.entry.store(index, Ordering::Relaxed);
    }

    pub(crate) fn note_snapshot(&self, bytes: u64) {
        self.snapshot_bytes.store(bytes, Ordering::Relaxed);
    }
}

impl<M: Machine> RaftStore<M> {
    /// Runs `work` with a timeout that starts again whenever this manager, or a learner that it
    /// leads, gets further in catching up. A transfer that only repeats itself doesn't count.
    pub async fn wait_while_catching_up<F: Future>(
        &self,
        limit: Duration,
        work: F,
    ) -> Result<F::Output, Stalled> {
        let progress = Progress::default();
        let watch = async {
            // Until they change, these are the positions of earlier transfers.
            let earlier = self.catch_up_positions();
            let mut furthest = [0; 3];
            loop {
                sleep(RESOLUTION).await;
                for (kind, position) in self.catch_up_positions().into_iter().enumerate() {
                    if position != earlier[kind] && position > furthest[kind] {
                        furthest[kind] = position;
                        progress.record();
                    }
                }
            }
        };

        tokio::select! {
            biased;
            result = progress.timeout(limit, work) => result,
            never = watch => never,
        }
    }

    fn catch_up_positions(&self) -> [u64; 3] {
        let CatchUp { entry, snapshot_bytes } = &*self.core().catch_up;
        let learners = self.members().into_iter().filter(|it| !it.voter && !it.caught_up);
        let sent = learners.filter_map(|member| member.matched).sum();
        [sent, entry.load(Ordering::Relaxed), snapshot_bytes.load(Ordering::Relaxed)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_lags_once_it_lacks_an_old_entry() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut ages = EntryAges::default();
        for second in 0..=100 {
            ages.record(second * 1_000, at(second));
        }

        assert!(ages.samples.len() <= 11);
        assert!(!ages.is_lagging(Some(90_000), at(100)));
        assert!(ages.is_lagging(Some(89_999), at(100)));
        assert!(ages.is_lagging(None, at(100)));
        assert!(ages.is_lagging(Some(99_999), at(110)), "one missing entry is enough");
        assert!(!ages.is_lagging(Some(100_000), at(1_000)));

        ages.record(95_000, at(1_000));
        assert!(!ages.is_lagging(Some(95_000), at(1_000)), "dropped entries aren't missing");
    }
}
