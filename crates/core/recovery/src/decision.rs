//! Decides a manager's next step, from the state of its store and the other managers' answers.
//!
//! A manager only stops on proof that it is behind, and only rejoins through a leader that no
//! answer shows to be behind.

use std::collections::BTreeSet;

use crate::advice::Advice;
use crate::log::{Condition, LogSummary, Usable};
use crate::survey::{Leadership, Survey};

/// What a manager finds in its own store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreState {
    /// It works. Read `log` after the survey, and confirm `leads` with a quorum first. A leader
    /// then has every entry that an answer can show as committed.
    Running { log: LogSummary, has_leader: bool },
    /// It has stopped after a disk error, or has failed to open after one.
    Halted { does_disk_work: bool },
    /// It has stopped at an entry that this release can't apply.
    Stuck,
    /// It needs a new copy of the state.
    Damaged {
        /// Set while the store still runs.
        log: Option<LogSummary>,
        usable: Usable,
        /// If its state has differed from the others' twice, where the first log is kept.
        differed_before: Option<String>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Run,
    /// The fault may pass. Report the advice, and decide again.
    Wait(Advice),
    /// Close the store, and open it again.
    Reopen,
    /// Stop the store for good, because the cluster has continued without this log.
    StepDown {
        /// It may have acknowledged changes of its own.
        has_led: bool,
        /// The addresses of the cluster's current managers.
        managers: Vec<String>,
    },
    /// Once a quorum confirms this leader's state, set the log aside and join under a new Raft ID.
    Rejoin {
        leader: String,
    },
    /// Only the administrator can help.
    Stop(Advice),
}

#[must_use]
pub fn decide(store: &StoreState, survey: &Survey) -> Step {
    match store {
        StoreState::Running { log, has_leader } => {
            decide_step_down(log, survey).unwrap_or_else(|| match has_leader {
                true => Step::Run,
                false => advise(&log.place().map_or(Usable::Nothing, Usable::All), false, survey),
            })
        }
        StoreState::Halted { does_disk_work: true } => Step::Reopen,
        StoreState::Halted { does_disk_work: false } => Step::Wait(Advice::CheckOwnDisk),
        StoreState::Stuck => Step::Stop(Advice::Upgrade),
        StoreState::Damaged { differed_before: Some(kept), .. } => {
            Step::Stop(Advice::FindCause { kept: kept.clone() })
        }
        StoreState::Damaged { log, usable, .. } => {
            let leading = log.as_ref().filter(|log| log.leads);
            let step_down = leading.and_then(|log| decide_step_down(log, survey));
            let step = step_down.or_else(|| decide_rejoin(survey));
            step.unwrap_or_else(|| advise(usable, true, survey))
        }
    }
}

/// A manager that was started from an old disk image may have a Raft ID that has been removed
/// since, or lead members that have been replaced.
fn decide_step_down(own: &LogSummary, survey: &Survey) -> Option<Step> {
    let node = own.node().unwrap_or(survey.node);
    let is_joining = own.node().is_none() || own.applied.is_empty();
    let is_witness = |other: &LogSummary| match own.leads {
        // A new member replays earlier changes of members before it gets to its own, and has no
        // epoch yet. Only a leader that is long past those changes can tell that it never will.
        false if is_joining => {
            other.leads
                && own.members.entry.is_some_and(|entry| other.has_applied(entry).is_none())
                && !other.members.by_raft_id.contains_key(&own.raft_id)
        }
        true => other.supersedes(own) || own.lacks_members_of(other),
        false => other.supersedes(own) && !other.members.by_raft_id.contains_key(&own.raft_id),
    };
    let logs = survey.logs().map(|(_, log)| log);
    let witnesses: Vec<&LogSummary> =
        logs.filter(|log| log.members.has_node(node) && is_witness(log)).collect();

    // It takes as many managers to stop a leader as to elect it. One that answers at two addresses
    // counts once.
    let count = witnesses.iter().map(|log| log.raft_id).collect::<BTreeSet<u64>>().len();
    let needed = if own.leads { own.members.majority() } else { 1 };
    let managers = witnesses.iter().flat_map(|log| log.members.addresses()).cloned();
    let managers = Vec::from_iter(managers.collect::<BTreeSet<String>>());
    (count >= needed).then_some(Step::StepDown { has_led: own.leads, managers })
}

fn decide_rejoin(survey: &Survey) -> Option<Step> {
    // A leader that has forked may not have noticed yet that it must step down.
    let is_rightful = |log: &LogSummary| log.leads && decide_step_down(log, survey).is_none();
    let leaders = survey.current_logs().filter(|(_, log)| is_rightful(log));
    let (leader, _) = leaders.max_by_key(|(_, log)| log.last)?;
    Some(Step::Rejoin { leader: leader.clone() })
}

/// Names the step that loses least, for a manager that has no leader to follow.
fn advise(own: &Usable, is_damaged: bool, survey: &Survey) -> Step {
    match survey.leadership() {
        Leadership::Leader(_) if is_damaged => return Step::Wait(Advice::Unconfirmed),
        Leadership::Leader(leader) => return Step::Wait(Advice::ReachLeader { leader }),
        Leadership::CannotTell(_) if survey.says_removed() => return Step::Stop(Advice::Leave),
        Leadership::CannotTell(address) => return Step::Wait(Advice::AskThere { address }),
        Leadership::NoLeader => {}
    }

    let halted = survey.logs().filter(|(_, log)| log.condition == Condition::AwaitsDisk);
    let addresses: Vec<String> = halted.map(|(address, _)| address.clone()).collect();
    if !addresses.is_empty() {
        return Step::Wait(Advice::CheckDisks { addresses });
    }
    if survey.has_majority() {
        return Step::Wait(Advice::AwaitElection);
    }

    let newest = survey.newest();
    let is_newest = newest.as_ref().is_none_or(|other| match own {
        Usable::All(kept) if !is_damaged => !kept.is_behind(other.last),
        Usable::All(kept) | Usable::Prefix(kept) => other.last.is_behind(*kept),
        Usable::Nothing | Usable::Distrusted | Usable::Unreadable(_) | Usable::Unread => false,
    });
    Step::Stop(match newest {
        Some(newest) if !is_newest => Advice::ForceThere(newest),
        _ if !is_damaged && *own != Usable::Nothing => Advice::ForceHere,
        older => Advice::LastResort { own: own.clone(), older, is_alone: survey.is_empty() },
    })
}
