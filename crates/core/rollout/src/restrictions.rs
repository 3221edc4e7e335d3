//! Keeps a rollback or a deploy from opening a service to clients that have been shut out.
//!
//! Labels and published ports take effect at once, whichever tasks are running. An automatic
//! rollback therefore keeps those that aren't part of the failure, a stack's rollback keeps all
//! restrictions, and `service rollback` warns. A deploy can't lift one by accident either.

use std::collections::BTreeSet;
use std::sync::Arc;

use state::{ApplyError, Revert, RollbackTarget, Snapshot};
use types::port_access::{is_list_label, is_within, list_for};
use types::web::{
    HTTP_ALLOW, HTTP_AUTH, HTTP_CLIENTS, HTTP_FORWARD_AUTH, HTTP_FORWARD_AUTH_HEADERS,
    HTTP_MAINTENANCE, HTTP_RATE_LIMIT, items,
};
use types::{
    ErrorCode, Fault, FileRevisions, Labels, OFF, PortSpec, Service, ServiceHistory, ServiceSpec,
    ServiceVersion, UpdateState, VersionCause,
};

use crate::event::has_tasks_of;

const RESTRICTIONS: [&str; 7] = [
    HTTP_ALLOW,
    HTTP_AUTH,
    HTTP_CLIENTS,
    HTTP_FORWARD_AUTH,
    HTTP_FORWARD_AUTH_HEADERS,
    HTTP_MAINTENANCE,
    HTTP_RATE_LIMIT,
];

const MIDDLEWARES: &str = "traefik.http.middlewares.";
const RESTRICTING_MIDDLEWARES: [&str; 6] =
    ["basicauth", "digestauth", "forwardauth", "ipallowlist", "ipwhitelist", "ratelimit"];

pub(crate) struct PlannedRevert {
    pub revert: Revert,
    /// Continues the rollback's message. It is empty if the rollback simply undoes the update.
    pub note: String,
}

/// Works out the spec and the files that a failed update returns to.
pub(crate) fn plan_revert(view: &Snapshot, service: &Service) -> Result<PlannedRevert, ApplyError> {
    // Failing requests can undo an update that has just completed, which has closed its baseline.
    let update = service.update.clone().filter(|it| it.state != UpdateState::Completed);
    let service = &Service { update, ..service.clone() };

    let (restored, files) = view.resolve_rollback(service, RollbackTarget::BeforeFailure)?;
    let edited = with_edits_during_update(view, service, &restored);

    // A kept label may not suit the old version, for example if it names the new version's port.
    let mut candidates =
        [&edited, &*restored].map(|it| with_restrictions(it, &service.spec)).into_iter();
    let spec = candidates.find(|spec| suits(view, service, spec, &restored));
    let spec = spec.map_or_else(|| Arc::clone(&restored), Arc::new);

    let kept = changed_restrictions(&restored, &spec);
    let lost = changed_restrictions(&spec, &service.spec);
    let mut note = String::new();
    for (names, text) in [
        (kept, "it keeps the current"),
        (lost, "it undoes the change to"),
        (rotated_files(view, service, &files), "it is back at the earlier content of"),
    ] {
        if !names.is_empty() {
            note += &format!("; {text} {}", names.join(", "));
        }
    }
    Ok(PlannedRevert { revert: Revert { spec, files }, note })
}

/// Warns if a rollback to `target` undoes an access restriction.
#[must_use]
pub fn rollback_warning(service: &Service, target: &ServiceSpec) -> Option<String> {
    let lost = changed_restrictions(target, &service.spec);
    (!lost.is_empty()).then(|| {
        format!(
            "this rollback undoes {} of service {}, so it may let in clients that are shut out \
             now: to keep that, use `shoal service update --label-add`",
            lost.join(", "),
            service.spec.name
        )
    })
}

/// Gives `restored` every restriction of `current`, unless its own is certainly stricter, and
/// returns their labels. For example, a password that the newest release has added stays.
pub fn keep_restrictions(restored: &mut ServiceSpec, current: &ServiceSpec) -> Vec<String> {
    let mut spec = with_restrictions(restored, current);
    for key in changed_restrictions(&spec, current) {
        let value = &current.labels[&key];
        let own = spec.labels.get(&key);
        let is_covered = match key.as_str() {
            key if is_allow_list(key) => own.is_some_and(|own| is_within(own, value)),
            HTTP_MAINTENANCE => types::parse_switch(value) == Some(false),
            // The router's list already has the middlewares that restrict.
            key => key.to_ascii_lowercase().ends_with(".middlewares"),
        };
        if !is_covered {
            spec.labels.insert(key, value.clone());
        }
    }

    let kept = changed_restrictions(restored, &spec);
    *restored = spec;
    kept
}

