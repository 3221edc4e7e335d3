//! Decides whether a service was meant for the public Traefik, in a cluster that ran several.
//!
//! Each instance selects its services with a constraint on a label of the administrator's choice.
//! The constraints aren't in the labels, so the cluster's settings have to repeat the public one.

use crate::Labels;
use crate::web::WebSpec;

/// The labels that guides to Traefik use for constraints.
const COMMON_LABELS: [&str; 3] = ["traefik.constraint-label", "traefik.tags", "traefik.scope"];
const PUBLIC_WORDS: [&str; 2] = ["public", "external"];
/// Words in an instance's name that don't say who can reach it.
const NEUTRAL_WORDS: [&str; 3] = ["traefik", "proxy", "scope"];
/// A label with one of these parts configures Traefik, or is a mistyped attempt to.
const CONFIGURATION_WORDS: [&str; 7] =
    ["http", "tls", "frontend", "routers", "services", "middleware", "middlewares"];

/// Returns `true` if this label below `traefik.` could only be there for a constraint.
pub(super) fn may_select(key: &str) -> bool {
    !key.split('.').any(|part| CONFIGURATION_WORDS.contains(&part))
}

/// Blocks the routes of a service unless it is public. Any one of the `constraints` makes it so.
pub(in crate::web) fn keep_public(
    spec: &mut WebSpec,
    labels: &Labels,
    constraints: &[(String, String)],
) {
    if constraints.iter().any(|(label, value)| labels.get(label) == Some(value)) {
        return;
    }

    let is_public = |label: &String| match labels[label].as_str() {
        "true" => is_public_name(label),
        names => COMMON_LABELS.contains(&label.as_str()) && names.split(',').any(is_public_name),
    };
    let reason = if !constraints.is_empty() {
        // Its routers never competed with those of the public instance.
        spec.hostless.clear();
        spec.middlewares.clear();
        let routers = spec.routes.iter_mut().filter_map(|route| route.router.as_mut());
        routers.for_each(|router| router.priority = None);
        "the service's labels do not match the cluster's --traefik-constraint, so it is not served"
            .to_owned()
    } else if let Some(label) = spec.selectors.iter().find(|label| !is_public(label)) {
        for definition in spec.middlewares.values_mut() {
            let fix = "set --traefik-constraint";
            definition.steps = Err(format!("its service may be for an internal Traefik: {fix}"));
        }
        format!(
            "label {label} may select an internal Traefik, so the service is not served: name the \
             public one with `shoal swarm update --traefik-constraint LABEL=VALUE`"
        )
    } else {
        return;
    };
    if spec.routes.iter().chain(&spec.hostless).any(|route| route.router.is_some()) {
        spec.rejections.push(reason);
        spec.block_all();
    }
}

fn is_public_name(name: &str) -> bool {
    let mut words = name.trim().split(['.', '-', '_']).filter(|it| !NEUTRAL_WORDS.contains(it));
    words.next().is_some_and(|word| PUBLIC_WORDS.contains(&word)) && words.next().is_none()
}
