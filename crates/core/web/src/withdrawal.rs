//! Keeps a route from falling back to the deploy role's middleware when the definition that it
//! uses is removed. The two may share only a name, so the route could lose its restriction.

use state::{Change, RollbackTarget, Snapshot};
use types::web::{WebSpec, reachable_names};
use types::{ErrorCode, Fault, ServiceId, ServiceSpec};

use crate::catalog::Catalog;
use crate::delegation::{borrowed_steps, definition};
use crate::plan::{Owner, has_labels};

/// Checks the middlewares that a service would stop defining after this change.
///
/// # Errors
/// Names the middleware, and the service whose definition would take its place.
pub fn check_withdrawn_middlewares(view: &Snapshot, change: &Change) -> Result<(), Fault> {
    let (id, target) = match change {
        Change::RemoveService(id) => return check(view, *id, None),
        Change::UpdateService { id, spec, .. } => return check(view, *id, Some(spec)),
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
    let settings = view.web_settings();
    let read =
        |spec: &ServiceSpec| spec.public_web(view.label_dialect(), &settings).unwrap_or_default();
    let old = read(&service.spec);
    let new = spec.map(read).unwrap_or_default();
    let withdrawn: Vec<_> =
        old.middlewares.keys().filter(|name| !new.middlewares.contains_key(*name)).collect();
    if withdrawn.is_empty() {
        return Ok(());
    }

    let others = view.services().filter(|it| it.id != id && has_labels(&it.spec));
    let others: Vec<_> =
        others.map(|it| (Owner { id: it.id, spec: &it.spec }, read(&it.spec))).collect();
    let catalog = Catalog::new(view, &settings, &others);

    // The service's own stack doesn't count, since `stack rm` removes its services in any order.
    // Neither does the deploy role, which could otherwise keep an administrator's service alive.
    let stack = service.spec.stack();
    let is_user = |(owner, _): &&(Owner<'_>, WebSpec)| {
        (stack.is_none() || owner.spec.stack() != stack) && !catalog.is_delegated(owner.spec)
    };
    let users: Vec<_> = others.iter().filter(is_user).collect();
    let mut sources: Vec<_> = others.iter().map(|(_, web)| &web.middlewares).collect();
    sources.push(&new.middlewares);
    sources.extend(catalog.file.iter().map(|file| &file.middlewares));
    let used = reachable_names(borrowed_steps(&users).into_iter().chain(&catalog.common), &sources);

    for name in withdrawn.into_iter().filter(|name| used.contains(name.as_str())) {
        let definers: Vec<_> =
            others.iter().filter(|it| it.1.middlewares.contains_key(name)).collect();
        if definers.iter().all(|(owner, _)| catalog.is_delegated(owner.spec))
            && let Some((rival, _)) =
                definers.iter().find(|(_, web)| definition(web, name) != definition(&old, name))
        {
            return Err(replaced(name, &service.spec.name, &rival.spec.name));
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
