//! Warns about `shoal.*` labels that are unknown, or are set where they have no effect.

use std::collections::BTreeSet;

use types::ServiceSpec;
use types::delivery::{SCALE, SECRET_ENV_PREFIX};

const PREFIX: &str = "shoal.";
// Together, these lists have every label that Shoal reads or sets, without the prefix.
const ON_SERVICES: &str = "
    blue-green canary depends-on follow-tag follow-volume http http-auth http-cert http-clients
    http-headers http-preview http-protocol http-redirect http-sticky http-strip keep-finished
    keep-finished-for pre-deploy rebalance request-alerts scale schedule sleep-after stack-rules
    stopped timezone update-deadline
    http-allow http-compress http-forward-auth http-forward-auth-headers http-maintenance
    http-priority http-rate-limit
";
const ON_TASKS: &str = "isolation-stop runtime secret-env.NAME userns";
const ON_VOLUMES: &str = "
    backup backup-before backup-keep backup-schedule backup-secret backup-verify-command
    backup-verify-schedule copies csi-name follow-volume max-loss timezone
";
const ON_NODES: &str = "builder drain-deadline floating-ip relay site web";
const ON_CLUSTERS: &str = "
    acme-eab acme-email acme-profile acme-url
    api-name dashboard floating-ips remove-down-nodes traefik-constraint traefik-labels
    traefik-file traefik-middlewares worker-images cluster-name
";
const SET_BY_SHOAL: &str = "
    import import-completed import-phase import-ports import-run keep-follow-volume maintenance
    maintenance-expires one-off pre-deploy-task rebooting
";
/// The labels that users set, and where they belong.
const HOMES: [(&str, &str); 6] = [
    (ON_SERVICES, "a service, with --label or `deploy.labels`"),
    (ON_TASKS, "a service's containers, with --container-label or `labels` outside `deploy`"),
    (ON_VOLUMES, "a volume, with volume-label= in --mount or `labels` under `volumes`"),
    (ON_NODES, "a node"),
    (ON_CLUSTERS, "the cluster"),
    ("shared", "a network, secret, config, volume or service"),
];
/// These limit the work that one request can cause.
const WARNINGS_MAX: usize = 20;
const KEY_CHARS_MAX: usize = 64;

/// The kind of object that a label was set on.
#[derive(Clone, Copy, Debug)]
pub enum LabelPlace {
    Service,
    TaskContainer,
    StandaloneContainer,
    Volume,
}

/// Returns a warning for each unknown or misplaced label.
#[must_use]
pub fn label_warnings<'a>(
    place: LabelPlace,
    keys: impl Iterator<Item = &'a String>,
) -> Vec<String> {
    let keys: BTreeSet<&str> = keys.map(String::as_str).collect();
    let check = |key: &str| unknown(key).or_else(|| misplaced(place, key));
    keys.into_iter().filter_map(check).take(WARNINGS_MAX).collect()
}

/// Checks the labels of a service, its containers and its volumes.
#[must_use]
pub fn service_label_warnings(spec: &ServiceSpec) -> Vec<String> {
    let container = &spec.task.container;
    let volumes = container.mounts.iter().flat_map(|mount| mount.volume_labels().keys());
    let mut warnings = label_warnings(LabelPlace::Service, spec.labels.keys());
    warnings.extend(label_warnings(LabelPlace::TaskContainer, container.labels.keys()));
    warnings.extend(label_warnings(LabelPlace::Volume, volumes));
    warnings
}

/// The warning for a user who sets the replica count of an autoscaled service.
#[must_use]
pub fn autoscaling_warning(spec: &ServiceSpec) -> String {
    let name = &spec.name;
    let policy = spec.labels.get(SCALE).map_or("", String::as_str);
    format!(
        "service {name} is scaled by {SCALE}={policy}, so its replica count has no effect: change \
         or remove that label"
    )
}

