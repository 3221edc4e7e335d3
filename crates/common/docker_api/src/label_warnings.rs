//! Warns about `shoal.*` labels that have no effect: they are unknown, are set in the wrong place,
//! or have a value that is ignored. A service's new label of the first two kinds is refused, but a
//! stored spec may have any.

use types::labels::{self, ISOLATION_STOP, Label, LabelNeed, LabelObject, PREFIX, SCALE};
use types::{Fault, Labels, MountKind, ServiceSpec};

/// These limit the work that one request can cause, and the size of the response's header.
const WARNINGS_MAX: usize = 20;
const KEY_CHARS_MAX: usize = 64;
const PROBLEM_CHARS_MAX: usize = 200;

/// Returns a warning for each label that is unknown, misplaced or invalid.
#[must_use]
pub fn label_warnings(object: LabelObject, labels: &Labels) -> Vec<String> {
    let check = |(key, value): (&String, &String)| match labels::find(key) {
        None => unknown(key),
        Some(label) if label.is_reserved() => None,
        Some(label) if !label.objects.contains(&object) => Some(misplaced(object, label)),
        Some(label) => label.check(value).err().map(|problem| ignored(key, &problem)),
    };
    labels.iter().filter_map(check).take(WARNINGS_MAX).collect()
}

/// Like [`label_warnings`], as one line for [`crate::with_warning`].
#[must_use]
pub fn label_warning(object: LabelObject, labels: &Labels) -> Option<String> {
    let warnings = label_warnings(object, labels);
    (!warnings.is_empty()).then(|| format!("WARNING: {}", warnings.join("; ")))
}

/// Checks the labels of a service, its containers and its volumes.
#[must_use]
pub fn service_label_warnings(spec: &ServiceSpec) -> Vec<String> {
    let container = &spec.task.container;
    let mut warnings = label_warnings(LabelObject::Service, &spec.labels);
    warnings.extend(label_warnings(LabelObject::TaskContainer, &container.labels));
    warnings.extend(labels::all().filter_map(|label| unmet_need(spec, label)));

    let faults = spec.delivery_faults().into_iter().take(WARNINGS_MAX);
    let volumes = volume_labels(spec).flat_map(|(object, labels)| label_warnings(object, labels));
    let more = faults.map(|it| ignored(&it.field, &it.message)).chain(volumes.take(WARNINGS_MAX));

    // An invalid value is found twice, and several mounts may have the same label.
    for warning in more {
        if !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }
    warnings
}

/// Refuses a new or changed label that would have no effect, because it is misspelled or misplaced.
/// For example, `shoal.http-allow` on a service's containers would leave its site open.
///
/// # Errors
/// Names the label, and its nearest name or its proper place.
pub fn check_new_labels(spec: &ServiceSpec, stored: Option<&ServiceSpec>) -> Result<(), Fault> {
    for (object, labels) in all_labels(spec) {
        for (key, value) in labels.iter().filter(|(key, _)| has_prefix(key)) {
            let problem = match labels::find(key) {
                None => misspelled(key),
                Some(label) if label.is_reserved() || label.objects.contains(&object) => continue,
                // One file may serve both `compose up` and `stack deploy`.
                Some(label)
                    if all_labels(spec).any(|(place, others)| {
                        label.objects.contains(&place) && others.get(key) == Some(value)
                    }) =>
                {
                    continue;
                }
                Some(label) => misplaced(object, label),
            };

            let mut known = stored.into_iter().flat_map(all_labels);
            if !known.any(|(place, known)| place == object && known.get(key) == Some(value)) {
                return Err(Fault::new(types::ErrorCode::Invalid, problem));
            }
        }
    }
    Ok(())
}

fn all_labels(spec: &ServiceSpec) -> impl Iterator<Item = (LabelObject, &Labels)> {
    let container = (LabelObject::TaskContainer, &spec.task.container.labels);
    [(LabelObject::Service, &spec.labels), container].into_iter().chain(volume_labels(spec))
}

