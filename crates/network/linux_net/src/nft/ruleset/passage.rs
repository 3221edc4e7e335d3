//! Follows a request through the chains of a table, for all of its sources at once.
//!
//! A rule that depends on something unknown is passed over. So a knock that opens a port doesn't
//! open it for everybody, and a ban or a rate limit doesn't close it for everybody. If such a rule
//! could lead to a drop, the result also has a [`Fork`] for the packets that it matches. If it
//! accepts them, they are an exception to the forks of later rules.

use netplan::{AddressSet, without};

use super::Ruleset;
use crate::nft::evaluate::{Branch, Request, RequestMatch, Residue, Verdict, evaluate_request};

/// The kernel's own limit.
const DEPTH_MAX: usize = 16;
const FORKS_MAX: usize = 1_024;
const EXCEPTIONS_MAX: usize = 1_024;

/// What a chain does with the sources that enter it. It drops the others.
#[derive(Debug, Default)]
pub struct Passage {
    /// A rule accepts these.
    pub accepted: AddressSet,
    /// No rule decides about these.
    pub undecided: AddressSet,
    /// The last chain in which a rule has dropped some.
    pub dropped_in: Option<String>,
    pub forks: Vec<Fork>,
    pub sets_mark: bool,
    /// A rule that can't be evaluated may let some of the dropped sources through.
    pub may_spare: bool,
    /// A rule that drops every packet has been reached.
    pub has_catch_all: bool,
    /// Encoded tests. A rule has accepted the packets from these sources that match them.
    exceptions: Vec<(Vec<u8>, AddressSet)>,
}

/// What a chain does instead, if a packet matches the residue.
#[derive(Debug, PartialEq, Eq)]
pub struct Fork {
    pub residue: Residue,
    /// The chain with the uncertain rule.
    pub chain: String,
    pub dropped: AddressSet,
    pub undecided: AddressSet,
    /// Encoded tests. An earlier rule has accepted a packet that matches one of them.
    pub exceptions: Vec<Vec<u8>>,
}

/// A verdict for those packets from the sources that match the residue.
struct UncertainBranch {
    residue: Residue,
    sources: AddressSet,
    is_jump: bool,
}

/// A position in a table.
#[derive(Clone, Copy)]
struct Place<'a> {
    chain: &'a str,
    rule: usize,
    depth: usize,
}

impl Ruleset {
    /// Follows a request from these sources through a chain.
    #[must_use]
    pub fn pass(&self, chain: &str, request: &Request, sources: AddressSet) -> Passage {
        self.walk(Place { chain, rule: 0, depth: 0 }, request, sources)
    }

    fn walk(&self, start: Place<'_>, request: &Request, mut left: AddressSet) -> Passage {
        let mut passage = Passage::default();
        let rules = self.chains.get(start.chain).filter(|_| start.depth <= DEPTH_MAX);
        for (at, rule) in rules.into_iter().flatten().enumerate().skip(start.rule) {
            if left.is_empty() {
                break;
            }

            let next = Place { rule: at + 1, ..start };
            let all = rule.iter().map(|(name, data)| (name.as_slice(), data.as_slice()));
            let mut found = evaluate_request(all, request, &mut |set| self.sets.get(set)?.clone());
            passage.sets_mark |= found.sets_mark;
            passage.may_spare |= found.may_spare;
            for Branch { sources, verdict, residue } in std::mem::take(&mut found.branches) {
                let sources = &sources & &left;
                let Some(mut done) = self.follow(&verdict, start, request, &sources) else {
                    continue;
                };
                passage.sets_mark |= done.sets_mark;
                passage.may_spare |= done.may_spare;
                passage.has_catch_all |=
                    done.has_catch_all || found.is_catch_all && verdict == Verdict::Drop;
                let is_jump = matches!(verdict, Verdict::Jump(_));

                if let Some(residue) = residue {
                    let branch = UncertainBranch { residue, sources, is_jump };
                    passage.add_uncertain(branch, done, &found, start.chain);
                    continue;
                }

                // Sources that all come back from a jump meet the next rule either way.
                let is_passed = verdict == Verdict::Drop || is_jump && done.undecided == sources;
                for escape in found.escapes.iter().filter(|_| !is_passed) {
                    let rest = self.walk(next, request, sources.clone());
                    let forks = rest.into_forks(escape, start.chain, &sources);
                    forks.for_each(|fork| passage.add_fork(fork));
                }

                let returned =
                    if is_jump { std::mem::take(&mut done.undecided) } else { AddressSet::new() };
                for mut fork in done.forks.into_iter().filter(|_| !found.is_limited) {
                    if is_jump {
                        let early = without(std::mem::take(&mut fork.undecided), &returned);
                        let rest = self.walk(next, request, early.clone());
                        let later = rest.into_forks(&fork.residue, &fork.chain, &early);
                        later.for_each(|fork| passage.add_fork(fork));
                    }
                    passage.add_fork(fork);
                }

                if !found.is_limited && found.escapes.is_empty() {
                    passage.add_exceptions(done.exceptions.into_iter());
                }

                // What a rule with a limit drops may pass at the next attempt.
                let gone =
                    if found.is_limited { &done.accepted | &done.undecided } else { sources };
                left = without(left, &gone);
                left.extend(returned);
                passage.dropped_in = done.dropped_in.or(passage.dropped_in);
                passage.accepted.extend(done.accepted);
                passage.undecided.extend(done.undecided);
            }
        }
        passage.undecided.extend(left);
        passage
    }

