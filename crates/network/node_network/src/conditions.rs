//! Merges the data path's conditions into the node's other conditions.

use types::{ConditionCode, NodeCondition};

/// The conditions that the data path reports.
pub(crate) const DATA_PATH_CONDITIONS: &[ConditionCode] = &[
    ConditionCode::PortTaken,
    ConditionCode::FirewallDrops,
    ConditionCode::PortClosed,
    ConditionCode::PortDropped,
    ConditionCode::FirewallBypassed,
    ConditionCode::ConntrackFull,
    ConditionCode::ClearText,
    ConditionCode::NetworkFailed,
];

/// Replaces the conditions that have these codes with `found`, and returns whether anything
/// changed.
pub fn set_conditions(
    known: &mut Vec<NodeCondition>,
    codes: &[ConditionCode],
    found: Vec<NodeCondition>,
) -> bool {
    let mut new: Vec<NodeCondition> =
        known.iter().filter(|item| !codes.contains(&item.code)).cloned().collect();
    new.extend(found);
    new.sort();
    let changed = *known != new;
    *known = new;
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_conditions_are_kept() {
        let of = |code, message: &str| NodeCondition::new(code, message);
        let mut known = vec![of(ConditionCode::DiskFull, "full")];
        let taken = vec![of(ConditionCode::PortTaken, "tcp 80")];
        assert!(set_conditions(&mut known, DATA_PATH_CONDITIONS, taken.clone()));
        assert!(!set_conditions(&mut known, DATA_PATH_CONDITIONS, taken));
        assert_eq!(known.len(), 2);
        assert!(set_conditions(&mut known, &[ConditionCode::DiskFull], Vec::new()));
        assert_eq!(known[0].code, ConditionCode::PortTaken);
    }
}
