//! A container outside any service. It mounts the world's data, is slow to stop, and isn't
//! restarted.

use base::Timestamp;
use types::labels::{COMPOSE_HASH, COMPOSE_PROJECT, COMPOSE_SERVICE};
use types::writable_data::{Audience, Claim, Conflict, Sharing, SharingOrigin};
use types::{ContainerSpec, Labels, Mount};

use super::{Container, Happening, Host, KILLED_BY_SIGTERM, Power, SLOW_STOP};
use crate::checker::company::ContainerKind;

const PROJECT: &str = "project";

#[derive(Clone, Debug)]
pub(crate) struct Standalone {
    pub number: u32,
    pub kind: ContainerKind,
    pub(super) claim: Claim,
    container: Container,
}

impl Standalone {
    pub(crate) fn new(number: u32, kind: ContainerKind, mount: Mount) -> Self {
        let claim = match kind {
            ContainerKind::Run => claim_of_command(number, mount),
            ContainerKind::ComposeProject => claim_of_project(mount),
        };
        Self { number, kind, claim, container: Container::Created }
    }

    pub(crate) const fn is_live(&self) -> bool {
        !matches!(self.container, Container::Created)
    }

    pub(crate) const fn is_exiting(&self) -> bool {
        self.exits_at().is_some()
    }

    pub(super) const fn exits_at(&self) -> Option<Timestamp> {
        match self.container {
            Container::Stopping { until, .. } => Some(until),
            _ => None,
        }
    }
}

impl Host {
    pub(crate) fn stop_standalone(&mut self, now: Timestamp) {
        self.standalone.take_if(|it| !it.is_live());
        if let Some(standalone) = &mut self.standalone {
            standalone.container = Container::Stopping { since: now, until: now + SLOW_STOP };
        }
    }

    /// Starts the container or lets it exit, if it is time.
    pub(crate) fn step_standalone(&mut self, now: Timestamp) -> Option<(u32, Happening)> {
        let standalone = self.standalone.as_ref()?;
        let number = standalone.number;
        if standalone.exits_at().is_some_and(|at| at <= now) {
            self.standalone = None;
            return Some((number, Happening::Exited(KILLED_BY_SIGTERM)));
        }
        if standalone.is_live() || self.power != Power::On {
            return None;
        }

        match self.conflict(&standalone.claim) {
            Some(Conflict::Leaving) => None,
            Some(Conflict::Undeclared) => {
                self.standalone = None;
                Some((number, Happening::Rejected("its data is held")))
            }
            None => {
                self.standalone.as_mut()?.container = Container::Running { since: now };
                Some((number, Happening::Started))
            }
        }
    }
}

fn claim_of_command(number: u32, mount: Mount) -> Claim {
    let origin = SharingOrigin::Command;
    let sharing = Sharing { origin, audience: Audience::Outsiders, ..Sharing::default() };
    let sharing = [(mount.source, sharing)].into();
    Claim { owner: format!("container {number}"), sharing, ..Claim::default() }
}

/// The project's file defines the volume, or names the directory by its absolute path.
fn claim_of_project(mount: Mount) -> Claim {
    let labels = [(COMPOSE_PROJECT, PROJECT), (COMPOSE_SERVICE, "db"), (COMPOSE_HASH, "1")];
    let labels = Labels::from(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let source = mount.source.clone();
    let spec = ContainerSpec { mounts: vec![mount], ..ContainerSpec::default() };
    let data = spec.writable_data("", 1).next().unwrap();
    Claim::of_compose_container(&labels, [(source.as_str(), &data.name, &labels)]).unwrap()
}
