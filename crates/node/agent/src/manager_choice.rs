//! Chooses which manager to connect to, and how long to back off.
//!
//! A hung manager accepts connections and never responds. So a node without a leader also asks all
//! managers at once who leads, and gives up its current attempt as soon as one of them knows.

use base::{IdGenerator, Millis};
use supervision::Backoff;

/// Bounds of the back-off between attempts when no manager accepts the node.
const BACKOFF_FLOOR: Millis = Millis(100);
const BACKOFF_CAP: Millis = Millis::from_secs(5);
/// Time that a manager has to answer, in the first round and in later ones. The first is well below
/// the time after which a silent node is down, because a hung manager still accepts connections and
/// must not keep the node from reaching the others.
const DIAL_TIMEOUT_FIRST: Millis = Millis::from_secs(3);
const DIAL_TIMEOUT_MAX: Millis = Millis::from_secs(10);
const OUTAGE_ROUNDS: u32 = 5;
/// Maximum number of remembered addresses.
const MANAGERS_MAX: usize = 64;
/// How long an attempt runs before the other managers are asked, and may replace it.
const HEAD_START: Millis = Millis::from_secs(1);
const SEARCH_PERIOD_MAX: Millis = Millis::from_secs(4);
/// The longest time until a node dials a leader that some manager names, however many others hang.
/// It includes the back-off after that leader has just turned the node away.
pub const SEARCH_TIME_MAX: Millis = Millis(BACKOFF_CAP.0 + SEARCH_PERIOD_MAX.0 + HEAD_START.0);

/// Decides when a node without a leader asks all managers.
#[derive(Debug, Default)]
pub(crate) struct LeaderSearch {
    /// `None` while the node has a leader.
    due: Option<Millis>,
    rounds: u32,
}

impl LeaderSearch {
    /// Has no effect on a search that is already running.
    pub(crate) fn start(&mut self, now: Millis) {
        self.due.get_or_insert(Millis(now.0 + HEAD_START.0));
    }

    pub(crate) fn stop(&mut self) {
        *self = Self::default();
    }

    pub(crate) fn is_running(&self) -> bool {
        self.due.is_some()
    }

    pub(crate) fn due(&self) -> Millis {
        self.due.unwrap_or(Millis::MAX)
    }

    pub(crate) fn begin_round(&mut self, now: Millis) {
        let wait = Backoff::from_millis(HEAD_START, SEARCH_PERIOD_MAX).millis_after(self.rounds);
        self.rounds = self.rounds.saturating_add(1);
        self.due = Some(Millis(now.0 + wait.0));
    }

    /// `true` if an attempt that began at this time has had its chance. Otherwise, the next round
    /// starts as soon as it has.
    pub(crate) fn may_replace(&mut self, began: Millis, now: Millis) -> bool {
        let protected_until = Millis(began.0 + HEAD_START.0);
        if now < protected_until {
            self.due = self.due.map(|due| due.min(protected_until));
        }
        now >= protected_until
    }
}

/// Chooses the manager to dial next.
#[derive(Debug)]
pub struct ManagerChoice {
    managers: Vec<String>,
    /// Tried after `managers`, and never replaced.
    stable: Vec<String>,
    /// The leader's address, according to a manager.
    hint: Option<String>,
    /// The manager whose session just ended. The others are tried first.
    lost: Option<String>,
    /// The address of the current attempt, or of the last one.
    dialled: Option<String>,
    /// The current attempt follows a hint.
    is_hinted: bool,
    next: usize,
    failures: u32,
}

impl ManagerChoice {
    #[must_use]
    pub fn new(managers: Vec<String>) -> Self {
        Self {
            managers,
            stable: Vec::new(),
            hint: None,
            lost: None,
            dialled: None,
            is_hinted: false,
            next: 0,
            failures: 0,
        }
    }

    /// Adds addresses that stay valid when the managers' addresses change. One that is not listed
    /// is tried first, since the list is then probably out of date.
    pub(crate) fn with_stable(self, stable: Vec<String>) -> Self {
        let hint = stable.iter().find(|address| !self.managers.contains(address)).cloned();
        Self { stable, hint, ..self }
    }

    pub(crate) fn add_stable(&mut self, address: &str) {
        if self.stable.iter().all(|known| known != address) {
            self.stable.push(address.to_owned());
        }
    }

    fn candidates(&self) -> impl Iterator<Item = &String> {
        let further = self.stable.iter().filter(|address| !self.managers.contains(address));
        self.managers.iter().chain(further)
    }

    pub(crate) fn managers(&self) -> &[String] {
        &self.managers
    }

    /// Replaces the list, unless the new one is empty. Returns `true` if it changed.
    pub fn learn(&mut self, mut managers: Vec<String>) -> bool {
        managers.truncate(MANAGERS_MAX);
        let news = !managers.is_empty() && managers != self.managers;
        if news {
            self.managers = managers;
        }
        news
    }

    /// Returns the address to dial: the hinted leader first, then each manager in turn.
    pub fn address(&mut self) -> Option<String> {
        self.is_hinted = self.hint.is_some();
        self.dialled = self.hint.take().or_else(|| {
            let lost = self.lost.take();
            let address = self.next_in_turn();
            if address.is_some() && address == lost { self.next_in_turn() } else { address }
        });
        self.dialled.clone()
    }