fn known_names() -> impl Iterator<Item = &'static str> {
    HOMES.into_iter().map(|(names, _)| names).chain([SET_BY_SHOAL]).flat_map(str::split_whitespace)
}

fn misplaced(place: LabelPlace, key: &str) -> Option<String> {
    if matches!(place, LabelPlace::StandaloneContainer) && key == types::labels::ISOLATION_STOP {
        return Some(format!(
            "the label {key} is only for services, and keeps a standalone container from \
             starting: create the container without it"
        ));
    }

    if matches!(place, LabelPlace::Service | LabelPlace::Volume) && key == types::labels::SHARED {
        return None;
    }

    let (effective, object) = match place {
        LabelPlace::Service => (ON_SERVICES, "service"),
        LabelPlace::TaskContainer => (ON_TASKS, "container"),
        LabelPlace::StandaloneContainer => ("runtime userns", "standalone container"),
        LabelPlace::Volume => (ON_VOLUMES, "volume"),
    };
    let name = if key.starts_with(SECRET_ENV_PREFIX) {
        "secret-env.NAME"
    } else {
        key.strip_prefix(PREFIX)?
    };
    let is_in = |names: &str| names.split_whitespace().any(|known| known == name);

    let (_, home) = HOMES.into_iter().find(|&(names, _)| is_in(names))?;
    (!is_in(effective))
        .then(|| format!("the label {PREFIX}{name} has no effect on a {object}: set it on {home}"))
}

fn unknown(key: &str) -> Option<String> {
    if key.starts_with(SECRET_ENV_PREFIX) {
        return None;
    }

    let key: String = key.chars().take(KEY_CHARS_MAX).collect();
    let lower = key.to_ascii_lowercase();
    let name = lower.strip_prefix(PREFIX)?;
    let nearest = known_names().min_by_key(|known| strsim::osa_distance(name, known))?;

    let nearest = format!("{PREFIX}{nearest}");
    (key != nearest).then(|| format!("ignoring the unknown label {key:?}: did you mean {nearest}?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelt_label_gets_the_nearest_name() {
        for (key, nearest) in [
            ("shoal.canery", "shoal.canary?"),
            ("shoal.depends_on", "shoal.depends-on?"),
            ("Shoal.HTTP", "shoal.http?"),
        ] {
            assert!(unknown(key).unwrap().ends_with(nearest), "{key}");
        }
        for key in ["shoal.http", "shoal.secret-env.PW", "shoal", "com.example.shoal.tier", ""] {
            assert_eq!(unknown(key), None);
        }
    }

    #[test]
    fn a_misplaced_label_gets_its_proper_place() {
        for (place, key, advice) in [
            (LabelPlace::TaskContainer, "shoal.canary", "deploy.labels"),
            (LabelPlace::Service, "shoal.backup", "volume-label"),
            (LabelPlace::StandaloneContainer, "shoal.isolation-stop", "from starting"),
            (LabelPlace::StandaloneContainer, "shoal.secret-env.PW", "--container-label"),
        ] {
            assert!(label_warnings(place, [key.to_owned()].iter())[0].contains(advice), "{key}");
        }
        for (place, key) in [
            (LabelPlace::Service, "shoal.follow-volume"),
            (LabelPlace::Volume, "shoal.timezone"),
            (LabelPlace::Volume, "shoal.shared"),
            (LabelPlace::TaskContainer, "shoal.one-off"),
            (LabelPlace::TaskContainer, "shoal.secret-env.PW"),
        ] {
            assert_eq!(misplaced(place, key), None);
        }
    }

    #[test]
    fn the_known_labels_are_those_in_the_manual() {
        let page = include_str!("../../../../docs/reference/labels.md");
        let first_cells = page.lines().filter_map(|line| line.split('|').nth(1));
        let words = first_cells.flat_map(|cell| cell.split('`'));
        let documented: BTreeSet<&str> = words.filter_map(|it| it.strip_prefix(PREFIX)).collect();
        assert_eq!(documented, known_names().collect::<BTreeSet<_>>());
    }
}
