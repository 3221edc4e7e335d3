//! Keeps the rules of released format levels away from the code that decides.

use std::path::Path;

use super::Finding;

/// The crates that apply and validate log entries.
const ALLOWED: [&str; 2] = ["crates/core/types", "crates/core/state"];

pub(super) fn check(file: &Path, text: &str) -> Option<Finding> {
    if ALLOWED.iter().any(|dir| file.starts_with(dir)) {
        return None;
    }
    let line = text.lines().position(|line| line.contains(concat!("replay::", "Gate")))?;
    let advice = "only `apply` may ask for the rules of old format levels: use `types::Feature`";
    Some(Finding::at(file, line + 1, advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_state_machine_may_use_a_gate() {
        let text = concat!("use types::replay::", "Gate;");
        assert!(check(Path::new("crates/core/scheduler/src/lib.rs"), text).is_some());
        assert_eq!(check(Path::new("crates/core/state/src/apply.rs"), text), None);
    }
}
