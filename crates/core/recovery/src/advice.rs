//! Tells the administrator what a manager is waiting for, or what to do about it.

use crate::log::Usable;
use crate::survey::IntactManager;

const FORCE: &str = "shoal swarm init --force-new-cluster";
const START: &str = "the other managers have no leader, so start any that are down";

/// What `shoal status` and `shoal info` show for a manager that can't do its work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Advice {
    CheckOwnDisk,
    /// The stores of these managers wait for their disks.
    CheckDisks {
        addresses: Vec<String>,
    },
    Upgrade,
    /// The other managers are being asked, or another manager is being repaired.
    AwaitRepair,
    /// No quorum has confirmed the leader's state. Some managers may be down or damaged, or run a
    /// release that can't be asked.
    Unconfirmed,
    AwaitElection,
    ReachLeader {
        leader: String,
    },
    /// This manager has rejected the question whether it has a leader.
    AskThere {
        address: String,
    },
    Leave,
    FindCause {
        kept: String,
    },
    /// This manager is intact, and no other that responds has a newer log.
    ForceHere,
    ForceThere(IntactManager),
    /// This manager is damaged, and no intact one has a log that is as new.
    LastResort {
        own: Usable,
        older: Option<IntactManager>,
        is_alone: bool,
    },
}

impl Advice {
    /// Returns the advice that is left once a leader has turned up. The next step can take many
    /// seconds, in which nobody may be told to force a cluster.
    #[must_use]
    pub fn beside_leader(self) -> Self {
        match self {
            Self::ForceHere | Self::ForceThere(_) | Self::LastResort { .. } => Self::AwaitRepair,
            other => other,
        }
    }

    /// Returns the text, which starts like a hint. `raft_dir` is the store's directory.
    #[must_use]
    pub fn describe(&self, raft_dir: &str) -> String {
        match self {
            Self::CheckOwnDisk => "check this host's disk: Shoal reopens the store automatically \
                                   once the disk works"
                .to_owned(),
            Self::CheckDisks { addresses } => format!(
                "check the disks of the managers at {}: their stores have stopped, and reopen \
                 automatically once the disks work",
                addresses.join(", ")
            ),
            Self::Upgrade => "restart this daemon, and upgrade it if the error returns".to_owned(),
            Self::AwaitRepair => {
                "Shoal fetches the state again once the other managers have verified theirs".into()
            }
            Self::Unconfirmed => format!(
                "Shoal fetches the state again once a majority of the managers, without this one, \
                 is up, runs this release and agrees on it. To trust the current leader anyway, \
                 stop this daemon, move {raft_dir} out of the way and start it again"
            ),
            Self::AwaitElection => "a majority of the managers is up; if they don't elect a \
                                    leader, check that they can reach each other"
                .to_owned(),
            Self::ReachLeader { leader } => format!(
                "the other managers follow the leader at {leader}, so use one of them, and check \
                 the network between this node and that leader"
            ),
            Self::AskThere { address } => format!(
                "the manager at {address} rejects this node, so run `shoal status` there. If it \
                 isn't locked, check the clocks and certificates of both"
            ),
            Self::Leave => "run `shoal swarm leave`, and then join again if you need to".to_owned(),
            Self::FindCause { kept } => format!(
                "this manager has differed before, so Shoal doesn't repair it again. Find the \
                 cause, such as bad memory or a reverted disk. Then move {kept} elsewhere, which \
                 allows another repair"
            ),
            Self::ForceHere => format!(
                "make sure that more than half of the managers are up and can reach each other; \
                 if they are lost, run `{FORCE}`, but if they are damaged, first compare what \
                 `shoal info` says on them"
            ),
            Self::ForceThere(IntactManager { address, last }) => format!(
                "{START}. If that doesn't help, run `{FORCE}` on the manager at {address}, which \
                 is intact and has the log up to entry {}. Check first that no other damaged \
                 manager can keep more",
                last.end.index
            ),
            Self::LastResort { own, is_alone: true, .. } => last_resort(own),
            Self::LastResort { own, older: None, .. } => format!(
                "no intact manager responds, so start any that are down. If they are damaged too, \
                 choose the one that can keep the most entries. {}",
                capitalize(&last_resort(own))
            ),
            Self::LastResort { own, older: Some(IntactManager { address, last }), .. } => format!(
                "{START}. The manager at {address} is intact, but its log is older and ends at \
                 entry {}. Check first that no other damaged manager can keep more. {}",
                last.end.index,
                capitalize(&last_resort(own))
            ),
        }
    }

    /// Like [`Self::describe`], to follow another sentence.
    #[must_use]
    pub fn as_sentence(&self, raft_dir: &str) -> String {
        capitalize(&self.describe(raft_dir))
    }
}

fn last_resort(own: &Usable) -> String {
    let put_back = "if you have a copy of the file, put it back";
    let restore = "run `shoal swarm restore` on a new host, with a backup, or with the newest file \
                   in this host's `snapshots` directory and the `key` beside it";
    match own {
        Usable::All(kept) => format!(
            "{put_back}. Otherwise, keep the whole log, up to entry {}, with `{FORCE}`",
            kept.end.index
        ),
        Usable::Prefix(kept) => format!(
            "{put_back}. As a last resort, {restore}, or keep the log up to entry {} with \
             `{FORCE} --accept-loss`",
            kept.end.index
        ),
        Usable::Nothing => format!("{put_back}. Otherwise, nothing can be kept here, so {restore}"),
        Usable::Distrusted => {
            format!("as a last resort, continue with this manager's state by running `{FORCE}`")
        }
        Usable::Unreadable(error) => {
            format!("Shoal can't tell how much could be kept here: {error}")
        }
        Usable::Unread => "Shoal is checking how much of it can be kept".to_owned(),
    }
}

fn capitalize(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(chars).collect()
}
