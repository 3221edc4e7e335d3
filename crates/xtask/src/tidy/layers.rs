//! Checks that the directories under `crates/` form the layers that `ARCHITECTURE.md` draws.
//!
//! The diagram itself is the rule. A crate may use its own directory and those in lower rows, which
//! leaves no room for a cycle between directories.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

/// The row of each directory in the diagram. Lower layers have higher numbers.
#[derive(Debug)]
pub(super) struct Layers(BTreeMap<String, usize>);

impl Layers {
    /// Reads the names that end with a slash from the code block after `<!-- tidy: layers -->`.
    pub(super) fn parse(text: &str) -> Result<Self> {
        let after_marker = text.lines().skip_while(|line| *line != MARKER);
        let diagram = after_marker.take_while(|line| *line != "```");

        let mut rows = BTreeMap::new();
        for (row, line) in diagram.enumerate() {
            let names = line.split_whitespace().filter_map(|word| word.strip_suffix('/'));
            rows.extend(names.map(|name| (name.to_owned(), row)));
        }

        ensure!(!rows.is_empty(), "ARCHITECTURE.md has no diagram after {MARKER}");
        Ok(Self(rows))
    }

    /// Checks a dependency between two crates, given as paths such as `core/state`.
    pub(super) fn violation(&self, from: &str, to: &str) -> Option<String> {
        let [user, used] = [from, to].map(|place| place.split('/').next().unwrap_or(place));
        if user == used || TOOLS.contains(&user) || TOOLS.contains(&used) {
            return None;
        }

        match (self.0.get(user), self.0.get(used)) {
            (Some(upper), Some(lower)) if upper < lower => None,
            _ => Some(format!(
                "{from} may not depend on {to}: the diagram in ARCHITECTURE.md doesn't show \
                 {used}/ below {user}/"
            )),
        }
    }
}

const MARKER: &str = "<!-- tidy: layers -->";
/// These aren't part of the product. The table of directions says who may use them.
const TOOLS: [&str; 3] = ["test", "tests", "xtask"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dependencies_that_point_down_are_allowed() {
        let text = "<!-- tidy: layers -->\n\n```text\n│ node/ │\n│ images/ │ network/ │\n```\nnew/";
        let layers = Layers::parse(text).unwrap();
        let is_allowed = |from, to| layers.violation(from, to).is_none();

        assert!(is_allowed("node/agent", "images/registry"));
        assert!(is_allowed("node/wiring", "node/agent"));
        assert!(is_allowed("test/sim", "node/agent"));
        assert!(!is_allowed("images/registry", "node/agent"));
        assert!(!is_allowed("images/registry", "network/netd"));
        assert!(!is_allowed("node/agent", "new/thing"));
        assert!(Layers::parse("no diagram").is_err());
    }
}
