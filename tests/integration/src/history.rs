//! Checks that a history of reads and conditional writes of one object is linearizable.
//!
//! Every write has its own value, and succeeds only if it replaces the value that it has read. The
//! writes that took effect must therefore form one chain, which fixes their order. That leaves only
//! a comparison with real time, so no search is needed and long histories are cheap to check.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The object's value before the first write.
pub const INITIAL_VALUE: u64 = 0;

/// One call, with its times since the start of the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    pub called: Duration,
    pub returned: Duration,
    pub action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Read(u64),
    Write { replaces: u64, value: u64, outcome: WriteOutcome },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    Acknowledged,
    /// The server said that the object had changed, so the write must have no effect.
    Rejected,
    /// It may take effect at any time after the call, or never.
    Unknown,
}

/// The reason why a history is not linearizable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Anomaly {
    /// A value was seen that nobody wrote, or whose write was rejected.
    ImpossibleValue(u64),
    /// Two writes replaced the same value, so one of them was lost.
    LostUpdate(u64, u64),
    /// `later` was called after `earlier` had returned, but it saw or replaced an older value.
    OutOfOrder { earlier: Operation, later: Operation },
}

/// # Errors
/// Returns the first anomaly that it finds.
pub fn check_linearizable(history: &[Operation]) -> Result<(), Anomaly> {
    let positions = order_values(history)?;
    // A value's write comes before its reads, and those come before the next write.
    let rank = |operation: &Operation| match operation.action {
        Action::Read(value) => Some((*positions.get(&value)?, 1)),
        Action::Write { value, .. } => Some((*positions.get(&value)?, 0)),
    };
    let mut by_call: Vec<&Operation> = history.iter().filter(|it| rank(it).is_some()).collect();
    by_call.sort_by_key(|operation| operation.called);
    let mut by_return = by_call.clone();
    by_return
        .retain(|it| !matches!(it.action, Action::Write { outcome: WriteOutcome::Unknown, .. }));
    by_return.sort_by_key(|operation| operation.returned);

    let mut finished = by_return.into_iter().peekable();
    let mut newest: Option<&Operation> = None;
    for later in by_call {
        while let Some(earlier) = finished.next_if(|earlier| earlier.returned < later.called) {
            newest = newest.filter(|newest| rank(newest) > rank(earlier)).or(Some(earlier));
        }
        if let Some(earlier) = newest.filter(|earlier| rank(earlier) > rank(later)) {
            return Err(Anomaly::OutOfOrder { earlier: *earlier, later: *later });
        }
    }
    Ok(())
}

/// Returns the position of each value that must have been stored.
fn order_values(history: &[Operation]) -> Result<BTreeMap<u64, usize>, Anomaly> {
    let mut replaced = BTreeMap::new();
    let mut stored = Vec::new();
    for operation in history {
        match operation.action {
            Action::Read(value) => stored.push(value),
            Action::Write { outcome: WriteOutcome::Rejected, .. } => {}
            Action::Write { replaces, value, outcome } => {
                replaced.insert(value, replaces);
                stored.extend((outcome == WriteOutcome::Acknowledged).then_some(value));
            }
        }
    }
    let mut seen = BTreeSet::from([INITIAL_VALUE]);
    let mut successors = BTreeMap::new();
    while let Some(value) = stored.pop() {
        if seen.insert(value) {
            let before = *replaced.get(&value).ok_or(Anomaly::ImpossibleValue(value))?;
            if let Some(other) = successors.insert(before, value) {
                return Err(Anomaly::LostUpdate(other.min(value), other.max(value)));
            }
            stored.push(before);
        }
    }
    let chain = std::iter::successors(Some(INITIAL_VALUE), |value| successors.get(value).copied());
    let positions: BTreeMap<u64, usize> = chain.zip(0..).collect();
    // Values that replace each other in a circle are not on the chain.
    match seen.into_iter().find(|value| !positions.contains_key(value)) {
        Some(value) => Err(Anomaly::ImpossibleValue(value)),
        None => Ok(positions),
    }
}

#[cfg(test)]
mod tests {
    use super::WriteOutcome::{Acknowledged, Rejected, Unknown};
    use super::*;

    fn during(called: u64, returned: u64, action: Action) -> Operation {
        let [called, returned] = [called, returned].map(Duration::from_millis);
        Operation { called, returned, action }
    }

    fn write(replaces: u64, value: u64, outcome: WriteOutcome) -> Action {
        Action::Write { replaces, value, outcome }
    }

    #[test]
    fn broken_histories_are_rejected() {
        let first = during(1, 2, write(0, 1, Acknowledged));
        let stale = during(3, 4, Action::Read(0));
        let anomaly = Anomaly::OutOfOrder { earlier: first, later: stale };
        assert_eq!(check_linearizable(&[first, stale]), Err(anomaly));
        let second = during(1, 2, write(0, 2, Acknowledged));
        assert_eq!(check_linearizable(&[first, second]), Err(Anomaly::LostUpdate(1, 2)));
        let rejected = [during(1, 2, write(0, 1, Rejected)), during(3, 4, Action::Read(1))];
        assert_eq!(check_linearizable(&rejected), Err(Anomaly::ImpossibleValue(1)));
    }

    #[test]
    fn a_write_without_a_response_may_take_effect_late_or_never() {
        let mut history = vec![during(1, 2, write(0, 1, Unknown)), during(3, 4, Action::Read(0))];
        assert_eq!(check_linearizable(&history), Ok(()));
        history.push(during(5, 6, Action::Read(1)));
        assert_eq!(check_linearizable(&history), Ok(()));
    }

    /// Applies the definition: tries every order that real time allows.
    fn search(left: &[Operation], state: u64) -> bool {
        let is_required = |it: &Operation| {
            !matches!(it.action, Action::Write { outcome: Rejected | Unknown, .. })
        };
        let works_first = |(at, next): (usize, &Operation)| {
            let state = match next.action {
                Action::Read(value) => (value == state).then_some(state),
                Action::Write { replaces, value, outcome } => {
                    (replaces == state && outcome != Rejected).then_some(value)
                }
            };
            let rest = [&left[..at], &left[at + 1..]].concat();
            !rest.iter().any(|other| is_required(other) && other.returned < next.called)
                && state.is_some_and(|state| search(&rest, state))
        };
        !left.iter().any(is_required) || left.iter().enumerate().any(works_first)
    }

    #[test]
    fn it_agrees_with_an_exhaustive_search() {
        let mut random = base::IdGenerator::new(48);
        let mut accepted = 0;
        for _ in 0..20_000 {
            let generate = |value: u64| {
                let called = random.random_below(10);
                let returned = called + random.random_below(6);
                let other = random.random_below(4);
                let action = match random.random_below(5) as usize {
                    kind @ 0..3 => write(other, value, [Acknowledged, Rejected, Unknown][kind]),
                    _ => Action::Read(other),
                };
                during(called, returned, action)
            };
            let history: Vec<Operation> = (1..=5).map(generate).collect();
            let expected = search(&history, INITIAL_VALUE);
            assert_eq!(check_linearizable(&history).is_ok(), expected, "{history:#?}");
            accepted += usize::from(expected);
        }
        assert!(accepted > 500, "{accepted}");
    }
}
