//! Takes the result of each test in a rule, and keeps the tests that only the kernel can decide.
//!
//! A mark is assumed to be zero, but another rule may have set it. So a test of a mark also leaves
//! a residue for the result that it doesn't have.

use std::collections::BTreeSet;

use netplan::AddressSet;

use super::residue::{Expression, Residue};
use super::values::{self, Byte, Condition};
use super::{Branch, Evaluator, Member, RuleMatch, SetContents, SetReader, Verdict};
use super::{name_in, number, register_offset};
use crate::nft::expression::VERDICT_REGISTER;

/// The expressions since the last decision.
#[derive(Clone, Default)]
pub(super) struct Test<'a> {
    pub(super) expressions: Vec<Expression<'a>>,
    pub(super) reads_mark: bool,
}

impl<'a> Evaluator<'a> {
    pub(super) fn decide(&mut self, condition: Condition) {
        // `nft` compiles a range into one load and two comparisons.
        if let [comparison @ (b"cmp" | b"range", _)] = self.test.expressions[..] {
            // Without a load, the value has come from a map, which belongs to its table.
            let Some(loads) = self.last_loads.clone() else {
                return self.conclude(condition, |_, _| Residue::OPAQUE);
            };
            self.test = loads;
            self.test.expressions.push(comparison);
        }

        let mut loads = self.test.clone();
        loads.expressions.pop();
        self.conclude(condition, |tests, holds| match holds {
            true => Residue::of(tests),
            false => Residue::opposite_of(tests),
        });
        self.last_loads = Some(loads).filter(|loads| !loads.expressions.is_empty());
    }

    /// `residue` returns the form of the test that matches if it holds, or if it doesn't.
    fn conclude(
        &mut self,
        condition: Condition,
        residue: impl FnOnce(&[Expression<'a>], bool) -> Residue,
    ) {
        let Test { expressions, reads_mark } = std::mem::take(&mut self.test);
        let residue = |holds| Residue { reads_mark, ..residue(&expressions, holds) };
        let is_assumed = reads_mark && self.keeps_residue();
        self.last_loads = None;
        self.is_unexplained = false;
        match condition {
            Condition::Known(true) if is_assumed => self.escapes.push(residue(false)),
            Condition::Known(true) => {}
            Condition::Known(false) if !is_assumed => self.matched = RuleMatch::No,
            Condition::Known(false) | Condition::Unknown => {
                self.matched = self.matched.min(RuleMatch::Maybe);
                if self.keeps_residue() {
                    let all = self.residue.take().into_iter().chain([residue(true)]);
                    self.residue = all.reduce(|known, new| known.and(&new));
                }
            }
            Condition::Sources(sources) => {
                let known = self.sources.as_ref().map(|known| known & &sources);
                self.sources = Some(known.unwrap_or(sources));
            }
        }
    }

    /// Takes note of an expression that changes the packet or its connection.
    pub(super) fn modify(&mut self, is_mark: bool) {
        self.sets_mark |= is_mark;
        self.is_unexplained = false;
        self.test = Test::default();
    }

    pub(super) fn look_up(&mut self, data: &[u8], sets: SetReader<'_>) {
        let name = String::from_utf8_lossy(name_in(data, 1));
        let is_verdict_map = number(data, 3) == Some(VERDICT_REGISTER);
        let Some(set) = (self.matched != RuleMatch::No).then(|| sets(&name)).flatten() else {
            self.store(number(data, 3), &[Byte::Unknown; 16]);
            if is_verdict_map {
                self.has_any_verdict = true;
                self.verdict = self.request.map_or(Verdict::Elsewhere, |_| Verdict::Drop);
            }
            return self.conclude(Condition::Unknown, |_, _| Residue::OPAQUE);
        };

        let length = set.elements.first().map_or(0, |member| member.first.len());
        let (found, verdicts) = set.find(&self.loaded(number(data, 2), length), self.packet.family);
        let key = (number(data, 2).and_then(register_offset).unwrap_or_default() / 4) as u32;
        // The lookup itself names a set of its own table.
        self.test.expressions.pop();
        if is_verdict_map {
            return self.branch(&set, key, found, verdicts);
        }

        self.store(number(data, 3), &[Byte::Unknown; 16]);
        let is_inverted = number(data, 5).unwrap_or_default() & 1 != 0;
        self.conclude(if is_inverted { !found } else { found }, |loads, holds| {
            set.residue(loads, key, holds != is_inverted, |_| true)
        });
    }

    /// Takes the verdicts of a map.
    fn branch(
        &mut self,
        map: &SetContents,
        key: u32,
        found: Condition,
        verdicts: Vec<(AddressSet, Verdict)>,
    ) {
        let Test { expressions, reads_mark } = self.test.clone();
        if self.keeps_residue() && (reads_mark || found == Condition::Unknown) {
            for verdict in BTreeSet::from_iter(map.elements.iter().map(|member| &member.verdict)) {
                let residue = map.residue(&expressions, key, true, |it| it.verdict == *verdict);
                self.branches.push(Branch {
                    sources: values::all_sources(),
                    verdict: verdict.clone(),
                    residue: Some(Residue { reads_mark, ..residue }),
                });
            }
        }

        self.verdict = match verdicts.first() {
            Some((_, verdict)) => verdict.clone(),
            None if found == Condition::Unknown => Verdict::Elsewhere,
            None => Verdict::None,
        };
        if verdicts.is_empty() && !self.branches.is_empty() {
            self.matched = self.matched.min(RuleMatch::Maybe);
            self.is_unexplained = false;
            return;
        }
        let certain = |(sources, verdict)| Branch { sources, verdict, residue: None };
        self.branches.extend(verdicts.into_iter().map(certain));
        self.conclude(found, |loads, holds| map.residue(loads, key, holds, |_| true));
    }
}

impl SetContents {
    /// Matches if the key is one of these members, or if it is none of them.
    fn residue(
        &self,
        loads: &[Expression<'_>],
        key: u32,
        is_member: bool,
        is_meant: impl Fn(&&Member) -> bool,
    ) -> Residue {
        let members = Vec::from_iter(self.elements.iter().filter(is_meant));
        match is_member {
            // Each part of such a key would need a comparison of its own.
            _ if self.is_concatenated && members.iter().any(|it| it.first != it.last) => {
                Residue::OPAQUE
            }
            true => Residue::member_of(loads, key, &members),
            false => Residue::no_member_of(loads, key, &members),
        }
    }
}
