//! The tests in a rule that only the kernel can decide, in a form that works in any table.
//!
//! For example, `tcp dport 22 ether saddr { A, B } drop` leaves two alternatives for a request to
//! port 22: `ether saddr A`, and `ether saddr B`.

use super::Member;
use crate::netlink::{Message, attributes};
use crate::nft::expression::Rule;

/// The kernel allows 128 expressions in a rule, and each alternative costs every new connection.
const EXCLUDED_MAX: usize = 64;
const ALTERNATIVES_MAX: usize = 1_024;
/// The most that one expression compares.
const KEY_BYTES_MAX: usize = 16;

/// The name and the attributes of an expression.
pub(super) type Expression<'a> = (&'a [u8], &'a [u8]);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Residue {
    /// Encoded lists of expressions, of which one has to match. `None` if there is no such form.
    pub alternatives: Option<Vec<Vec<u8>>>,
    pub reads_mark: bool,
}

impl Residue {
    pub const OPAQUE: Self = Self { alternatives: None, reads_mark: false };

    pub(super) fn of(tests: &[Expression<'_>]) -> Self {
        Self::any_of([copy(tests)])
    }

    /// Matches if the comparison at the end of these expressions fails.
    pub(super) fn opposite_of(tests: &[Expression<'_>]) -> Self {
        let Some(((name, data), loads)) = tests.split_last() else { return Self::OPAQUE };
        let inverted =
            attributes(data).into_iter().try_fold(Message::fragment(), |all, (kind, value)| {
                let mut value = value.to_vec();
                match (*name, kind) {
                    // The operations are ==, !=, <, <=, > and >=.
                    (b"cmp" | b"range", 2) => {
                        *value.last_mut()? = *[1, 0, 5, 4, 3, 2].get(usize::from(*value.last()?))?
                    }
                    // The `invert` of an `xt_mark_mtinfo1` or `xt_connmark_mtinfo1`.
                    (b"match", 3) => *value.get_mut(8)? ^= 1,
                    _ => {}
                }
                Some(all.bytes(kind, &value))
            });
        inverted
            .map_or(Self::OPAQUE, |data| Self::of(&[loads, &[(name, data.as_bytes())]].concat()))
    }

    /// `loads` put the key into the registers from this one on.
    pub(super) fn member_of(loads: &[Expression<'_>], key: u32, members: &[&Member]) -> Self {
        if members.len() > ALTERNATIVES_MAX || !members.iter().all(|it| is_comparable(it)) {
            return Self::OPAQUE;
        }
        Self::any_of(members.iter().map(|it| match it.first == it.last {
            true => copy(loads).equals(key, &it.first),
            false => copy(loads).in_range(key, &it.first, &it.last),
        }))
    }

    pub(super) fn no_member_of(loads: &[Expression<'_>], key: u32, members: &[&Member]) -> Self {
        if members.len() > EXCLUDED_MAX || !members.iter().all(|it| is_comparable(it)) {
            return Self::OPAQUE;
        }
        Self::any_of([members.iter().fold(copy(loads), |rule, it| match it.first == it.last {
            true => rule.differs(key, &it.first),
            false => rule.not_in_range(key, &it.first, &it.last),
        })])
    }

    fn any_of(rules: impl IntoIterator<Item = Rule>) -> Self {
        let alternatives = rules.into_iter().map(|rule| rule.as_bytes().to_vec()).collect();
        Self { alternatives: Some(alternatives), reads_mark: false }
    }

    #[must_use]
    pub fn and(&self, other: &Self) -> Self {
        let both = self.alternatives.as_ref().zip(other.alternatives.as_ref());
        let both = both.filter(|(own, other)| own.len() * other.len() <= ALTERNATIVES_MAX);
        let alternatives = both.map(|(own, other)| {
            let pairs = own.iter().flat_map(|a| other.iter().map(move |b| (a, b)));
            pairs
                .map(|(a, b)| Rule::new().with_encoded(a).with_encoded(b).as_bytes().to_vec())
                .collect()
        });
        Self { alternatives, reads_mark: self.reads_mark || other.reads_mark }
    }
}

fn is_comparable(member: &Member) -> bool {
    member.first.len() <= KEY_BYTES_MAX
}

fn copy(expressions: &[Expression<'_>]) -> Rule {
    let add = |rule: Rule, (name, data): &Expression<'_>| {
        rule.with_expression(&String::from_utf8_lossy(name), data)
    };
    expressions.iter().fold(Rule::new(), add)
}