    /// `true` if this is the address of the current attempt, or of the last one.
    pub(crate) fn has_just_dialled(&self, address: &str) -> bool {
        self.dialled.as_deref() == Some(address)
    }

    pub(crate) fn all_except(&self, address: Option<&str>) -> Vec<String> {
        self.candidates().filter(|other| Some(other.as_str()) != address).cloned().collect()
    }

    fn next_in_turn(&mut self) -> Option<String> {
        let count = self.candidates().count();
        let address = self.candidates().nth(self.next % count.max(1)).cloned();
        self.next = self.next.wrapping_add(1);
        address
    }

    /// Records that the session with this manager has ended.
    pub fn lost(&mut self, address: String) {
        self.lost = Some(address);
    }

    /// Returns the timeout for the current attempt.
    #[must_use]
    pub fn dial_timeout(&self) -> Millis {
        DIAL_TIMEOUT_FIRST.saturating_mul(u64::from(self.rounds()) + 1).min(DIAL_TIMEOUT_MAX)
    }

    /// `true` once so many rounds have failed that an election doesn't explain it.
    pub(crate) fn has_tried_all(&self) -> bool {
        self.rounds() >= OUTAGE_ROUNDS
    }

    /// Returns the number of failed rounds through all managers.
    fn rounds(&self) -> u32 {
        self.failures / (self.candidates().count() as u32).max(1)
    }

    /// Records a redirect, which may or may not name a leader.
    pub fn redirected(&mut self, leader: String) {
        self.hint = (!leader.is_empty()).then_some(leader);
    }

    pub fn succeeded(&mut self) {
        self.failures = 0;
    }

    /// Returns the delay before the next attempt, with jitter so that nodes do not retry in step.
    pub fn failed(&mut self, ids: &mut IdGenerator) -> Millis {
        self.failures = self.failures.saturating_add(1);
        // The first round is quick, because one of the managers is probably up. So is following a
        // redirect, unless the managers keep naming each other.
        let rounds = if self.hint.is_some() && !self.is_hinted { 0 } else { self.rounds() };
        let wait = Backoff::from_millis(BACKOFF_FLOOR, BACKOFF_CAP).millis_after(rounds);
        Millis(wait.0 / 2 + ids.random_below(wait.0 / 2 + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_named_leader_is_tried_first_then_all_in_turn() {
        let mut choice = ManagerChoice::new(vec!["a".into(), "b".into()]);
        choice.redirected("c".into());
        let tried: Vec<String> = (0..4).filter_map(|_| choice.address()).collect();
        assert_eq!(tried, ["c", "a", "b", "a"]);
        choice.redirected(String::new());
        assert_eq!(choice.address().as_deref(), Some("b"));
    }

    #[test]
    fn a_manager_that_was_lost_is_tried_after_the_others() {
        let mut choice = ManagerChoice::new(vec!["a".into(), "b".into(), "c".into()]);
        assert_eq!(choice.address().as_deref(), Some("a"));
        choice.next = 0;
        choice.lost("a".into());
        let tried: Vec<String> = (0..4).filter_map(|_| choice.address()).collect();
        assert_eq!(tried, ["b", "c", "a", "b"]);
        let mut alone = ManagerChoice::new(vec!["a".into()]);
        alone.lost("a".into());
        assert_eq!(alone.address().as_deref(), Some("a"));
    }

    #[test]
    fn the_first_round_uses_a_short_timeout() {
        let mut choice = ManagerChoice::new(vec!["a".into(), "b".into()]);
        let mut ids = IdGenerator::new(1);
        let mut patience = Vec::new();
        for _ in 0..8 {
            patience.push(choice.dial_timeout().0);
            choice.failed(&mut ids);
        }
        assert_eq!(patience, [3_000, 3_000, 6_000, 6_000, 9_000, 9_000, 10_000, 10_000]);
        choice.succeeded();
        assert_eq!(choice.dial_timeout(), DIAL_TIMEOUT_FIRST);
    }

    #[test]
    fn the_backoff_grows_and_is_bounded() {
        let mut choice = ManagerChoice::new(vec!["a".into()]);
        let mut ids = IdGenerator::new(1);
        let waits: Vec<Millis> = (0..20).map(|_| choice.failed(&mut ids)).collect();
        assert!(waits[0] <= Millis(200) && waits.iter().all(|wait| *wait <= BACKOFF_CAP));
        assert!(waits[19] >= Millis(BACKOFF_CAP.0 / 2));
    }

    #[test]
    fn a_stable_address_outlives_the_list() {
        let mut choice = ManagerChoice::new(vec!["old".into()]).with_stable(vec!["name".into()]);
        choice.learn(vec!["a".into()]);
        let tried: Vec<String> = (0..4).filter_map(|_| choice.address()).collect();
        assert_eq!(tried, ["name", "a", "name", "a"]);
    }

    #[test]
    fn an_empty_manager_list_is_ignored() {
        let mut choice = ManagerChoice::new(vec!["a".into()]);
        assert!(!choice.learn(Vec::new()));
        assert!(choice.learn(vec!["b".into()]) && !choice.learn(vec!["b".into()]));
    }
}