    /// Returns `None` if the sources continue with the next rule.
    fn follow(
        &self,
        verdict: &Verdict,
        from: Place<'_>,
        request: &Request,
        sources: &AddressSet,
    ) -> Option<Passage> {
        Some(match verdict {
            _ if sources.is_empty() => return None,
            Verdict::None | Verdict::Elsewhere => return None,
            Verdict::Accept => Passage { accepted: sources.clone(), ..Passage::default() },
            Verdict::Return => Passage { undecided: sources.clone(), ..Passage::default() },
            Verdict::Drop => {
                Passage { dropped_in: Some(from.chain.to_owned()), ..Passage::default() }
            }
            Verdict::Jump(chain) | Verdict::Goto(chain) => {
                self.walk(Place { chain, rule: 0, depth: from.depth + 1 }, request, sources.clone())
            }
        })
    }
}

impl Passage {
    /// Makes all of it depend on the residue. `sources` are those that have entered.
    fn into_forks(
        self,
        residue: &Residue,
        chain: &str,
        sources: &AddressSet,
    ) -> impl Iterator<Item = Fork> {
        let dropped = without(without(sources.clone(), &self.accepted), &self.undecided);
        let chain = chain.to_owned();
        let undecided = self.undecided;
        let own =
            Fork { residue: residue.clone(), chain, dropped, undecided, exceptions: Vec::new() };
        let nested = self.forks.into_iter();
        nested.map(|fork| Fork { residue: residue.and(&fork.residue), ..fork }).chain([own])
    }

    /// `done` is where the verdict leads.
    fn add_uncertain(
        &mut self,
        branch: UncertainBranch,
        done: Self,
        rule: &RequestMatch,
        chain: &str,
    ) {
        if rule.is_limited {
            return;
        }
        let UncertainBranch { residue, sources, is_jump } = branch;
        let is_exception = rule.escapes.is_empty() && !residue.reads_mark && !done.may_return();
        let accepted = done.accepted.clone();
        for mut fork in done.into_forks(&residue, chain, &sources) {
            // After a jump, they continue with the next rule like all the others.
            if is_jump {
                fork.undecided.clear();
            }
            self.add_fork(fork);
        }
        if is_exception {
            let tests = residue.alternatives.into_iter().flatten();
            self.add_exceptions(tests.map(|it| (it, accepted.clone())));
        }
    }

    /// `true` if some packets may leave the chain early, and so miss a later rule.
    fn may_return(&self) -> bool {
        self.forks.iter().any(|fork| !fork.undecided.is_empty())
    }

    fn add_exceptions(&mut self, all: impl Iterator<Item = (Vec<u8>, AddressSet)>) {
        if !self.may_return() {
            let room = EXCEPTIONS_MAX - self.exceptions.len();
            self.exceptions.extend(all.filter(|(_, sources)| !sources.is_empty()).take(room));
        }
    }

    fn add_fork(&mut self, mut fork: Fork) {
        let sources = &fork.dropped | &fork.undecided;
        if sources.is_empty() {
            return;
        }
        let exceptions = self.exceptions.iter().filter(|(_, own)| own & &sources == sources);
        fork.exceptions.extend(exceptions.map(|(tests, _)| tests.clone()));

        match self.forks.get_mut(FORKS_MAX) {
            Some(surplus) => {
                surplus.residue = Residue::OPAQUE;
                surplus.dropped.extend(fork.dropped);
                surplus.undecided.extend(fork.undecided);
            }
            None => self.forks.push(fork),
        }
    }
}
