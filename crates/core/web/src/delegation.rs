//! Keeps a deploy token from changing or reading the middlewares of other stacks.

use std::collections::BTreeSet;

use state::Snapshot;
use types::web::{LabelDialect, ProxyRoute, WebSpec, reachable_names};
use types::{ServiceId, ServiceSpec};

use crate::catalog::{Catalog, Unresolved};
use crate::plan::{Owner, has_labels};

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
    catalog.delegated.extend(stacks.iter().map(String::as_str));

    let is_foreign = |spec: &ServiceSpec| spec.stack().is_none_or(|it| !stacks.contains(it));
    let foreign: Vec<_> =
        services.iter().filter(|it| is_foreign(it.0.spec)).map(|it| &it.1).collect();
    let routes = foreign.iter().flat_map(|web| web.routes.iter().chain(&web.hostless));
    let sources = services.iter().map(|(_, web)| &web.middlewares).chain([&old.middlewares]);
    let sources: Vec<_> = sources.chain(catalog.file.iter().map(|it| &it.middlewares)).collect();
    let used = reachable_names(routes.flat_map(|it| &it.steps).chain(&catalog.common), &sources);
    if let Some(name) = used.into_iter().find(|name| is_changed(name, &old, &new, &foreign)) {
        return Err(format!(
            "cannot define, change or remove middleware {name}, which another stack uses"
        ));
    }

    let Some(spec) = spec else { return Ok(()) };
    for route in new.routes.iter().chain(&new.hostless) {
        let resolved = catalog.resolve(spec, route, &mut ProxyRoute::default());
        if let Err(Unresolved::Forbidden(reason)) = resolved {
            return Err(format!("cannot deploy service {}: {reason}", spec.name));
        }
    }
    Ok(())
}

/// Many stacks repeat the same definition, so adding or removing such a copy isn't a change.
fn is_changed(name: &str, old: &WebSpec, new: &WebSpec, foreign: &[&WebSpec]) -> bool {
    let steps = |web: &WebSpec| web.middlewares.get(name).map(|it| it.steps.clone());
    let after = steps(new);
    let mut copies = foreign.iter().filter_map(|web| steps(web));
    steps(old) != after && !copies.any(|copy| after.as_ref().is_none_or(|it| *it == copy))
}
