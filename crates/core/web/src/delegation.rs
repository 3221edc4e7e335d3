//! Keeps a deploy token from changing or reading the middlewares and logins of other stacks.

use std::collections::BTreeSet;

use state::Snapshot;
use types::stack::covers;
use types::web::{LabelDialect, Middleware, ProxyRoute, RouteStep, WebSpec, reachable_names};
use types::{ErrorCode, Fault, Permission, ServiceId, ServiceSpec};

use crate::catalog::{Catalog, Unresolved};
use crate::plan::{Owner, has_labels};

/// The names and patterns of the stacks that a token, rule or Git repository may deploy.
pub(crate) fn delegated_stacks(view: &Snapshot) -> BTreeSet<String> {
    let grants = view.all_grants().flat_map(types::Grants::iter);
    let grants = grants.filter(|(role, _)| *role == Permission::Deploy);
    let followed = view.git_follows().filter(|it| !it.settings.is_admin).map(|it| &it.name);
    grants.flat_map(|(_, stacks)| stacks.names()).chain(followed).cloned().collect()
}

/// Checks a change by a caller who is limited to `stacks`. `id` is `None` for a new service, and
/// `spec` is `None` for a removal.
///
/// # Errors
/// Returns the rest of a sentence about the caller.
pub fn check_delegated_change(
    view: &Snapshot,
    stacks: &BTreeSet<String>,
    id: Option<ServiceId>,
    spec: Option<&ServiceSpec>,
) -> Result<(), String> {
    let settings = view.web_settings();
    // Traefik's labels count even while they are off, since turning them on checks no permissions.
    let read = |spec: &ServiceSpec| {
        let web = spec.public_web(LabelDialect::ShoalAndTraefik, &settings);
        web.or_else(|_| spec.web(LabelDialect::Shoal)).unwrap_or_default()
    };
    let old = id.and_then(|id| view.service(id)).map(|it| read(&it.spec)).unwrap_or_default();
    let new = spec.map(read).unwrap_or_default();
    if old == new {
        return Ok(());
    }

    let others = view.services().filter(|it| Some(it.id) != id && has_labels(&it.spec));
    let mut services: Vec<_> =
        others.map(|it| (Owner { id: it.id, spec: &it.spec }, read(&it.spec))).collect();
    services.extend(spec.map(|spec| (Owner { id: ServiceId::MAX, spec }, new.clone())));
    let mut catalog = Catalog::new(view, &settings, &services);
    catalog.delegate(stacks);

    let (own, foreign): (Vec<&(Owner<'_>, WebSpec)>, _) = services
        .iter()
        .partition(|(owner, _)| owner.spec.stack().is_some_and(|it| covers(stacks, it)));
    let sources = own.iter().map(|(_, web)| &web.middlewares).chain([&old.middlewares]);
    let sources: Vec<_> = sources.chain(catalog.file.iter().map(|it| &it.middlewares)).collect();
    let used =
        reachable_names(borrowed_steps(&foreign).into_iter().chain(&catalog.common), &sources);

    let is_changed = |name: &str| {
        let before = definition(&old, name);
        let after = definition(&new, name);
        // Other stacks keep their definition if this one is a copy, or if they already ignore it.
        let has_substitute = foreign.iter().any(|(owner, web)| {
            let is_preferred = before.is_some() && !catalog.is_delegated(owner.spec);
            let theirs = definition(web, name);
            theirs.is_some() && (is_preferred || theirs == after.or(before))
        });
        before != after && !has_substitute
    };
    if let Some(name) = used.into_iter().find(|name| is_changed(name)) {
        return Err(format!(
            "cannot define, change or remove middleware {name}, which another stack uses"
        ));
    }

    let Some(spec) = spec else { return Ok(()) };
    check_login_ports(
        &catalog,
        &foreign,
        &spec.name,
        &(&new.target_ports() - &old.target_ports()),
    )?;
    crate::shared_rules::check(&catalog, &foreign, &old, &new)?;
    for route in new.routes.iter().chain(&new.hostless) {
        let resolved = catalog.resolve(spec, route, &mut ProxyRoute::default());
        if let Err(Unresolved::Forbidden(reason)) = resolved {
            return Err(format!("cannot deploy service {}: {reason}", spec.name));
        }
    }
    Ok(())
}

/// Rejects a new port that would make the service decide who may enter another stack.
fn check_login_ports(
    catalog: &Catalog<'_>,
    foreign: &[&(Owner<'_>, WebSpec)],
    name: &str,
    ports: &BTreeSet<u16>,
) -> Result<(), String> {
    let from_file = catalog.file.iter().flat_map(|file| file.middlewares.values());
    let mut steps: Vec<&RouteStep> = from_file.flat_map(|it| it.steps.iter().flatten()).collect();
    // A delegated stack can't use this service, so it must not be able to reserve its name.
    for (_, web) in foreign.iter().copied().filter(|it| !catalog.is_delegated(it.0.spec)) {
        steps.extend(all_steps(web));
    }

    for step in steps {
        let RouteStep::Ready(Middleware::ForwardAuth(login)) = step else { continue };
        if login.service == name && ports.contains(&login.port) {
            return Err(format!(
                "cannot deploy service {name}, which another stack names as its login service: \
                 ask an administrator to deploy it"
            ));
        }
    }
    Ok(())
}

/// Rejects the first use of a middleware that another stack's running update has changed. An
/// automatic rollback checks no permissions, so the deploy role could change it again that way.
pub(crate) fn check_running_updates(
    view: &Snapshot,
    id: Option<ServiceId>,
    spec: &ServiceSpec,
    web: &WebSpec,
) -> Result<(), Fault> {
    let read = |spec: &ServiceSpec| spec.web(view.label_dialect()).unwrap_or_default();
    let old = id.and_then(|id| view.service(id)).map(|it| read(&it.spec)).unwrap_or_default();
    let known = reachable_names(all_steps(&old), &[]);
    let mut names = reachable_names(all_steps(web), &[]);
    names.retain(|name| !known.contains(name) && !web.middlewares.contains_key(*name));
    if names.is_empty() {
        return Ok(());
    }

    let delegated = delegated_stacks(view);
    let services = view.services().filter(|it| has_labels(&it.spec));
    let services: Vec<_> = services.map(|it| (it, read(&it.spec))).collect();
    for name in names {
        let mut definers = services.iter().filter(|(_, web)| web.middlewares.contains_key(name));
        let Some((other, current)) = definers.next() else { continue };
        let Some(previous) = view.baseline_spec(other).or(other.previous.clone()) else { continue };
        if definers.next().is_none()
            && other.spec.stack() != spec.stack()
            && other.spec.stack().is_some_and(|stack| covers(&delegated, stack))
            && other.update.as_ref().is_some_and(|it| it.state.is_in_progress())
            && definition(&read(&previous), name)
                .is_some_and(|it| Some(it) != definition(current, name))
        {
            let other = &other.spec.name;
            let message = format!("a rollback of service {other} would change middleware {name}");
            let fault = Fault::new(ErrorCode::FailedPrecondition, message);
            return Err(fault.hint("wait until its update has finished"));
        }
    }
    Ok(())
}

pub(crate) fn definition<'a>(
    web: &'a WebSpec,
    name: &str,
) -> Option<&'a Result<Vec<RouteStep>, String>> {
    web.middlewares.get(name).map(|it| &it.steps)
}

/// The steps of a service's routes and of its chains.
pub(crate) fn all_steps(web: &WebSpec) -> impl Iterator<Item = &RouteStep> {
    let members = web.middlewares.values().flat_map(|it| it.steps.iter().flatten());
    web.routes.iter().chain(&web.hostless).flat_map(|it| &it.steps).chain(members)
}

/// The references to middlewares that neither the service itself nor its stack defines.
pub(crate) fn borrowed_steps<'a>(services: &[&'a (Owner<'a>, WebSpec)]) -> Vec<&'a RouteStep> {
    let mut defined = BTreeSet::new();
    for (owner, web) in services.iter().copied().filter(|it| it.0.spec.stack().is_some()) {
        defined.extend(web.middlewares.keys().map(|name| (owner.spec.stack(), name)));
    }

    let mut borrowed = Vec::new();
    for (owner, web) in services.iter().copied() {
        borrowed.extend(all_steps(web).filter(|step| {
            let RouteStep::Named(name) = *step else { return false };
            !web.middlewares.contains_key(name) && !defined.contains(&(owner.spec.stack(), name))
        }));
    }
    borrowed
}
