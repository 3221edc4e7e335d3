//! Decides whether a container may start while another one writes to the same directory.

use super::{Audience, DataSharing, Sharing, SharingOrigin};
use crate::{Labels, ServiceMode, ServiceSpec, UpdateOrder, labels, parse_switch};

/// A service, a service of a Compose project, or a container on its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writer {
    /// The name that [`Sharing::peers`] has. A one-off command has that of its service.
    pub name: String,
    pub group: Option<WriterGroup>,
    /// It has the label that shares all of its data.
    pub shares_all: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriterGroup {
    Stack(String),
    Project(String),
}

/// How many of a service's own tasks are meant to write at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OwnTasks {
    #[default]
    Replicas = 0,
    One = 1,
    /// One replica, and beside it a command or the successor that the user has asked for.
    Overlapping = 2,
}

/// A container's claim to the writable data that it mounts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// Identifies the service. A new service with the name of a removed one has another ID.
    pub owner: String,
    pub writer: Writer,
    pub slot: u32,
    pub own_tasks: OwnTasks,
    pub sharing: DataSharing,
    /// The container has been told to stop, or is about to be.
    pub is_leaving: bool,
}

/// Why a container may not start beside a holder of its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Conflict {
    /// The holder is on its way out, so waiting is enough.
    Leaving,
    /// The holder stays until the user removes it, or declares that the data is shared.
    Undeclared,
}

impl Writer {
    #[must_use]
    pub fn of_service(spec: &ServiceSpec) -> Self {
        let parent = spec.labels.get(labels::ONE_OFF).filter(|_| spec.is_one_off());
        Self {
            name: parent.unwrap_or(&spec.name).clone(),
            group: spec.stack().map(|stack| WriterGroup::Stack(stack.to_owned())),
            shares_all: Self::has_label(&spec.labels),
        }
    }

    #[must_use]
    pub fn has_label(labels: &Labels) -> bool {
        labels.get(labels::SHARED_DATA).is_some_and(|value| parse_switch(value) == Some(true))
    }

    #[must_use]
    pub fn is_in_group_of(&self, other: &Self) -> bool {
        self.group.is_some() && self.group == other.group
    }

    /// Either side can declare that the data is shared. Within one stack, only naming the other
    /// service or the label does.
    ///
    /// For example, `plex` and `sonarr` in two stacks both mount `/srv/media`, and may. But if
    /// `sonarr` is renamed in its file, the new service may not write beside the old one.
    #[must_use]
    pub fn may_share(&self, own: &Sharing, other: &Self, theirs: &Sharing) -> bool {
        let is_open = [own, theirs].iter().any(|it| it.audience == Audience::Outsiders);
        let is_unstated = [own, theirs].iter().all(|it| it.origin == SharingOrigin::Unstated);
        self.shares_all
            || other.shares_all
            || self.names(own, other)
            || other.names(theirs, self)
            || is_open && !self.is_in_group_of(other)
            || is_unstated
    }

    /// The services of a Compose project have no names outside it.
    fn names(&self, sharing: &Sharing, other: &Self) -> bool {
        let is_local = |writer: &Self| matches!(writer.group, Some(WriterGroup::Project(_)));
        let is_comparable = self.group == other.group || !is_local(self) && !is_local(other);
        is_comparable && sharing.peers.contains(&other.name)
    }
}

impl OwnTasks {
    #[must_use]
    pub fn of_service(spec: &ServiceSpec) -> Self {
        let mut configs = spec.update.iter().chain(&spec.rollback);
        let overlaps = configs.any(|config| config.order == UpdateOrder::StartFirst)
            || spec.canary().is_some()
            || spec.blue_green().is_some();
        match spec.mode {
            _ if spec.is_one_off() => Self::Overlapping,
            _ if spec.scale_policy().is_some() => Self::Replicas,
            ServiceMode::Replicated(2..) | ServiceMode::ReplicatedJob(_) => Self::Replicas,
            _ if overlaps => Self::Overlapping,
            _ => Self::One,
        }
    }
}

impl Claim {
    /// The claim of a task that has been deleted, or whose service has. Everyone waits for it,
    /// because its name may belong to another service by now.
    #[must_use]
    pub fn abandoned() -> Self {
        Self { is_leaving: true, ..Self::default() }
    }

    /// Compares two claims to one directory. Each side has it through the mount with this source.
    ///
    /// A container waits for a holder that is leaving, unless the two are meant to run side by
    /// side anyway. For example, a database waits for the task of the service that it replaces,
    /// but a web server doesn't wait for another replica, or for the cron job in the same file.
    #[must_use]
    pub fn conflict_with(&self, source: &str, holder: &Self, held: &str) -> Option<Conflict> {
        if self.owner == holder.owner {
            return self.waits_for_own_task(holder).then_some(Conflict::Leaving);
        }

        let unstated = Sharing::default();
        let own = self.sharing.get(source).unwrap_or(&unstated);
        let theirs = holder.sharing.get(held).unwrap_or(&unstated);
        if holder.is_leaving {
            let is_companion = match own.origin {
                SharingOrigin::Files => own.peers.contains(&holder.writer.name),
                SharingOrigin::Unstated => theirs.origin == SharingOrigin::Unstated,
                SharingOrigin::Command => false,
            };
            let runs_beside = is_companion
                && self.writer.is_in_group_of(&holder.writer)
                && self.writer.name != holder.writer.name;
            return (!runs_beside).then_some(Conflict::Leaving);
        }
        (!self.writer.may_share(own, &holder.writer, theirs)).then_some(Conflict::Undeclared)
    }

    fn waits_for_own_task(&self, holder: &Self) -> bool {
        match self.own_tasks {
            OwnTasks::Replicas => holder.is_leaving && holder.slot == self.slot,
            OwnTasks::Overlapping => holder.is_leaving,
            // The managers stop the other task, even if this node hasn't heard so yet.
            OwnTasks::One => holder.is_leaving || holder.own_tasks != OwnTasks::Overlapping,
        }
    }
}
