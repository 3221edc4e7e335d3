//! Reverses Compose's interpolation: given `db://${USER}:${PASSWORD}@db` and the text that it
//! became, finds the values of the variables.

use std::collections::{BTreeMap, BTreeSet};

pub(super) type Values<'a> = BTreeMap<&'a str, &'a str>;

pub(super) struct Template(Vec<Part>);

enum Part {
    Literal(String),
    Variable(String),
}

/// Limits the bytes that a search compares, because adjacent variables make it exponential.
pub(super) struct Budget(usize);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Solution<'a> {
    None,
    Unique(Values<'a>),
    /// Several sets of values fit, or the budget is used up.
    Ambiguous,
}

impl Template {
    /// `set` names the variables that had a value. Returns `None` unless the text has one of them,
    /// and can be reversed: `${A:+text}` and nested variables can't.
    pub(super) fn parse(text: &str, set: &BTreeSet<String>) -> Option<Self> {
        let mut parts = Vec::new();
        let mut literal = String::new();
        let mut rest = text;

        while let Some((before, after)) = rest.split_once('$') {
            literal += before;
            let inner;
            (inner, rest) = match after.strip_prefix('{') {
                Some(braced) => braced.split_once('}')?,
                None => after.split_at(leading_name(after).len()),
            };
            if inner.is_empty() {
                literal.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
                continue;
            }

            let (name, rule) = inner.split_at(leading_name(inner).len());
            let rule = rule.strip_prefix(':').unwrap_or(rule);
            if rule.contains(['$', '{']) || (rule.starts_with('+') && set.contains(name)) {
                return None;
            }
            if set.contains(name) {
                parts.push(Part::Literal(std::mem::take(&mut literal)));
                parts.push(Part::Variable(name.to_owned()));
            } else {
                literal += rule.strip_prefix('-').unwrap_or_default();
            }
        }

        parts.push(Part::Literal(literal + rest));
        (2..=PARTS_MAX).contains(&parts.len()).then_some(Self(parts))
    }

    pub(super) fn variables(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|part| match part {
            Part::Variable(name) => Some(name.as_str()),
            Part::Literal(_) => None,
        })
    }

    /// Finds the values that give one of `texts`, and that agree with those already `known`.
    pub(super) fn solve<'a>(
        &'a self,
        texts: &'a [String],
        known: &Values<'a>,
        budget: &mut Budget,
    ) -> Solution<'a> {
        let values = self.variables().filter_map(|name| Some((name, *known.get(name)?))).collect();
        let mut search = Search { values, solution: Solution::None, budget };
        for text in texts {
            search.step(&self.0, text);
            if search.solution == Solution::Ambiguous {
                break;
            }
        }
        search.solution
    }
}

impl Budget {
    pub(super) fn new() -> Self {
        Self(COMPARED_BYTES_MAX)
    }

    /// Returns `false` once the budget is used up.
    pub(super) fn spend(&mut self, bytes: usize) -> bool {
        self.0 = self.0.saturating_sub(bytes + 1);
        self.0 > 0
    }
}

struct Search<'a, 'b> {
    values: Values<'a>,
    solution: Solution<'a>,
    budget: &'b mut Budget,
}

impl<'a> Search<'a, '_> {
    fn step(&mut self, parts: &'a [Part], text: &'a str) {
        let Some((first, rest)) = parts.split_first() else {
            if text.is_empty() {
                self.record();
            }
            return;
        };
        let expected = match first {
            Part::Literal(literal) => literal.as_str(),
            Part::Variable(name) => match self.values.get(name.as_str()) {
                Some(value) => value,
                None => return self.guess(name, rest, text),
            },
        };

        if !self.budget.spend(expected.len()) {
            self.solution = Solution::Ambiguous;
        } else if let Some(after) = text.strip_prefix(expected) {
            self.step(rest, after);
        }
    }

    fn guess(&mut self, name: &'a str, rest: &'a [Part], text: &'a str) {
        // The last variable can only end where the last literal begins.
        let ends = match rest {
            [Part::Literal(last)] => {
                let end = text.len().saturating_sub(last.len());
                end..=end
            }
            _ => 0..=text.len(),
        };

        for end in ends.filter(|end| text.is_char_boundary(*end)) {
            self.values.insert(name, &text[..end]);
            self.step(rest, &text[end..]);
            if self.solution == Solution::Ambiguous {
                break;
            }
        }
        self.values.remove(name);
    }

    fn record(&mut self) {
        match &self.solution {
            Solution::None => self.solution = Solution::Unique(self.values.clone()),
            Solution::Unique(values) if *values == self.values => {}
            _ => self.solution = Solution::Ambiguous,
        }
    }
}

