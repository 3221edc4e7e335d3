//! Tells the user what to do about a manager that Shoal can't repair.

use std::path::Path;

use store::{IntactManager, LogEnd};

const FORCE: &str = "shoal swarm init --force-new-cluster";

/// What a new cluster could keep of this manager's files.
pub(super) enum Usable {
    All(LogEnd),
    Prefix(LogEnd),
    Nothing,
    /// The files could not be read, for a reason other than damage.
    Unknown(String),
    /// The files are intact, but older than the other managers', or different from them.
    Distrusted,
}

/// Names the step that loses least.
pub(super) fn without_leader(own: &Usable, newest: Option<IntactManager>) -> String {
    let Some(IntactManager { address, last, .. }) = newest else {
        return format!(
            "No intact manager responds, so start any that are down. If they are damaged too, \
             choose the one that can keep the most entries. {}",
            last_resort(own)
        );
    };

    let start = "The other managers have no leader, so start any that are down";
    let last_index = last.index;
    match own {
        Usable::All(kept) | Usable::Prefix(kept) if *kept > last => format!(
            "{start}. The manager at {address} is intact, but its log is older and ends at entry \
             {last_index}. Check first that no other damaged manager can keep more. {}",
            last_resort(own)
        ),
        _ => format!(
            "{start}. If that doesn't help, run `{FORCE}` on the manager at {address}, which is \
             intact and has the log up to entry {last_index}. Check first that no other damaged \
             manager can keep more"
        ),
    }
}

pub(super) fn last_resort(own: &Usable) -> String {
    let put_back = "If you have a copy of the file, put it back";
    let restore = "run `shoal swarm restore` on a new host";
    match own {
        Usable::All(LogEnd { index: to, .. }) => {
            format!("{put_back}. Otherwise, keep the whole log, up to entry {to}, with `{FORCE}`")
        }
        Usable::Prefix(LogEnd { index: to, .. }) => format!(
            "{put_back}. As a last resort, {restore}, or keep the log up to entry {to} with \
             `{FORCE} --accept-loss`"
        ),
        Usable::Nothing => format!("{put_back}. Otherwise, nothing can be kept here, so {restore}"),
        Usable::Unknown(error) => format!("Shoal can't tell how much could be kept here: {error}"),
        Usable::Distrusted => {
            format!("As a last resort, continue with this manager's state by running `{FORCE}`")
        }
    }
}

pub(super) fn unconfirmed(raft_dir: &Path) -> String {
    format!(
        "Shoal fetches the state again once a majority of the managers, without this one, is up, \
         runs this release and agrees on it. To trust the current leader anyway, stop this daemon, \
         move {} out of the way and start it again",
        raft_dir.display()
    )
}

pub(super) fn repeated(earlier: &Path) -> String {
    format!(
        "This manager has differed before, so Shoal doesn't repair it again. Find the cause, such \
         as bad memory or a reverted disk. Then move {} elsewhere, which allows another repair",
        earlier.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(term: u64, index: u64) -> LogEnd {
        LogEnd { term, leader: 1, index }
    }

    #[test]
    fn an_intact_manager_is_only_recommended_if_its_log_is_as_new() {
        let advice = |own, last| {
            without_leader(
                &own,
                Some(IntactManager { address: "h3".into(), last, committed: None }),
            )
        };

        let behind = advice(Usable::Prefix(end(3, 40)), end(3, 10));
        assert!(behind.contains("ends at entry 10") && behind.contains("up to entry 40 with"));
        assert!(behind.ends_with("--accept-loss`"), "{behind}");

        let replaced = Usable::Prefix(end(2, 90));
        for own in [Usable::Prefix(end(3, 40)), replaced, Usable::Nothing, Usable::Distrusted] {
            let ahead = advice(own, end(3, 40));
            assert!(ahead.contains("--force-new-cluster` on the manager at h3"), "{ahead}");
        }
    }
}
