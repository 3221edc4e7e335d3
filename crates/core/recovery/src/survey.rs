//! Collects what the other managers answer, and says whether they have a leader.
//!
//! The caller makes the calls. Only silence counts as absence, so a manager that answers with a
//! rejection is never taken for one that is lost.

use std::collections::{BTreeMap, BTreeSet};

use base::Id;

use crate::log::{Condition, LogPlace, LogSummary, is_quorum};

/// The known managers, and then the further ones that they name.
const ROUNDS_MAX: u32 = 2;
/// Twice the members that a cluster can have.
const ADDRESSES_MAX: usize = 64;

/// The result of one call to a manager of this cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply<T> {
    Given(T),
    /// Its release doesn't have this call.
    Unsupported,
    /// It says that the caller was removed from the cluster.
    Removed,
    Failed,
    TimedOut,
}

/// The addresses that a manager gives to any node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamedManagers {
    pub leader: Option<String>,
    pub managers: Vec<String>,
}

/// What was found at one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// A closed port, a timeout, or another cluster's certificate.
    Absent,
    /// A manager of this cluster is there, but doesn't say whether it has a leader.
    Rejected,
    Removed,
    Responded {
        named: NamedManagers,
        /// An older release has none, and a manager with a leader only shows it to members.
        log: Option<Box<LogSummary>>,
    },
}

impl Answer {
    /// Combines a manager's replies to the two calls that a survey makes.
    #[must_use]
    pub fn of(named: Reply<NamedManagers>, log: Reply<LogSummary>) -> Self {
        match (named, log) {
            (Reply::Removed, _) => Self::Removed,
            (Reply::TimedOut, Reply::TimedOut) => Self::Absent,
            (Reply::Given(named), Reply::Given(log)) => {
                Self::Responded { named, log: Some(Box::new(log)) }
            }
            (Reply::Given(named), log) if named.leader.is_some() || log == Reply::Unsupported => {
                Self::Responded { named, log: None }
            }
            _ => Self::Rejected,
        }
    }

    fn log(&self) -> Option<&LogSummary> {
        match self {
            Self::Responded { log, .. } => log.as_deref(),
            Self::Absent | Self::Rejected | Self::Removed => None,
        }
    }

    fn named(&self) -> Option<&NamedManagers> {
        match self {
            Self::Responded { named, .. } => Some(named),
            Self::Absent | Self::Rejected | Self::Removed => None,
        }
    }
}

/// Whether the other managers have a leader. Each address is that of a manager.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Leadership {
    Leader(String),
    NoLeader,
    /// This manager has rejected the question.
    CannotTell(String),
}

/// Another manager whose log can be trusted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IntactManager {
    pub address: String,
    pub last: LogPlace,
}

/// The answers of the other managers.
#[derive(Clone, Debug)]
pub struct Survey {
    pub(crate) node: Id,
    own_address: String,
    known: Vec<String>,
    answers: BTreeMap<String, Answer>,
    rounds: u32,
}

impl Survey {
    #[must_use]
    pub fn new(node: Id, own_address: &str, known: Vec<String>) -> Self {
        let own_address = own_address.to_owned();
        Self { node, own_address, known, answers: BTreeMap::new(), rounds: 0 }
    }

    /// Returns the addresses to ask next, all at once. Pass each answer to [`Self::record`].
    pub fn next_round(&mut self) -> Option<Vec<String>> {
        let named = self.answers.values().filter_map(Answer::named);
        let named = named.flat_map(|it| it.leader.iter().chain(&it.managers));
        let members = self.logs().flat_map(|(_, log)| log.members.addresses());
        let all: BTreeSet<&String> = self.known.iter().chain(named).chain(members).collect();

        let is_new = |it: &&String| **it != self.own_address && !self.answers.contains_key(*it);
        let round: Vec<String> =
            all.into_iter().filter(is_new).take(ADDRESSES_MAX).cloned().collect();
        self.rounds += 1;
        (self.rounds <= ROUNDS_MAX && !round.is_empty()).then_some(round)
    }

    pub fn record(&mut self, address: String, answer: Answer) {
        // A host name or a forwarded port may lead back to this node.
        let is_own = answer.log().is_some_and(|log| log.node() == Some(self.node));
        self.answers.insert(address, if is_own { Answer::Absent } else { answer });
    }

    #[must_use]
    pub fn leadership(&self) -> Leadership {
        let leading = self.logs().filter(|(_, log)| log.leads).map(|(address, _)| address);
        let named = self.answers.values().filter_map(|it| it.named()?.leader.as_ref());
        // A manager keeps naming its last leader for a few seconds, and that may be this node.
        if let Some(leader) = leading.chain(named).find(|it| **it != self.own_address) {
            return Leadership::Leader(leader.clone());
        }

        let mut answers = self.answers.iter();
        match answers.find(|(_, answer)| matches!(answer, Answer::Rejected | Answer::Removed)) {
            Some((address, _)) => Leadership::CannotTell(address.clone()),
            None => Leadership::NoLeader,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.answers.is_empty()
    }

    /// `true` if a manager says that this node was removed, and none counts it as a member.
    pub(crate) fn says_removed(&self) -> bool {
        self.answers.values().any(|answer| *answer == Answer::Removed)
            && !self.logs().any(|(_, log)| log.members.has_node(self.node))
    }

    pub(crate) fn logs(&self) -> impl Iterator<Item = (&String, &LogSummary)> {
        self.answers.iter().filter_map(|(address, answer)| Some((address, answer.log()?)))
    }

    /// Leaves out the logs that another one has superseded, because their managers may be a
    /// majority of nothing but their own old members.
    pub(crate) fn current_logs(&self) -> impl Iterator<Item = (&String, &LogSummary)> {
        self.logs().filter(|(_, log)| !self.logs().any(|(_, other)| other.supersedes(log)))
    }

    pub(crate) fn intact_logs(&self) -> impl Iterator<Item = (&String, &LogSummary)> {
        self.logs().filter(|(_, log)| log.condition != Condition::Damaged)
    }

    /// The intact manager with the newest log.
    pub(crate) fn newest(&self) -> Option<IntactManager> {
        let is_superseded = |log| self.intact_logs().any(|(_, other)| other.supersedes(log));
        let current = self.intact_logs().filter(|(_, log)| !is_superseded(log));
        let intact = current.filter_map(|(address, log)| {
            Some(IntactManager { address: address.clone(), last: log.place()? })
        });
        intact.reduce(|best, next| if best.last.is_behind(next.last) { next } else { best })
    }

    /// `true` if the intact managers that have responded can elect a leader without this node.
    pub(crate) fn has_majority(&self) -> bool {
        let intact: BTreeSet<u64> = self.intact_logs().map(|(_, log)| log.raft_id).collect();
        self.current_logs().any(|(_, log)| is_quorum(&log.members.voters, &intact))
    }
}