fn volume_labels(spec: &ServiceSpec) -> impl Iterator<Item = (LabelObject, &Labels)> {
    spec.task.container.mounts.iter().map(|mount| {
        let is_csi = mount.kind == MountKind::Cluster;
        (if is_csi { LabelObject::CsiVolume } else { LabelObject::Volume }, mount.volume_labels())
    })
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

fn ignored(key: &str, problem: &str) -> String {
    format!("ignoring the label {key:.KEY_CHARS_MAX$}: {problem:.PROBLEM_CHARS_MAX$}")
}

fn unmet_need(spec: &ServiceSpec, label: &Label) -> Option<String> {
    let condition = match label.needs.filter(|_| spec.labels.contains_key(label.name))? {
        LabelNeed::Job if !spec.mode.is_job() => "unless the service is a job".to_owned(),
        LabelNeed::Label(other) if !spec.labels.contains_key(other) => format!("without {other}"),
        _ => return None,
    };
    Some(format!("the label {} has no effect {condition}", label.name))
}

fn misplaced(object: LabelObject, label: &Label) -> String {
    let name = label.shown_name();
    if object == LabelObject::StandaloneContainer && name == ISOLATION_STOP {
        return format!(
            "the label {name} is only for services, and keeps a standalone container from \
             starting: create the container without it"
        );
    }

    let home = match label.objects[0] {
        // `compose up` ignores `deploy.labels` too, so moving the label isn't enough.
        LabelObject::Service if object == LabelObject::StandaloneContainer => {
            "a service, with --label, or with `deploy.labels` and `shoal stack deploy`"
        }
        LabelObject::Service => "a service, with --label or `deploy.labels`",
        LabelObject::TaskContainer | LabelObject::StandaloneContainer => {
            "a service's containers, with --container-label or `labels` outside `deploy`"
        }
        LabelObject::Volume => {
            "a volume, with volume-label= in --mount or `labels` under `volumes`"
        }
        LabelObject::CsiVolume => "a CSI volume",
        LabelObject::Network | LabelObject::Secret | LabelObject::Config => {
            "a network, secret, config, volume or service"
        }
        LabelObject::Node => "a node",
        LabelObject::Cluster => "the cluster",
    };
    format!("the label {name} has no effect on a {}: set it on {home}", object.noun())
}

fn unknown(key: &str) -> Option<String> {
    has_prefix(key).then(|| format!("ignoring the {}", misspelled(key)))
}

fn has_prefix(key: &str) -> bool {
    key.get(..PREFIX.len()).is_some_and(|start| start.eq_ignore_ascii_case(PREFIX))
}

fn misspelled(key: &str) -> String {
    let key: String = key.chars().take(KEY_CHARS_MAX).collect();
    let lower = key.to_ascii_lowercase();
    let names = labels::all().map(Label::shown_name);
    let nearest = names.min_by_key(|name| strsim::osa_distance(&lower, name)).unwrap_or_default();
    format!("unknown label {key:?}: did you mean {nearest}?")
}

#[cfg(test)]
mod tests {
    use LabelObject::{Network, Node, Secret, Service, StandaloneContainer, TaskContainer, Volume};

    use super::*;

    fn warnings(object: LabelObject, label: &str) -> String {
        let (key, value) = label.split_once('=').unwrap_or((label, ""));
        label_warnings(object, &Labels::from([(key.to_owned(), value.to_owned())])).join("\n")
    }

    #[test]
    fn a_misspelt_label_gets_the_nearest_name() {
        for (key, nearest) in [
            ("shoal.canery", "shoal.canary?"),
            ("shoal.depends_on", "shoal.depends-on?"),
            ("Shoal.HTTP", "shoal.http?"),
        ] {
            assert!(warnings(Service, key).ends_with(nearest), "{key}");
        }
        assert!(warnings(Node, "shoal.wbe=false").ends_with("did you mean shoal.web?"));
        for key in ["shoal.http", "shoal", "com.example.shoal.tier", ""] {
            assert_eq!(warnings(Service, key), "");
        }
    }

    #[test]
    fn a_misplaced_label_gets_its_proper_place() {
        for (object, key, advice) in [
            (TaskContainer, "shoal.canary", "deploy.labels"),
            (Service, "shoal.backup", "volume-label"),
            (StandaloneContainer, "shoal.isolation-stop", "from starting"),
            (StandaloneContainer, "shoal.secret-env.PW", "--container-label"),
            (Volume, "shoal.csi-name", "a CSI volume"),
            (Node, "shoal.floating-ips", "the cluster"),
        ] {
            assert!(warnings(object, key).contains(advice), "{key}");
        }
        for (object, label) in [
            (Service, "shoal.follow-volume=on"),
            (Volume, "shoal.timezone=UTC"),
            (Volume, "shoal.shared=true"),
            (Secret, "shoal.shared=false"),
            (TaskContainer, "shoal.one-off"),
            (TaskContainer, "shoal.secret-env.PW"),
        ] {
            assert_eq!(warnings(object, label), "");
        }
    }

    #[test]
    fn only_a_new_or_changed_label_without_an_effect_is_refused() {
        let spec = |own: &[(&str, &str)], of_containers: &[(&str, &str)]| {
            let labels = |pairs: &[(&str, &str)]| {
                pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
            };
            let mut spec = ServiceSpec { labels: labels(own), ..ServiceSpec::default() };
            spec.task.container.labels = labels(of_containers);
            spec
        };
        let allow = [("shoal.http-allow", "10.0.0.0/8")];
        for wrong in [spec(&[], &allow), spec(&[("shoal.htp-auth", "users")], &[])] {
            assert!(check_new_labels(&wrong, None).is_err(), "{wrong:?}");
            assert!(check_new_labels(&wrong, Some(&wrong)).is_ok(), "{wrong:?}");
        }

        let narrowed = spec(&[], &[("shoal.http-allow", "10.1.0.0/16")]);
        assert!(check_new_labels(&narrowed, Some(&spec(&[], &allow))).is_err());
        assert!(check_new_labels(&spec(&allow, &allow), None).is_ok());
    }

    #[test]
    fn an_ignored_value_gets_the_valid_ones() {
        for (object, label, advice) in [
            (Network, "shoal.shared=yes", "`yes`: use true or false"),
            (Secret, "shoal.shared=on", "`on`: use true or false"),
            (Service, "shoal.request-alerts=no", "use true or false"),
            (Service, "shoal.stack-rules=docker", "use swarm or compose"),
            (Node, "shoal.relay=on", "use true or false"),
        ] {
            assert!(warnings(object, label).contains(advice), "{label}");
        }
    }

    #[test]
    fn a_label_that_does_not_suit_its_service_gets_one_warning() {
        for (key, value, advice) in [
            ("shoal.http-auth", "users", "no effect without shoal.http"),
            ("shoal.keep-finished", "3", "no effect unless the service is a job"),
            ("shoal.sleep-after", "1m", "requires the HTTP proxy"),
            ("shoal.canary", "yes", "use a form such as"),
        ] {
            let labels = Labels::from([(key.to_owned(), value.to_owned())]);
            let found = service_label_warnings(&ServiceSpec { labels, ..ServiceSpec::default() });
            assert!(found.len() == 1 && found[0].contains(advice), "{found:?}");
        }
    }
}
