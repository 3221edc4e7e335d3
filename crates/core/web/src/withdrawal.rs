//! Keeps a route from falling back to the deploy role's middleware when the definition that it
//! uses is removed. The two may share only a name, so the route could lose its restriction.

use state::{Change, RollbackTarget, Snapshot};
use types::web::{WebSettings, WebSpec, reachable_names};
use types::{ClusterSpec, ErrorCode, Fault, ServiceId, ServiceSpec};

use crate::catalog::Catalog;
use crate::delegation::{borrowed_steps, definition};
use crate::plan::{Owner, has_labels};

/// Checks the middlewares that a service would stop defining after this change.
///
/// # Errors
/// Names the middleware, and the service whose definition would take its place.
pub fn check_withdrawn_middlewares(view: &Snapshot, change: &Change) -> Result<(), Fault> {
    let (id, target) = match change {
        Change::UpdateCluster { spec, .. } => return check_settings(view, spec),
        Change::RemoveService(id) => return check(view, *id, None),
        Change::UpdateService { id, spec, .. } | Change::RestoreService { id, spec, .. } => {
            return check(view, *id, Some(spec));
        }
        Change::RollBack { id, forget: false, .. } => (*id, RollbackTarget::Previous),
        Change::RollBack { id, forget: true, .. } => (*id, RollbackTarget::BeforeFailure),
        Change::RestoreVersion { id, number, .. } => (*id, RollbackTarget::Version(*number)),
        _ => return Ok(()),
    };

    // `apply` rejects a rollback that can't be resolved, and says why.
    let resolved = view.service(id).and_then(|it| view.resolve_rollback(it, target).ok());
    resolved.map_or(Ok(()), |(spec, _)| check(view, id, Some(&spec)))
}

/// `spec` is `None` for a removal.
fn check(view: &Snapshot, id: ServiceId, spec: Option<&ServiceSpec>) -> Result<(), Fault> {
    let Some(service) = view.service(id).filter(|it| has_labels(&it.spec)) else { return Ok(()) };
    if spec.is_some_and(|spec| spec.labels == service.spec.labels) {
        return Ok(());
    }

    let settings = view.web_settings();
    let read =
        |spec: &ServiceSpec| spec.public_web(view.label_dialect(), &settings).unwrap_or_default();
    let withdrawal = Withdrawal {
        service: &service.spec,
        old: read(&service.spec),
        new: spec.map(read).unwrap_or_default(),
    };
    if withdrawal.names().next().is_none() {
        return Ok(());
    }

    let others = view.services().filter(|it| it.id != id && has_labels(&it.spec));
    let others: Vec<_> =
        others.map(|it| (Owner { id: it.id, spec: &it.spec }, read(&it.spec))).collect();
    // The service's own stack doesn't count, since `stack rm` removes its services in any order.
    check_fallbacks(view, &settings, &others, service.spec.stack(), &[withdrawal])
}

/// A constraint withdraws the middlewares of every service that it excludes. The previous settings
/// don't count, because they may have served nothing, as with a mistyped constraint.
fn check_settings(view: &Snapshot, spec: &ClusterSpec) -> Result<(), Fault> {
    let settings = spec.web_settings();
    let dialect = spec.label_dialect(view.format_level());
    if view.web_settings().traefik_constraints == settings.traefik_constraints
        && view.label_dialect() == dialect
    {
        return Ok(());
    }

    let mut unconstrained = spec.web_settings();
    unconstrained.traefik_constraints.clear();
    let mut all = Vec::new();
    let mut withdrawals = Vec::new();
    for service in view.services().filter(|it| has_labels(&it.spec)) {
        let old = service.spec.public_web(dialect, &unconstrained).unwrap_or_default();
        let new = service.spec.public_web(dialect, &settings).unwrap_or_default();
        all.push((Owner { id: service.id, spec: &service.spec }, new.clone()));
        withdrawals.push(Withdrawal { service: &service.spec, old, new });
    }
    check_fallbacks(view, &settings, &all, None, &withdrawals)
}

/// What a service defines before and after a change.
struct Withdrawal<'a> {
    service: &'a ServiceSpec,
    old: WebSpec,
    new: WebSpec,
}

impl Withdrawal<'_> {
    fn names(&self) -> impl Iterator<Item = &String> {
        self.old.middlewares.keys().filter(|name| !self.new.middlewares.contains_key(*name))
    }
}

/// `remaining` are the services after the change.
fn check_fallbacks(
    view: &Snapshot,
    settings: &WebSettings,
    remaining: &[(Owner<'_>, WebSpec)],
    skipped_stack: Option<&str>,
    withdrawals: &[Withdrawal<'_>],
) -> Result<(), Fault> {
    let catalog = Catalog::new(view, settings, remaining);

    // The deploy role's routes don't count, since they could keep an administrator's service alive.
    let is_user = |(owner, _): &&(Owner<'_>, WebSpec)| {
        (skipped_stack.is_none() || owner.spec.stack() != skipped_stack)
            && !catalog.is_delegated(owner.spec)
    };
    let users: Vec<_> = remaining.iter().filter(is_user).collect();
    let mut sources: Vec<_> = remaining.iter().map(|(_, web)| &web.middlewares).collect();
    sources.extend(withdrawals.iter().map(|it| &it.new.middlewares));
    sources.extend(catalog.file.iter().map(|file| &file.middlewares));
    let used = reachable_names(borrowed_steps(&users).into_iter().chain(&catalog.common), &sources);

    for withdrawal in withdrawals {
        for name in withdrawal.names().filter(|name| used.contains(name.as_str())) {
            let definers: Vec<_> =
                remaining.iter().filter(|it| it.1.middlewares.contains_key(name)).collect();
            let old = definition(&withdrawal.old, name);
            if definers.iter().all(|(owner, _)| catalog.is_delegated(owner.spec))
                && let Some((rival, _)) =
                    definers.iter().find(|(_, web)| definition(web, name) != old)
            {
                return Err(replaced(name, &withdrawal.service.name, &rival.spec.name));
            }
        }
    }
    Ok(())
}

fn replaced(middleware: &str, service: &str, rival: &str) -> Fault {
    let message = format!(
        "other stacks use middleware {middleware} of service {service}, and would get a different \
         one from service {rival}, which the deploy role manages"
    );
    let hint = format!("define {middleware} on another service first, or rename it in {rival}");
    Fault::new(ErrorCode::FailedPrecondition, message).hint(hint)
}
