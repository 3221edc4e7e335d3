//! Generates an underlay, services and events from a seed.

use integration::steps::faults::below;

pub(super) const NODES: [usize; 3] = [1, 2, 3];

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Scenario {
    pub underlay: Underlay,
    pub overlays: [Overlay; 2],
    pub services: Vec<Service>,
    /// Those of the second and the third node. A deploy needs one node that opens its ports.
    pub firewalls: [Firewall; 2],
    pub events: Vec<Event>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Underlay {
    pub families: Families,
    /// They differ only if the nodes are routed, because one Ethernet segment has one MTU.
    pub mtus: [u32; 3],
    pub is_routed: bool,
    pub advertises_second_address: bool,
    /// The node that has another uplink, with its own routing table.
    pub second_uplink: Option<usize>,
    pub has_clients_in_pools: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Families {
    Both,
    V4,
    V6,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Overlay {
    Plain,
    Encrypted,
    Internal,
}

/// It serves and publishes the same ports over TCP and UDP.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Service {
    pub overlay: usize,
    pub ports: Ports,
    pub is_dnsrr: bool,
    pub published: u16,
    pub target: u16,
    pub list: List,
}

/// Whom a service's list of allowed sources names.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum List {
    None,
    Anyone,
    FirstClient,
    Stranger,
}

/// What a host's firewall does with the published ports.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Firewall {
    None,
    Closed,
    AdmitsFirstClient,
    BansFirstClient,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Ports {
    None,
    Mesh,
    Host,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Event {
    Update {
        service: usize,
        is_start_first: bool,
    },
    ChangeTarget {
        service: usize,
    },
    /// The new version can't start, so the update pauses with the old tasks running.
    FailedChangeOfTarget {
        service: usize,
    },
    /// The same, for a version that changes the service's networks or drops its alias.
    FailedChangeOfNetworks {
        service: usize,
        change: NetworkChange,
    },
    ChangePublished {
        service: usize,
    },
    ScaleToZero {
        service: usize,
    },
    Recreate {
        service: usize,
    },
    ChangeList {
        service: usize,
        list: List,
    },
    /// The second node loses its power, and its firewall is loaded before its daemon starts.
    Boot,
    Drain {
        node: usize,
    },
    RestartDaemon {
        node: usize,
    },
    Damage {
        node: usize,
        damage: Damage,
    },
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum NetworkChange {
    Add,
    Replace,
    RemoveAlias,
}

/// A change to the host's firewall, or to its link to the mesh.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Damage {
    Rules,
    Link,
    Routes,
    MacAddress,
    Mtu,
    Forwarding,
}

struct Dice(u64);

impl Dice {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[below(&mut self.0, choices.len() as u64) as usize]
    }

    fn flip(&mut self) -> bool {
        self.pick(&[false, true])
    }

    fn underlay(&mut self) -> Underlay {
        let is_routed = self.flip();
        let mtus = NODES.map(|_| self.pick(&[1280, 1340, 1420, 1500, 1500, 9000]));
        Underlay {
            families: self.pick(&[Families::Both, Families::V4, Families::V6]),
            mtus: if is_routed { mtus } else { [mtus[0]; 3] },
            is_routed,
            advertises_second_address: self.flip(),
            second_uplink: self.flip().then(|| self.pick(&NODES)),
            has_clients_in_pools: self.flip(),
        }
    }

    fn service(&mut self, number: u16) -> Service {
        let ports = self.pick(&[Ports::None, Ports::Mesh, Ports::Mesh, Ports::Host]);
        let published = 8000 + 100 * number;
        Service {
            overlay: self.pick(&[0, 1]),
            ports,
            is_dnsrr: ports != Ports::Mesh && self.flip(),
            published,
            target: self.pick(&[80, published]),
            list: List::None,
        }
    }

    fn restrict(&mut self, scenario: &mut Scenario) {
        use Firewall::{AdmitsFirstClient, BansFirstClient, Closed};
        let lists = [List::None, List::None, List::Anyone, List::FirstClient, List::Stranger];
        for service in &mut scenario.services {
            service.list = self.pick(&lists);
        }
        let firewalls = [Firewall::None, Closed, AdmitsFirstClient, BansFirstClient];
        scenario.firewalls = [self.pick(&firewalls), self.pick(&firewalls)];

        let change = Event::ChangeList { service: self.pick(&[0, 1, 2]), list: self.pick(&lists) };
        let reload = Event::Damage { node: self.pick(&NODES), damage: Damage::Rules };
        scenario.events.push(self.pick(&[change, reload, Event::Boot]));
    }

    fn event(&mut self) -> Event {
        use Damage::{Forwarding, Link, MacAddress, Mtu, Routes, Rules};
        let service = self.pick(&[0, 1, 2]);
        let node = self.pick(&NODES);
        let damage = self.pick(&[Rules, Link, Routes, MacAddress, Mtu, Forwarding]);
        let change =
            self.pick(&[NetworkChange::Add, NetworkChange::Replace, NetworkChange::RemoveAlias]);
        self.pick(&[
            Event::Update { service, is_start_first: false },
            Event::Update { service, is_start_first: true },
            Event::ChangeTarget { service },
            Event::FailedChangeOfTarget { service },
            Event::FailedChangeOfNetworks { service, change },
            Event::ChangePublished { service },
            Event::ScaleToZero { service },
            Event::Recreate { service },
            Event::Drain { node },
            Event::RestartDaemon { node },
            Event::Damage { node, damage },
        ])
    }
}

impl Scenario {
    pub(super) fn generate(seed: u64) -> Self {
        // Neighboring seeds would otherwise begin with related numbers.
        let mut dice = Dice(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29));
        let kinds = [Overlay::Plain, Overlay::Encrypted, Overlay::Internal];
        let mut scenario = Self {
            underlay: dice.underlay(),
            overlays: [dice.pick(&kinds), dice.pick(&kinds)],
            services: (0..3).map(|number| dice.service(number)).collect(),
            firewalls: [Firewall::None; 2],
            events: (0..3).map(|_| dice.event()).collect(),
        };
        dice.restrict(&mut scenario);
        scenario
    }

    pub(super) fn firewall_of(&self, node: usize) -> Firewall {
        node.checked_sub(2).map_or(Firewall::None, |index| self.firewalls[index])
    }

    /// Returns the scenarios that lack one thing, with the largest steps first.
    pub(super) fn simplifications(&self) -> Vec<Self> {
        let changes: [fn(&mut Self); 11] = [
            |it| it.events.clear(),
            |it| it.firewalls = [Firewall::None; 2],
            |it| it.services.iter_mut().for_each(|service| service.list = List::None),
            |it| it.underlay.second_uplink = None,
            |it| it.underlay.has_clients_in_pools = false,
            |it| it.underlay.advertises_second_address = false,
            |it| it.underlay.families = Families::V4,
            |it| it.underlay.mtus = [1500; 3],
            |it| it.underlay.is_routed &= it.underlay.mtus != [1500; 3],
            |it| it.overlays = [Overlay::Plain; 2],
            |it| {
                it.services.pop();
                it.events.retain(|event| event.service() != Some(it.services.len()));
            },
        ];
        let changed = |change: &dyn Fn(&mut Self)| {
            let mut scenario = self.clone();
            change(&mut scenario);
            scenario
        };

        let shorter = (0..self.events.len()).map(|at| changed(&|it| _ = it.events.remove(at)));
        changes
            .iter()
            .map(|change| changed(change))
            .chain(shorter)
            .filter(|it| it != self)
            .collect()
    }
}

impl Event {
    pub(super) fn service(self) -> Option<usize> {
        match self {
            Self::Update { service, .. }
            | Self::ChangeTarget { service }
            | Self::FailedChangeOfTarget { service }
            | Self::FailedChangeOfNetworks { service, .. }
            | Self::ChangePublished { service }
            | Self::ScaleToZero { service }
            | Self::ChangeList { service, .. }
            | Self::Recreate { service } => Some(service),
            Self::Boot | Self::Drain { .. } | Self::RestartDaemon { .. } | Self::Damage { .. } => {
                None
            }
        }
    }
}