/// `true` if the services have a host name or a published port in common. Restrictions pass to
/// whichever service takes one.
#[must_use]
pub fn has_same_entrance(view: &Snapshot, first: &ServiceSpec, second: &ServiceSpec) -> bool {
    let ports = |spec: &ServiceSpec| {
        BTreeSet::from_iter(spec.ports().iter().filter(|it| it.published != 0).map(PortSpec::key))
    };
    !ports(first).is_disjoint(&ports(second))
        || !route_hosts(view, first).is_disjoint(&route_hosts(view, second))
}

/// The host names of the service's HTTP routes.
#[must_use]
pub fn route_hosts(view: &Snapshot, spec: &ServiceSpec) -> BTreeSet<String> {
    let routes = spec.web(view.label_dialect()).unwrap_or_default().routes;
    routes.into_iter().map(|route| route.host).collect()
}

/// A deploy lifts a restriction only if its files had it before, or turn it off by name. For
/// example, a password that was added with `service update` survives the pipeline's next run.
///
/// # Errors
/// Names the label, and the value that lifts it.
pub fn check_restrictions_stay(
    view: &Snapshot,
    service: &Service,
    new: &ServiceSpec,
    turned_off: &[String],
) -> Result<(), Fault> {
    // The managers can't tell which versions Docker's CLI has sent from files.
    if service.spec.stack().and_then(|name| view.stack(name)?.current.as_ref()).is_none() {
        return Ok(());
    }

    let history = view.history(service);
    let is_kept = |key: &String| new.labels.contains_key(key) || turned_off.contains(key);
    let mut lifted = service.spec.labels.iter().filter_map(|(key, value)| {
        let off = match key.as_str() {
            HTTP_FORWARD_AUTH_HEADERS => return None,
            HTTP_MAINTENANCE if types::parse_switch(value) == Some(false) => return None,
            key if RESTRICTIONS.contains(&key) || is_list_label(key) => OFF,
            key if key.ends_with(".middlewares") && !value.is_empty() => "\"\"",
            _ => return None,
        };
        // A list would otherwise go unnoticed with its port, and be missing when that returns.
        let applies = restricts(key, new) || is_list_label(key) && restricts(key, &service.spec);
        (applies && !is_kept(key) && !is_from_files(&history, key, value)).then_some((key, off))
    });
    let Some((key, off)) = lifted.next() else { return Ok(()) };

    let message = format!("the deploy would lift {key}, which was added outside the stack's files");
    let hint =
        format!("to keep it, add it to deploy.labels; to lift it, write `{key}: {off}` there");
    Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint))
}

/// `true` if the last deploy had the label with this value, or a stack's rollback has returned to
/// one that had it.
fn is_from_files(history: &ServiceHistory, key: &str, value: &String) -> bool {
    let mut deployed = history.versions.iter().rev().filter(|version| {
        // New content for a secret or config creates a version with the spec that is running.
        !version.deploy.is_empty()
            && history.before(version.number).is_none_or(|before| before.spec != version.spec)
    });
    let has_label = |version: &Arc<ServiceVersion>| version.spec.labels.get(key) == Some(value);
    deployed.next().is_some_and(|last| {
        // A rollback keeps restrictions that no file has had.
        let mut earlier = deployed.filter(|it| it.cause != VersionCause::Rollback);
        has_label(last) && (last.cause != VersionCause::Rollback || earlier.any(has_label))
    })
}

/// Returns the restrictions that `new` has and `old` doesn't, or has with another value.
fn changed_restrictions(old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    let changed = new.labels.iter().filter(|(key, value)| old.labels.get(*key) != Some(value));
    changed.map(|(key, _)| key).filter(|key| restricts(key, old)).cloned().collect()
}

/// `true` if the label can keep clients from one of the routes or ports of `spec`.
fn restricts(key: &str, spec: &ServiceSpec) -> bool {
    if is_list_label(key) {
        let alone = Labels::from([(key.to_owned(), String::new())]);
        return spec.ports().iter().any(|port| list_for(&alone, port.published).is_some());
    }
    if RESTRICTIONS.contains(&key) {
        return spec.labels.contains_key(types::web::HTTP);
    }

    let key = key.to_ascii_lowercase();
    let has_labels = |prefix: &str| {
        spec.labels.keys().any(|other| other.to_ascii_lowercase().starts_with(prefix))
    };
    let Some(rest) = key.strip_prefix("traefik.http.routers.") else {
        let middleware = middleware_of(&key);
        return middleware.is_some_and(|it| it.restricts) && has_labels("traefik.");
    };
    rest.split_once('.').is_some_and(|(router, setting)| {
        matches!(setting, "middlewares" | "tls.options")
            && has_labels(&format!("traefik.http.routers.{router}."))
    })
}

