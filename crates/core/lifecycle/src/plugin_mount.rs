//! Decides what to tell a volume plugin next, from the record of what it has been told so far.
//!
//! `Mount` and `Unmount` are not idempotent, and one lost `Unmount` can block a volume for good. An
//! ID is therefore recorded before its `Mount` is sent, and stays until an `Unmount` has succeeded.
//! A node has at most one live mount of a volume, however many containers use it.

use serde::{Deserialize, Serialize};

/// What a plugin has been told about one volume on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MountRecord {
    pub live: Option<LiveMount>,
    /// IDs that the plugin may or may not have mounted, oldest first.
    pub in_doubt: Vec<String>,
}

/// A `Mount` that the plugin has confirmed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveMount {
    pub id: String,
    /// The path that the plugin returned.
    pub path: String,
    /// The kernel's ID of the boot in which it was mounted.
    pub boot: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MountStep {
    /// Stop using the live mount, and call [`MountRecord::retire`].
    Retire,
    /// Send `Unmount` for this ID.
    Unmount(String),
    /// Call [`MountRecord::doubt`] with a new ID, and send `Mount`.
    Mount,
    Done,
}

impl MountRecord {
    /// Returns the next step. `rejected` holds the IDs whose `Unmount` has just failed.
    #[must_use]
    pub fn decide(&self, has_users: bool, boot: &str, rejected: &[String]) -> MountStep {
        match &self.live {
            // Some plugins count calls and ignore IDs, so none is unmounted under a user.
            Some(live) if has_users && live.boot == boot => MountStep::Done,
            Some(_) => MountStep::Retire,
            None => match self.in_doubt.iter().find(|id| !rejected.contains(id)) {
                Some(id) => MountStep::Unmount(id.clone()),
                None if has_users => MountStep::Mount,
                None => MountStep::Done,
            },
        }
    }

    /// Marks the live mount as due to be unmounted.
    pub fn retire(&mut self) {
        if let Some(live) = self.live.take() {
            self.doubt(live.id);
        }
    }

    pub fn doubt(&mut self, id: String) {
        if self.in_doubt.len() == IN_DOUBT_MAX {
            self.in_doubt.remove(0);
        }
        self.in_doubt.push(id);
    }

    /// Notes that the plugin certainly has no mount with this ID.
    pub fn forget(&mut self, id: &str) {
        self.in_doubt.retain(|other| other != id);
    }

    pub fn confirm(&mut self, live: LiveMount) {
        self.forget(&live.id);
        self.live = Some(live);
    }
}

/// A plugin rejects an ID that it never mounted for ever, so old ones have to be dropped.
const IN_DOUBT_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn mounted() -> MountRecord {
        let mut record = MountRecord::default();
        record.doubt("a".into());
        record.confirm(LiveMount { id: "a".into(), path: "/m".into(), boot: "1".into() });
        record
    }

    #[test]
    fn a_mount_lasts_as_long_as_its_users_and_its_boot() {
        assert_eq!(MountRecord::default().decide(true, "1", &[]), MountStep::Mount);
        assert_eq!(MountRecord::default().decide(false, "1", &[]), MountStep::Done);
        assert_eq!(mounted().decide(true, "1", &[]), MountStep::Done);
        assert_eq!(mounted().decide(false, "1", &[]), MountStep::Retire);
        assert_eq!(mounted().decide(true, "2", &[]), MountStep::Retire);
    }

    #[test]
    fn an_id_in_doubt_is_unmounted_before_a_new_mount_but_never_under_a_user() {
        let mut record = mounted();
        record.doubt("b".into());
        assert_eq!(record.decide(true, "1", &[]), MountStep::Done);
        record.retire();
        assert_eq!(record.decide(true, "1", &[]), MountStep::Unmount("b".into()));
        assert_eq!(record.decide(true, "1", &["b".into()]), MountStep::Unmount("a".into()));
        record.forget("a");
        assert_eq!(record.decide(true, "1", &["b".into()]), MountStep::Mount);
    }

    #[test]
    fn only_the_latest_ids_are_kept() {
        let mut record = MountRecord::default();
        (0..20).for_each(|id| record.doubt(id.to_string()));
        assert_eq!((record.in_doubt.len(), record.in_doubt[0].as_str()), (IN_DOUBT_MAX, "4"));
    }
}