pub(super) fn leading_name(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
    if text.starts_with(|first: char| first.is_ascii_digit()) { "" } else { &text[..end] }
}

/// The fuzz target. The first line is a template in which `A` and `B` are set, and the rest is the
/// text to match.
pub fn fuzz(bytes: &[u8]) {
    let input = String::from_utf8_lossy(bytes);
    let (template, text) = input.split_once('\n').unwrap_or((&input, ""));
    if let Some(template) = Template::parse(template, &["A", "B"].map(Into::into).into()) {
        template.solve(&[text.to_owned()], &Values::new(), &mut Budget(10_000));
    }
}

/// The search recurses once for each part.
const PARTS_MAX: usize = 129;
/// A few dozen milliseconds of work.
const COMPARED_BYTES_MAX: usize = 4 << 20;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Option<Template> {
        Template::parse(text, &["A", "B"].map(Into::into).into())
    }

    #[test]
    fn only_a_unique_match_gives_values() {
        let template = parse("$$${A:?}:${B:-x}@${HOST:-db}").unwrap();
        let texts = ["$a:b@c@db", "$a:b:c@db", "$a:b@other"].map(|text| [text.to_owned()]);
        let solve = |index: usize, known: &[(&'static str, &'static str)]| {
            template.solve(&texts[index], &known.iter().copied().collect(), &mut Budget::new())
        };

        assert_eq!(solve(0, &[]), Solution::Unique([("A", "a"), ("B", "b@c")].into()));
        assert_eq!(solve(1, &[]), Solution::Ambiguous);
        assert_eq!(solve(1, &[("A", "a")]), Solution::Unique([("A", "a"), ("B", "b:c")].into()));
        assert_eq!(solve(2, &[]), Solution::None);
        assert!(["${A:+x}", "${A:-${B}}", "${A", "$OTHER"].iter().all(|it| parse(it).is_none()));
    }

    #[test]
    fn a_search_that_runs_out_of_budget_gives_no_values() {
        let template = parse("$A$B!").unwrap();
        let texts = ["x".repeat(1_000)];
        assert_eq!(template.solve(&texts, &Values::new(), &mut Budget(999)), Solution::Ambiguous);
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_value_that_is_found_is_the_one_that_compose_put_there(
            text in r"(\$\$|\$\{[ABC](:?-x|:?\?)?\}|\$[ABC]|[:/é1 ]){1,6}",
            a in "[a:/$é]{1,4}",
            b in "[a:/$é]{1,4}",
        ) {
            let real = Values::from([("A", a.as_str()), ("B", b.as_str())]);
            let lookup = |name: &str| real.get(name).map(ToString::to_string);
            let mut expanded = compose::Environment::new();
            let line = format!("X=\"{text}\"");
            let result = compose::dotenv::parse("", &line, &lookup, &mut expanded);

            if let (Ok(()), Some(template)) = (result, parse(&text)) {
                let texts = [expanded["X"].clone()];
                match template.solve(&texts, &Values::new(), &mut Budget::new()) {
                    Solution::Unique(found) => {
                        prop_assert!(found.iter().all(|(name, value)| real[name] == *value));
                    }
                    other => prop_assert_eq!(other, Solution::Ambiguous),
                }
            }
        }
    }
}