struct Middleware<'a> {
    name: &'a str,
    restricts: bool,
}

fn middleware_of(key: &str) -> Option<Middleware<'_>> {
    let (prefix, rest) = key.split_at_checked(MIDDLEWARES.len())?;
    let mut parts = rest.split('.').filter(|_| prefix.eq_ignore_ascii_case(MIDDLEWARES));
    let name = parts.next()?;
    let kind = parts.next()?.to_ascii_lowercase();
    Some(Middleware { name, restricts: RESTRICTING_MIDDLEWARES.contains(&kind.as_str()) })
}

fn find_middleware<'a>(spec: &'a ServiceSpec, reference: &str) -> Option<Middleware<'a>> {
    let name = reference.trim_end_matches("@swarm").trim_end_matches("@docker");
    spec.labels.keys().filter_map(|key| middleware_of(key)).find(|it| it.name == name)
}

/// Adds the restrictions that are certainly stricter than those of `restored`. Any other change
/// may have opened the service, or may only suit the version that has failed.
fn with_restrictions(restored: &ServiceSpec, current: &ServiceSpec) -> ServiceSpec {
    let mut spec = restored.clone();
    for key in changed_restrictions(restored, current) {
        let new = &current.labels[&key];
        let old = restored.labels.get(&key);
        let kept = if let Some(middleware) = middleware_of(&key) {
            find_middleware(restored, middleware.name).is_none().then(|| new.clone())
        } else if key.to_ascii_lowercase().ends_with(".middlewares") {
            with_added_middlewares(old.map_or("", String::as_str), new, current)
        } else {
            let is_stricter = old.is_none_or(|old| is_allow_list(&key) && is_within(new, old));
            is_stricter.then(|| new.clone())
        };
        spec.labels.extend(kept.map(|value| (key, value)));
    }
    spec
}

/// A middleware that is defined elsewhere may well be a restriction.
fn with_added_middlewares(old: &str, new: &str, current: &ServiceSpec) -> Option<String> {
    let added = items(new).filter(|name| {
        items(old).all(|known| known != *name)
            && find_middleware(current, name).is_none_or(|it| it.restricts)
    });
    let added = Vec::from_iter(added);
    (!added.is_empty()).then(|| Vec::from_iter(added.into_iter().chain(items(old))).join(","))
}

fn is_allow_list(key: &str) -> bool {
    key == HTTP_ALLOW || is_list_label(key)
}

/// Repeats the edits that replaced no tasks, from all versions since the last one that worked.
fn with_edits_during_update(
    view: &Snapshot,
    service: &Service,
    restored: &ServiceSpec,
) -> ServiceSpec {
    let history = view.history(service);
    let working = service.stable().map(|it| it.version).or(service.baseline().map(|it| it.version));
    let mut runs: Vec<_> =
        history.versions.chunk_by(|old, new| has_tasks_of(&new.spec, &new.files, old)).collect();

    // Each run of versions starts with a deploy, and the others only edit it.
    let last = runs.pop();
    let is_failing = |run: &[Arc<ServiceVersion>]| working.is_some_and(|it| run[0].number > it);
    let earlier = runs.into_iter().filter(|run| is_failing(run));
    let earlier = earlier.map(|run| (&run[0].spec, &run[run.len() - 1].spec));

    // The current spec may have another scale and ports than its version.
    let edits = earlier.chain(last.map(|run| (&run[0].spec, &service.spec)));
    edits.fold(restored.clone(), |spec, (first, edited)| with_later_edits(&spec, first, edited))
}

/// Gives `restored` the edits that commands have made since the service was at `deployed`. Returns
/// `None` if they don't suit its tasks.
#[must_use]
pub fn with_edits_since(
    view: &Snapshot,
    service: &Service,
    deployed: &ServiceSpec,
    restored: &ServiceSpec,
) -> Option<ServiceSpec> {
    let edited = with_later_edits(restored, deployed, &service.spec);
    suits(view, service, &edited, restored).then_some(edited)
}

