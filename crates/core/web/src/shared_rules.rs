//! Keeps the deploy role from taking requests from the rules that apply to all stacks.

use types::ServiceSpec;
use types::web::{ANY_HOST, EntryPoints, Middleware, ProxyRoute, RouteAction, WebRoute, WebSpec};

use crate::catalog::Catalog;
use crate::plan::Owner;
use crate::priorities::Candidate;
use crate::routing::{blocked_candidate, describe};

/// A rule that matches this name is a catch-all, which reserves no names.
const UNRELATED_HOST: &str = "unrelated.invalid";

/// Only checks the routes that `new` adds, because an administrator may have set the others.
pub(crate) fn check(
    catalog: &Catalog<'_>,
    foreign: &[&(Owner<'_>, WebSpec)],
    old: &WebSpec,
    new: &WebSpec,
) -> Result<(), String> {
    let mut added: Vec<_> = new.routes.iter().chain(&new.hostless).collect();
    added.retain(|route| !old.routes.iter().chain(&old.hostless).any(|it| is_same(it, route)));

    for (owner, web) in foreign.iter().copied() {
        for wanted in &web.hostless {
            let mut shared = blocked_candidate(Some(*owner), wanted);
            // Its redirect to HTTPS leads to the restriction, so it competes for plain HTTP too.
            shared.route.options.allows_http |= wanted.options.entry_points == EntryPoints::Both;
            if shared.confined_to().is_none() {
                check_rule(&shared, own_middlewares(catalog, owner.spec, wanted), &added)?;
            }
        }
    }
    Ok(())
}

fn check_rule(
    shared: &Candidate<'_>,
    middlewares: Option<Vec<Middleware>>,
    added: &[&WebRoute],
) -> Result<(), String> {
    let wanted = shared.wanted;
    let may_match =
        |host: &str| wanted.rule.as_ref().is_none_or(|it| it.verdicts(&[host]) != [Some(false)]);
    let reserves_names = wanted.action != RouteAction::Noop && !may_match(UNRELATED_HOST);
    let protects = middlewares.is_none_or(|all| {
        let denies_all = wanted.action == RouteAction::Noop && !all.iter().any(is_redirect);
        denies_all || all.iter().any(|it| it.restricts() && !is_redirect(it))
    });

    for route in added.iter().copied().filter(|it| may_match(&it.host)) {
        let host = route.host.as_str();
        if reserves_names && host != ANY_HOST {
            return Err(format!(
                "cannot use the name {host}, which {} may serve",
                describe(shared)
            ));
        }

        // A router that loses to a plain `Host` rule is a fallback, and is meant to be outranked.
        let priority = shared.priority().unwrap_or_default();
        let plain_rule = "Host(``)".len() + host.len();
        let comes_first = usize::try_from(priority).is_ok_and(|it| it >= plain_rule);
        if protects && comes_first && blocked_candidate(None, route).outranks(shared) {
            return Err(format!(
                "cannot outrank {}, which restricts access to {host}: set a router priority below \
                 {priority}",
                describe(shared)
            ));
        }
    }
    Ok(())
}

/// Omits what the cluster gives every router. Returns `None` if the route is blocked, or has its
/// own CA for client certificates.
fn own_middlewares(
    catalog: &Catalog<'_>,
    spec: &ServiceSpec,
    wanted: &WebRoute,
) -> Option<Vec<Middleware>> {
    let mut full = ProxyRoute::default();
    catalog.resolve(spec, wanted, &mut full).ok()?;
    let has_ca = full.client_ca.is_some() && wanted.router.as_ref()?.tls_options.is_some();

    let mut own = ProxyRoute::default();
    catalog.resolve(spec, &WebRoute { router: None, ..wanted.clone() }, &mut own).ok()?;
    (!has_ca && wanted.action != RouteAction::Block).then_some(own.middlewares)
}

fn is_redirect(middleware: &Middleware) -> bool {
    matches!(middleware, Middleware::RedirectScheme { .. } | Middleware::RedirectRegex(_))
}

fn is_same(old: &WebRoute, new: &WebRoute) -> bool {
    let priority = |route: &WebRoute| route.router.as_ref().map(|it| it.priority);
    old.has_same_requests(new)
        && priority(old) == priority(new)
        && old.options.entry_points == new.options.entry_points
}
