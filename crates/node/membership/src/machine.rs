//! Notices that this node's data directory has been started on another machine.
//!
//! That may be a copy whose original is only cut off, and both would write to a replicated volume.
//! So the node holds no volume lease until someone confirms the move. For example, nothing changes
//! on a host without a UUID, or on one that only has a new address.

use std::fs;
use std::sync::Arc;

use anyhow::Result;
use types::{ConditionCode, Fault, NodeCondition};

use crate::{Membership, internal};

const HARDWARE_UUID: &str = "/sys/class/dmi/id/product_uuid";
const RECORD: &str = "machine-uuid";

impl Membership {
    /// Runs before the agent starts.
    pub(super) fn check_machine(&self) {
        let recorded = read_uuid(self.dir.path().join(RECORD));
        let moved =
            recorded.as_ref().zip(read_uuid(HARDWARE_UUID)).filter(|(old, new)| *old != new);
        let condition = moved.map(|(old, new)| {
            let message = format!(
                "its disk was in the machine {old} and is now in {new}, so it runs no task with a \
                 replicated volume"
            );
            tracing::warn!("{message}: if it has moved, run `shoal swarm confirm-host`");
            NodeCondition::new(ConditionCode::OtherMachine, message)
        });
        self.set_condition(ConditionCode::OtherMachine, condition);

        if recorded.is_none()
            && let Err(error) = self.record_machine()
        {
            tracing::warn!(error = format!("{error:#}"), "cannot record this machine's UUID");
        }
    }

    pub(super) fn record_machine(&self) -> Result<()> {
        let Some(uuid) = read_uuid(HARDWARE_UUID) else { return Ok(()) };
        Ok(pki::write_atomic(&self.dir.path().join(RECORD), uuid.as_bytes(), 0o600)?)
    }

    /// `swarm confirm-host`. Containers keep running.
    pub async fn confirm_machine(self: &Arc<Self>) -> Result<(), Fault> {
        let mut active = self.change().await;
        if active.locked {
            return Err(crate::unlock::fault());
        }
        let member = active.member.as_ref().ok_or_else(interfaces::membership::not_a_member)?;
        let settings = member.settings.clone();
        if !self.has_condition(ConditionCode::OtherMachine) {
            return Ok(());
        }

        self.record_machine().map_err(|error| internal(&error))?;
        self.restart(&mut active, settings).await.map_err(|error| internal(&error))
    }
}

fn read_uuid(path: impl AsRef<std::path::Path>) -> Option<String> {
    parse_uuid(&fs::read_to_string(path).ok()?)
}

/// Firmware without a UUID reports all zeros or all ones.
fn parse_uuid(text: &str) -> Option<String> {
    let text = text.trim().to_ascii_lowercase();
    let number = u128::from_str_radix(&text.replace('-', ""), 16).ok()?;
    (text.len() == 36 && number != 0 && number != u128::MAX).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_real_uuid_identifies_a_machine() {
        let uuid = "4c4c4544-0050-3510-8052-b7c04f4e4b32";
        assert_eq!(parse_uuid(&format!("{}\n", uuid.to_uppercase())).as_deref(), Some(uuid));

        let filled = |digit: &str| uuid.replace(|it: char| it != '-', digit);
        for text in ["", "Not Settable", &uuid[..20], &filled("0"), &filled("f")] {
            assert_eq!(parse_uuid(text), None, "{text}");
        }
    }
}
