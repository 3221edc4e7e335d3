//! Warns about `shoal.*` labels that Shoal doesn't know, and suggests the nearest known name.

use std::collections::BTreeSet;

use types::ServiceSpec;
use types::delivery::{SCALE, SECRET_ENV_PREFIX};

const PREFIX: &str = "shoal.";
/// Every label that Shoal reads or sets, without the prefix.
const KNOWN: &str = "
    acme-email acme-url api-name backup backup-before backup-keep backup-schedule backup-secret
    backup-verify-command backup-verify-schedule blue-green builder canary copies depends-on
    drain-deadline floating-ip floating-ips follow-tag follow-volume http http-auth http-cert
    http-clients http-headers http-preview http-protocol http-redirect http-sticky http-strip
    import import-phase import-ports import-run isolation-stop keep-finished keep-finished-for
    keep-follow-volume maintenance maintenance-expires max-loss one-off pre-deploy pre-deploy-task
    rebalance rebooting relay remove-down-nodes request-alerts scale schedule secret-env.NAME
    shared site sleep-after stack-rules stopped timezone traefik-constraint traefik-labels
    update-deadline web worker-images
";
/// These limit the work that one request can cause.
const WARNINGS_MAX: usize = 20;
const KEY_CHARS_MAX: usize = 64;

/// Returns a warning for each unknown label.
pub fn label_warnings<'a>(keys: impl Iterator<Item = &'a String>) -> Vec<String> {
    let keys: BTreeSet<&str> = keys.map(String::as_str).collect();
    keys.into_iter().filter_map(warning).take(WARNINGS_MAX).collect()
}

/// Checks the labels of a service, its containers and its volumes.
#[must_use]
pub fn service_label_warnings(spec: &ServiceSpec) -> Vec<String> {
    let container = &spec.task.container;
    let volumes = container.mounts.iter().flat_map(|mount| mount.volume_labels().keys());
    label_warnings(spec.labels.keys().chain(container.labels.keys()).chain(volumes))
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

fn warning(key: &str) -> Option<String> {
    if key.starts_with(SECRET_ENV_PREFIX) {
        return None;
    }

    let key: String = key.chars().take(KEY_CHARS_MAX).collect();
    let lower = key.to_ascii_lowercase();
    let name = lower.strip_prefix(PREFIX)?;
    let nearest = KNOWN.split_whitespace().min_by_key(|known| strsim::osa_distance(name, known))?;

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
            assert!(warning(key).unwrap().ends_with(nearest), "{key}");
        }
        for key in ["shoal.http", "shoal.secret-env.PW", "shoal", "com.example.shoal.tier", ""] {
            assert_eq!(warning(key), None);
        }
    }

    #[test]
    fn the_known_labels_are_those_in_the_manual() {
        let page = include_str!("../../../../docs/reference/labels.md");
        let first_cells = page.lines().filter_map(|line| line.split('|').nth(1));
        let words = first_cells.flat_map(|cell| cell.split('`'));
        let documented: BTreeSet<&str> = words.filter_map(|it| it.strip_prefix(PREFIX)).collect();
        assert_eq!(documented, KNOWN.split_whitespace().collect::<BTreeSet<_>>());
    }
}
