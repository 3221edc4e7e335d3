//! Tells a cluster's real successor from a test copy, by the times of their scheduled backups.
//!
//! A restore that the earlier cluster has outlived was a test. The earlier cluster proves that by
//! writing another backup as soon as it sees the copy's files.

use base::Timestamp;

/// The files of one incarnation of a cluster, the oldest first.
#[derive(Debug)]
pub(super) struct Series {
    /// When it was restored; zero for the original cluster.
    pub(super) began: Timestamp,
    pub(super) files: Vec<(Timestamp, String)>,
}

impl Series {
    /// Times after `limit` come from a clock that was wrong.
    pub(super) fn last(&self, limit: Timestamp) -> Timestamp {
        self.files.iter().map(|file| file.0).rfind(|time| *time <= limit).unwrap_or(Timestamp::ZERO)
    }
}

/// Splits the series of one cluster into the real ones and those of test copies.
pub(super) fn split_off_copies(
    mut all: Vec<Series>,
    limit: Timestamp,
) -> (Vec<Series>, Vec<Series>) {
    all.sort_by_key(|series| series.began);
    let mut alive_until = Timestamp::ZERO;
    all.into_iter().partition(|series| {
        let is_successor = alive_until <= series.began;
        if is_successor {
            alive_until = series.last(limit);
        }
        is_successor
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_the_cluster_has_outlived_is_a_copy() {
        let copies = |spans: &[(u64, u64)]| {
            let series = |(began, last): &(u64, u64)| Series {
                began: Timestamp(*began),
                files: vec![(Timestamp(*last), String::new())],
            };
            let (_, copies) = split_off_copies(spans.iter().map(series).collect(), Timestamp(50));
            copies.iter().map(|series| series.began.0).collect::<Vec<_>>()
        };
        assert_eq!(copies(&[(0, 10), (11, 20), (21, 30)]), [0_u64; 0]);
        assert_eq!(copies(&[(0, 10), (5, 40), (11, 20), (15, 45)]), [5, 15]);
        assert_eq!(copies(&[(0, 99), (11, 20)]), [0_u64; 0], "a wrong clock proves nothing");
    }
}
