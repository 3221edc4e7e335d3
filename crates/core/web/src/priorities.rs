//! Lists the routes that compete for each host, in the order in which the proxy tries them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use types::web::{
    ANY_HOST, EntryPoints, Middleware, ProxyRoute, RouteTarget, WebRoute, host_matches,
};

use crate::catalog::is_shared;
use crate::plan::Owner;

/// The most routes that a host gets from rules that don't name it.
const COPIES_PER_HOST_MAX: usize = 32;
/// A host gets no further copies once they have this size, because every node is sent all of them.
const COPIED_BYTES_MAX: usize = 32 << 10;

pub(crate) type Hosts<'a> = BTreeMap<String, Vec<Candidate<'a>>>;

#[derive(Clone)]
pub(crate) struct Candidate<'a> {
    /// `None` for a router from Traefik's file.
    pub owner: Option<Owner<'a>>,
    pub wanted: &'a WebRoute,
    pub route: ProxyRoute,
    /// Its rule matches this host without naming it.
    pub is_copy: bool,
    /// The size of the route if it is a copy, and otherwise 0.
    pub copied_bytes: usize,
}

impl Candidate<'_> {
    pub(crate) fn priority(&self) -> Option<i64> {
        self.wanted.router.as_ref()?.priority
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.route.target == RouteTarget::Blocked
    }

    pub(crate) fn restricts(&self) -> bool {
        matches!(self.route.target, RouteTarget::Blocked | RouteTarget::Noop)
            || self.route.client_ca.is_some()
            || self.route.middlewares.iter().any(Middleware::restricts)
    }

    pub(crate) fn block(&mut self) {
        self.route.target = RouteTarget::Blocked;
        self.route.middlewares.clear();
    }

    /// A stack may belong to a deploy token, which must not take or block the names of others.
    pub(crate) fn confined_to(&self) -> Option<&str> {
        self.owner.filter(|owner| !is_shared(owner.spec))?.spec.stack()
    }

    fn may_affect(&self, other: &Self) -> bool {
        let theirs = other.owner.and_then(|owner| owner.spec.stack());
        other.is_copy || self.confined_to().is_none_or(|stack| theirs == Some(stack))
    }

    /// Returns `true` if it comes first for some of the requests that the other route would serve.
    pub(crate) fn outranks(&self, other: &Self) -> bool {
        let own = &self.route;
        let theirs = &other.route;
        let competes = match own.options.entry_points {
            EntryPoints::Plain => theirs.options.allows_http,
            EntryPoints::Tls => theirs.options.entry_points != EntryPoints::Plain,
            EntryPoints::Both => true,
        };
        competes
            && other.priority().is_some()
            && self.priority() >= other.priority()
            && (own.path.starts_with(&theirs.path) || theirs.path.starts_with(&own.path))
    }
}

/// Copies a route to the hosts with Traefik routers that its rule may match. Returns the routes
/// that had to be blocked instead.
pub(crate) fn spread<'a>(source: &Candidate<'a>, hosts: &mut Hosts<'a>) -> Vec<Candidate<'a>> {
    let pattern = source.route.host.as_str();
    // A stack's regular expressions must not cost time for every name in the cluster.
    let reachable = hosts.iter().filter(|(host, list)| match pattern {
        ANY_HOST => list.iter().any(|it| !it.is_copy && source.may_affect(it)),
        _ => host_matches(pattern, host),
    });
    let names: Vec<_> = reachable.map(|(host, _)| host.as_str()).collect();
    let verdicts = source.route.rule.as_ref().map(|rule| rule.verdicts(&names)).unwrap_or_default();
    let matching =
        names.iter().enumerate().filter(|(at, _)| verdicts.get(*at) != Some(&Some(false)));
    let matching: Vec<String> = matching.map(|(_, name)| (*name).to_owned()).collect();

    let copied_bytes = source.route.to_json().len();
    let mut blocked = Vec::new();
    for host in matching {
        let wildcard = host.split_once('.').and_then(|(_, rest)| hosts.get(&format!("*.{rest}")));
        let owns_wildcard = wildcard.into_iter().flatten().all(|it| source.may_affect(it));
        let Some(list) = hosts.get_mut(&host) else { continue };
        let is_listed = |it: &Candidate<'_>| {
            it.route.router == source.route.router && it.route.path == source.route.path
        };
        if list.iter().any(is_listed) || list.iter().all(|it| it.wanted.router.is_none()) {
            continue;
        }

        let has_room = list.iter().filter(|it| it.is_copy).count() < COPIES_PER_HOST_MAX
            && list.iter().map(|it| it.copied_bytes).sum::<usize>() < COPIED_BYTES_MAX;
        let owns_host = owns_wildcard && list.iter().all(|it| source.may_affect(it));
        if has_room && owns_host {
            let route = ProxyRoute { host, ..source.route.clone() };
            list.push(Candidate {
                owner: source.owner,
                wanted: source.wanted,
                route,
                is_copy: true,
                copied_bytes,
            });
        } else if source.restricts() {
            // Unlike a rule without a host, a wildcard was checked when its service was deployed.
            let is_bypass = |it: &Candidate<'a>| {
                source.outranks(it)
                    && (owns_host || !it.is_copy)
                    && (pattern != ANY_HOST || source.may_affect(it))
            };
            for other in list.iter_mut().filter(|it| is_bypass(it)) {
                other.block();
                blocked.push(other.clone());
            }
        }
    }
    blocked
}

/// Sorts one host's routes, and gives them their ranks.
pub(crate) fn rank(list: Vec<Candidate<'_>>) -> Vec<Candidate<'_>> {
    if list.iter().all(|it| it.wanted.router.is_none()) {
        return list;
    }

    let (mut sorted, mut by_path): (Vec<_>, Vec<_>) =
        list.into_iter().partition(|it| it.priority().is_some());
    // Traefik doesn't define the order of a tie, so the strictest route gets the request.
    sorted.sort_by_key(|it| Reverse((it.priority(), it.is_blocked(), it.restricts())));
    by_path.sort_by_key(|it| Reverse(it.route.path.len()));
    for new in by_path {
        let comes_first = |it: &Candidate<'_>| {
            it.route.path.starts_with(&new.route.path)
                && (it.route.path != new.route.path || new.wanted.router.is_some() || !it.is_copy)
        };
        let at = sorted.iter().rposition(comes_first).map_or(0, |at| at + 1);
        sorted.insert(at, new);
    }

    // Older nodes don't know entry points, so they must try the routes for plain HTTP last. That
    // is only safe if all other routes redirect plain HTTP.
    let is_plain = |it: &Candidate<'_>| it.route.options.entry_points == EntryPoints::Plain;
    let others_redirect = sorted.iter().all(|it| is_plain(it) || !it.route.options.allows_http);
    for (rank, candidate) in sorted.iter_mut().rev().enumerate() {
        let group = u8::from(others_redirect && !is_plain(candidate));
        candidate.route.rank = rank;
        candidate.route.sort_key = format!(" {group}{rank:04} ");
    }
    sorted
}
