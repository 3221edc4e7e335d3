//! The choices that a seed makes once: the cluster's shape, and the way each option is set.

use base::IdGenerator;
use clap::ValueEnum;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Shape {
    /// Three managers and two workers, one of them behind NAT
    ThreeManagers,
    /// A single node
    OneNode,
    /// One manager and two workers
    OneManager,
    /// A manager on a VPS, and two workers behind one home router
    VpsAndHome,
}

impl Shape {
    /// Any four consecutive seeds cover all shapes.
    pub(crate) fn of_seed(seed: u64) -> Self {
        let all = Self::value_variants();
        all[(seed % all.len() as u64) as usize]
    }

    pub(crate) fn nodes(self) -> usize {
        match self {
            Self::ThreeManagers => 5,
            Self::OneNode => 1,
            Self::OneManager | Self::VpsAndHome => 3,
        }
    }

    /// The managers are the first nodes.
    pub(crate) fn managers(self) -> usize {
        if self.has_spare_managers() { 3 } else { 1 }
    }

    /// The nodes behind NAT are the last ones.
    pub(crate) fn home_nodes(self) -> usize {
        match self {
            Self::ThreeManagers => 1,
            Self::VpsAndHome => 2,
            Self::OneNode | Self::OneManager => 0,
        }
    }

    pub(crate) fn has_spare_managers(self) -> bool {
        self == Self::ThreeManagers
    }

    pub(crate) fn has_workers(self) -> bool {
        self.nodes() > 1
    }

    pub(crate) fn has_lone_manager(self) -> bool {
        self.has_workers() && !self.has_spare_managers()
    }

    pub(crate) fn has_nat(self) -> bool {
        self.home_nodes() > 0
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub shape: Shape,
    /// The volume gets its labels from `volume create` instead of the stack file.
    pub has_external_volume: bool,
    pub max_loss_secs: u64,
    pub database_endpoint_mode: &'static str,
    pub web_update_order: &'static str,
    pub has_health_checks: bool,
    pub has_autolock: bool,
    /// Otherwise the web tier opens a database connection for each request.
    pub has_pool: bool,
}

impl Plan {
    pub(crate) fn new(shape: Shape, random: &mut IdGenerator) -> Self {
        let mut one_in = |count| random.random_below(count) == 0;
        Self {
            shape,
            has_external_volume: one_in(2),
            max_loss_secs: if one_in(3) { 15 } else { 30 },
            database_endpoint_mode: if one_in(3) { "dnsrr" } else { "vip" },
            web_update_order: if one_in(3) { "stop-first" } else { "start-first" },
            has_health_checks: one_in(2),
            has_autolock: one_in(4),
            has_pool: !one_in(5),
        }
    }
}