/// Repeats the changes to labels, and the removals of ports, that have led from `first` to
/// `current`.
fn with_later_edits(
    restored: &ServiceSpec,
    first: &ServiceSpec,
    current: &ServiceSpec,
) -> ServiceSpec {
    let mut spec = restored.clone();
    spec.labels
        .retain(|key, _| current.labels.contains_key(key) || !first.labels.contains_key(key));
    let edited = current.labels.iter().filter(|(key, value)| first.labels.get(*key) != Some(value));
    spec.labels.extend(edited.map(|(key, value)| (key.clone(), value.clone())));

    let publishes = |spec: &ServiceSpec, port: &PortSpec| {
        spec.ports().iter().any(|it| it.published == port.published && it.protocol == port.protocol)
    };
    if let Some(endpoint) = &mut spec.endpoint {
        endpoint.ports.retain(|port| publishes(current, port) || !publishes(first, port));
    }
    spec
}

/// `true` if the tasks of `restored` can serve `spec`.
fn suits(view: &Snapshot, service: &Service, spec: &ServiceSpec, restored: &ServiceSpec) -> bool {
    let level = view.format_level();
    let ports = |spec: &ServiceSpec| spec.web(view.label_dialect()).map(|web| web.target_ports());
    let known: BTreeSet<u16> = ports(restored).unwrap_or_default();

    spec == restored
        || ports(spec).is_ok_and(|wanted| wanted.is_subset(&known))
            && spec.validate(level).is_ok()
            && spec.validate_delivery(Some(restored)).is_ok()
            && view.check_scaling(service, spec).is_ok()
}

/// Names the secrets and configs whose newest content the rollback takes away from the service.
fn rotated_files(view: &Snapshot, service: &Service, restored: &FileRevisions) -> Vec<String> {
    let current = view.history(service).files();
    let older = restored.iter().filter(|(id, old)| current.get(*id).is_some_and(|new| new > old));
    let objects = older.filter_map(|(id, _)| view.data(*id));
    objects.map(|it| format!("{} {}", it.kind.name(), it.spec.name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(labels: &str) -> ServiceSpec {
        let labels = labels.replace("ROUTER", "traefik.http.routers.a").replace("MW.", MIDDLEWARES);
        let pairs = labels.split(' ').filter_map(|label| label.split_once('='));
        let mut spec = ServiceSpec::default();
        spec.labels.extend(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())));
        spec.labels.insert(types::web::HTTP.into(), "a.test".into());
        spec.labels.insert("traefik.http.routers.a.rule".into(), "Host(`a.test`)".into());
        spec
    }

    #[test]
    fn a_stack_s_rollback_lifts_no_restriction() {
        let wide = "shoal.http-allow=10.0.0.0/8";
        let narrow = "shoal.http-allow=10.1.0.0/16";
        let other = "shoal.http-allow=192.168.0.0/16";
        let [old_login, new_login] = ["shoal.http-auth=old", "shoal.http-auth=new"];
        let [old_users, new_users] =
            ["x", "y"].map(|it| format!("ROUTER.middlewares=l MW.l.basicauth.users={it}"));
        for (old, current, expected) in [
            ("", wide, wide),
            (wide, narrow, narrow),
            (narrow, wide, narrow),
            (narrow, other, other),
            (wide, "", wide),
            (old_login, new_login, new_login),
            (&old_users, &new_users, &new_users),
        ] {
            let mut restored = spec(old);
            keep_restrictions(&mut restored, &spec(current));
            assert_eq!(restored.labels, spec(expected).labels, "from {current} to {old}");
        }
    }

    #[test]
    fn a_failed_deploy_only_leaves_behind_what_is_stricter() {
        let wide = "shoal.http-allow=10.0.0.0/8";
        let narrow = "shoal.http-allow=10.1.0.0/16,10.2.0.1";
        let lines = "shoal.http-allow=10.1.0.0/16\n10.2.0.1";
        let strip = "ROUTER.middlewares=s MW.s.stripprefix.prefixes=/a";
        let login = "ROUTER.middlewares=l MW.l.basicauth.users=x";
        let both = "ROUTER.middlewares=l,s MW.l.basicauth.users=x MW.s.stripprefix.prefixes=/a";
        for (old, failed, expected) in [
            ("", wide, wide),
            (wide, narrow, narrow),
            (wide, lines, lines),
            (narrow, wide, narrow),
            (wide, "", wide),
            ("", strip, ""),
            ("", both, login),
            (strip, login, both),
            (both, strip, both),
        ] {
            let found = with_restrictions(&spec(old), &spec(failed));
            assert_eq!(found.labels, spec(expected).labels, "from {old} to {failed}");
        }
    }
}
