//! Sets the addresses, routes and routing rules inside a container's namespace.
//!
//! As in Docker, a standalone container may change all of these, for example to start a VPN or to
//! cut itself off. Shoal touches them again only when its own plan for the container changes.

use std::io;

use linux_net::route::{self, Link, V4, V6};
use linux_net::source_rule::{SourceRule, add_source_rule, delete_source_rule};
use netplan::{DesiredState, LocalContainer, MacAddress, RouteKey, link};

use crate::namespace::container::{self, Interface};
use crate::namespace::handle::NamespaceHandle;
use crate::state::DataPathState;

/// What a container's namespace holds, apart from the links that were just created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NamespaceState {
    /// Nothing.
    New,
    /// Neither addresses nor routes.
    Empty,
    /// Whatever it held before, and new links.
    Extended,
    /// Whatever it held before.
    Unchanged,
}

/// Who decides on the name and state of a link's end inside the container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FarEnd {
    Ours,
    /// The container may rename it, move it or take it down.
    Users,
}

impl FarEnd {
    /// Returns `true` if a veth pair with this end in the container needs no repair.
    pub(crate) fn accepts(self, far: Option<&Link>) -> bool {
        self == Self::Users || far.is_some_and(|link| link.up)
    }

    /// Like [`Self::accepts`], for a routed link. The node's end sends to this address only.
    pub(super) fn accepts_with_mac(self, far: Option<&Link>, mac: MacAddress) -> bool {
        self.accepts(far.filter(|link| link.mac == mac))
    }

    /// The resolver listens on the loopback interface, which is among `links`.
    pub(super) fn restore_loopback(
        self,
        links: &[Link],
        inside: &mut NamespaceHandle,
    ) -> io::Result<()> {
        match links.iter().find(|it| it.name == link::LOOPBACK) {
            Some(loopback) if !self.accepts(Some(loopback)) => {
                inside.route.request(route::set_up(loopback.index))
            }
            _ => Ok(()),
        }
    }
}

/// The planned configuration of a container's namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct InsidePlan {
    wanted: DesiredState,
    rules: Vec<SourceRule>,
}

impl DataPathState {
    /// Configures a container's namespace, and returns the number of differences.
    pub(super) fn configure(
        &mut self,
        id: &str,
        container: &LocalContainer,
        inside: &mut NamespaceHandle,
        state: NamespaceState,
    ) -> io::Result<usize> {
        let plan = self.plan_inside(container);
        if !container.standalone {
            return plan.apply(inside, state);
        }
        // The empty plan stays if this fails, so that the next repair tries again.
        let applied = self.applied.insert(id.to_owned(), InsidePlan::default());
        let is_applied = applied.is_none_or(|applied| applied == plan);
        let differing = match state == NamespaceState::Unchanged && is_applied {
            true => 0,
            false => plan.apply(inside, state)?,
        };
        self.applied.insert(id.to_owned(), plan);
        Ok(differing)
    }

    /// Call this before a standalone container's plan changes. An earlier daemon may have applied
    /// the current one.
    pub(crate) fn remember_inside(&mut self, id: &str, container: &LocalContainer) {
        let plan = self.plan_inside(container);
        self.applied.entry(id.to_owned()).or_insert(plan);
    }

    fn plan_inside(&self, container: &LocalContainer) -> InsidePlan {
        let interfaces = self.interfaces(container).into_iter().map(|(_, interface)| interface);
        let interfaces: Vec<Interface> = interfaces.collect();
        let (mut wanted, mut rules) =
            container::desired_state(&interfaces, container.outward, self.host_info.has_v6_route);

        // A standalone container marks these replies instead.
        let has_ports = self.is_on_ingress(container) || !container.host_ports.is_empty();
        if has_ports && !container.standalone {
            container::route_replies_through_mesh(&interfaces, &mut wanted, &mut rules);
        }
        InsidePlan { wanted, rules }
    }
}

impl InsidePlan {
    fn apply(&self, inside: &mut NamespaceHandle, state: NamespaceState) -> io::Result<usize> {
        let Self { wanted, rules } = self;
        if state == NamespaceState::New {
            let rules = rules.iter().map(add_source_rule).collect();
            return inside.apply_after(rules, &container::additions(wanted)).map(|()| 0);
        }
        for family in [V4, V6] {
            let wanted: Vec<&SourceRule> =
                rules.iter().filter(|rule| route::family_of(rule.source) == family).collect();
            if state == NamespaceState::Empty && wanted.is_empty() {
                continue;
            }
            let there = inside.route.source_rules(family)?;
            let gone = there.iter().filter(|rule| !wanted.contains(rule)).map(delete_source_rule);
            inside.route.batch(gone.collect(), route::ABSENT)?;
            let missing = wanted.iter().filter(|rule| !there.contains(rule));
            let missing = missing.map(|rule| add_source_rule(rule));
            inside.route.batch(missing.collect(), route::PRESENT)?;
        }
        if state == NamespaceState::Empty {
            return inside.apply(&container::additions(wanted)).map(|()| 0);
        }
        // Leave alone whatever the container added itself. Replacing its default route would send
        // the traffic of a VPN around its tunnel.
        let mut wanted = wanted.clone();
        for family in [V4, V6] {
            for route in inside.route.routes(family)? {
                if route.net.prefix_len() == 0 && route.protocol != route::PROTOCOL {
                    wanted.routes.remove(&RouteKey { table: route.table, net: route.net });
                }
            }
        }
        inside.repair(&wanted, netplan::SurplusPolicy::Keep)
    }
}
