//! Validates service, node and cluster specs.
//!
//! Every error names the field and says what is allowed. Anything that this version can't act on is
//! rejected. Checks that involve other objects, such as name conflicts, happen in `state`.

mod container;
mod external_ca;
mod local_network;
mod log_driver;
mod network;
mod network_plugins;
mod secret_or_config;

use base::Millis;

pub use container::validate_volume_name;
pub use local_network::{merge_config_network, validate_local_network_spec};
pub use network::{
    POOL_DEFAULT, POOL_MASK, network_name_taken, validate_address_pools, validate_aliases,
    validate_network_spec,
};
pub use secret_or_config::{validate_secret_or_config, validate_secret_value};

use crate::limits::{
    CERTIFICATE_EXPIRY_MAX, CERTIFICATE_EXPIRY_MIN, CPU_NANOS_MIN, DATA_PATH_PORT_DEFAULT,
    DURATION_MAX, ENCRYPTION_PORTS_DEFAULT, HEARTBEAT_MIN, LABEL_BYTES_MAX, LABELS_MAX,
    LIST_ENTRIES_MAX, MEMORY_BYTES_MIN, NAME_CHARS_MAX, REPLICAS_MAX, SNAPSHOTS_KEPT_MAX,
    TASK_HISTORY_MAX, TEXT_BYTES_MAX,
};
use crate::replay::Gate;
use crate::{
    ClusterSpec, Constraint, ConstraintComparison, ConstraintKey, ConstraintOperator,
    FailureAction, Fault, Labels, NodeSpec, Resources, ServiceMode, ServiceSpec, TaskResources,
    TaskSpec, UpdateConfig,
};

impl ServiceSpec {
    /// Rejects a spec that is invalid or unsupported, or that needs a format level above `level`.
    /// All managers must be able to store the same spec.
    pub fn validate(&self, level: u32) -> Result<(), Fault> {
        validate_name("--name", &self.name)?;
        validate_labels("--label", &self.labels)?;
        match self.mode {
            ServiceMode::Replicated(n) if n > REPLICAS_MAX => {
                return Err(Fault::invalid(
                    "--replicas",
                    format!("must be at most {REPLICAS_MAX}"),
                ));
            }
            ServiceMode::Replicated(_) | ServiceMode::Global => {}
            ServiceMode::ReplicatedJob(_) | ServiceMode::GlobalJob
                if !Gate::FullSpecs.is_in(level) =>
            {
                return Err(needs_upgrade("--mode"));
            }
            ServiceMode::ReplicatedJob(job) if job.total_completions > REPLICAS_MAX => {
                let message = format!("must be at most {REPLICAS_MAX}");
                return Err(Fault::invalid("--replicas", message));
            }
            ServiceMode::ReplicatedJob(_) | ServiceMode::GlobalJob => {
                if self.update.is_some() || self.rollback.is_some() {
                    let message = "update and rollback configuration is not supported for jobs";
                    return Err(Fault::invalid("--update-order", message));
                }
            }
        }
        match self.labels.keys().find(|label| label.starts_with(crate::labels::PREFIX)) {
            Some(label) if !Gate::ServiceLabels.is_in(level) => {
                return Err(needs_upgrade(label));
            }
            _ => self.validate_shoal_labels()?,
        }
        if !Gate::FullSpecs.is_in(level) && (self.update.is_some() || self.rollback.is_some()) {
            return Err(needs_upgrade("spec.update"));
        }
        for (field, config) in [("--update", &self.update), ("--rollback", &self.rollback)] {
            config.as_ref().map_or(Ok(()), |config| validate_update_config(field, config))?;
        }
        network::validate_service_networking(self, level)?;
        let counted = !self.mode.is_global();
        if self.task.placement.max_replicas > 0 && !counted {
            return Err(Fault::invalid(
                "--replicas-max-per-node",
                "can only be used with replicated or replicated-job mode",
            ));
        }
        self.task.validate(level)
    }
}

fn validate_update_config(kind: &str, config: &UpdateConfig) -> Result<(), Fault> {
    validate_duration(&format!("{kind}-delay"), config.delay.as_millis())?;
    validate_duration(&format!("{kind}-monitor"), config.monitor.as_millis())?;
    if !(0.0..=1.0).contains(&config.max_failure_ratio) {
        let message = "update-maxfailureratio cannot be less than 0 or bigger than 1";
        return Err(Fault::invalid(format!("{kind}-max-failure-ratio"), message));
    }
    if kind == "--rollback" && config.failure_action == FailureAction::Rollback {
        let message = "a rollback cannot be rolled back: use pause or continue";
        return Err(Fault::invalid("--rollback-failure-action", message));
    }
    Ok(())
}

impl TaskSpec {
    /// Rejects a template that no node can run, or that needs a format level above `level`.
    pub fn validate(&self, level: u32) -> Result<(), Fault> {
        self.container.validate(level)?;
        validate_resources("limit", &self.resources.limits)?;
        validate_resources("reserve", &self.resources.reservations)?;
        if self.resources.reservations.pids > 0 {
            return Err(Fault::invalid(
                "spec.reservations.pids",
                "processes can be limited but not reserved",
            ));
        }
        for (field, length) in
            [("--restart-delay", self.restart.delay), ("--restart-window", self.restart.window)]
        {
            validate_duration(field, length.as_millis())?;
            if !Gate::FullSpecs.is_in(level) && length.split().1 > 0 {
                return Err(needs_upgrade(field));
            }
        }
        validate_list("--constraint", &self.placement.constraints)?;
        for text in &self.placement.constraints {
            let constraint = Constraint::parse(text)?;
            let is_dockers = |item: &ConstraintComparison| {
                matches!(item.operator, ConstraintOperator::Equal | ConstraintOperator::NotEqual)
                    && item.key != ConstraintKey::Service
            };
            if !Gate::FullSpecs.is_in(level)
                && (constraint.soft
                    || constraint.alternatives.len() > 1
                    || !constraint.alternatives.iter().all(is_dockers))
            {
                return Err(needs_upgrade("--constraint"));
            }
        }
        if !Gate::FullSpecs.is_in(level)
            && self.placement.platforms.iter().any(|item| !item.variant.is_empty())
        {
            return Err(needs_upgrade("Placement.Platforms"));
        }
        validate_generic_resources(&self.resources, level)?;
        validate_list("--placement-pref", &self.placement.spread)?;
        // Newer managers accept what Docker does. If no node has the label, nothing is spread.
        for descriptor in self.placement.spread.iter().filter(|_| !Gate::FullSpecs.is_in(level)) {
            validate_spread(descriptor)?;
        }
        container::validate_swap(&self.resources, level)?;
        self.log_driver
            .as_ref()
            .map_or(Ok(()), |driver| log_driver::validate_log_driver(driver, level))
    }
}

/// Rejects too many labels, oversized labels and empty keys.
pub fn validate_labels(field: &str, labels: &Labels) -> Result<(), Fault> {
    if labels.len() > LABELS_MAX {
        return Err(Fault::invalid(field, format!("at most {LABELS_MAX} labels are allowed")));
    }
    if labels.keys().any(|key| key.trim().is_empty()) {
        return Err(Fault::invalid(field, "a label needs a key: key=value"));
    }
    let bytes: usize = labels.iter().map(|(k, v)| k.len() + v.len()).sum();
    if bytes > LABEL_BYTES_MAX {
        return Err(Fault::invalid(
            field,
            format!("labels must not exceed {LABEL_BYTES_MAX} bytes"),
        ));
    }
    Ok(())
}

/// Rejects an invalid node spec.
pub fn validate_node_spec(spec: &NodeSpec) -> Result<(), Fault> {
    validate_labels("--label-add", &spec.labels)?;
    spec.validate_shoal_labels()?;
    if spec.name.is_empty() { Ok(()) } else { validate_name("name", &spec.name) }
}

/// Validates a new cluster's UDP ports: the VXLAN port and the two WireGuard ports. Zero or an
/// empty list selects the defaults.
///
/// # Errors
/// Names the option, with what would be right.
pub fn validate_udp_ports(data_path: u32, encryption: &[u32]) -> Result<(u16, [u16; 2]), Fault> {
    let in_range = |port: u32| u16::try_from(port).ok().filter(|port| UDP_PORTS.contains(port));
    let path = match data_path {
        0 => DATA_PATH_PORT_DEFAULT,
        port => in_range(port).ok_or_else(|| {
            // Docker's message.
            let message =
                format!("Datapath port number is not in valid range (1024-49151) : {port}");
            Fault::invalid("--data-path-port", message)
        })?,
    };
    let field = "--encryption-ports";
    let two = match *encryption {
        [] => ENCRYPTION_PORTS_DEFAULT,
        [first, second] => {
            let bad = |port: u32| {
                let message = format!("port {port} is not in the valid range (1024-49151)");
                Fault::invalid(field, message)
            };
            let port = |port: u32| in_range(port).ok_or_else(|| bad(port));
            [port(first)?, port(second)?]
        }
        _ => {
            let message = "specify two ports, such as 4793,4794: one for the current keys and one \
                           for key rotation";
            return Err(Fault::invalid(field, message));
        }
    };
    if two[0] == two[1] {
        return Err(Fault::invalid(field, "the two ports must be different"));
    }
    if two.contains(&path) {
        let message = format!("port {path} is the data path port: choose another one");
        return Err(Fault::invalid(field, message));
    }
    Ok((path, two))
}

/// Docker's range for the data path port, which lies below the ephemeral ports.
const UDP_PORTS: std::ops::RangeInclusive<u16> = 1_024..=49_151;

/// Rejects cluster settings that are out of range.
pub fn validate_cluster_spec(spec: &ClusterSpec) -> Result<(), Fault> {
    validate_labels("labels", &spec.labels)?;
    crate::labels::check_cluster(&spec.labels)?;
    spec.validate_web_settings()?;
    log_driver::validate_default(spec.log_driver.as_ref())?;
    external_ca::validate(&spec.external_cas)?;
    if spec.task_history_limit > TASK_HISTORY_MAX {
        return Err(Fault::invalid(
            "--task-history-limit",
            format!("must be at most {TASK_HISTORY_MAX}"),
        ));
    }
    validate_range("down_grace", spec.down_grace, HEARTBEAT_MIN, DURATION_MAX)?;
    if spec.certificate_expiry < CERTIFICATE_EXPIRY_MIN {
        let least = CERTIFICATE_EXPIRY_MIN.0 / 60_000;
        let message = format!("minimum certificate expiry time is {least}m0s");
        return Err(Fault::invalid("--cert-expiry", message));
    }
    validate_range(
        "--cert-expiry",
        spec.certificate_expiry,
        CERTIFICATE_EXPIRY_MIN,
        CERTIFICATE_EXPIRY_MAX,
    )?;
    if spec.snapshot_interval == 0 {
        return Err(Fault::invalid("--snapshot-interval", "must be at least 1 log entry"));
    }
    if spec.snapshots_kept > SNAPSHOTS_KEPT_MAX {
        let message = format!("must be at most {SNAPSHOTS_KEPT_MAX}");
        return Err(Fault::invalid("--max-snapshots", message));
    }
    Ok(())
}

fn validate_range(field: &str, value: Millis, min: Millis, max: Millis) -> Result<(), Fault> {
    if value < min || value > max {
        let message = format!("must be between {} and {}", seconds(min), seconds(max));
        return Err(Fault::invalid(field, message));
    }
    Ok(())
}

fn seconds(value: Millis) -> String {
    format!("{}s", value.0 as f64 / 1_000.0)
}

fn validate_name(field: &str, name: &str) -> Result<(), Fault> {
    if name.chars().count() > NAME_CHARS_MAX {
        return Err(Fault::invalid(
            field,
            format!("name must be {NAME_CHARS_MAX} characters or fewer"),
        ));
    }
    let bytes = name.as_bytes();
    let edge = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    let inner = bytes.iter().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(b));
    if !(edge(bytes.first()) && edge(bytes.last()) && inner) {
        return Err(Fault::invalid(field, "name must be valid as a DNS name component")
            .hint("use letters, digits, - and _, and begin and end with a letter or digit"));
    }
    Ok(())
}

fn validate_resources(kind: &str, resources: &Resources) -> Result<(), Fault> {
    if (1..CPU_NANOS_MIN).contains(&resources.cpu_nanos) {
        let cores = resources.cpu_nanos as f64 / 1e9;
        let message = format!("invalid cpu value {cores}: Must be at least 0.001");
        return Err(Fault::invalid(format!("--{kind}-cpu"), message));
    }
    if (1..MEMORY_BYTES_MIN).contains(&resources.memory_bytes) {
        let message =
            format!("invalid memory value {}: Must be at least 4MiB", resources.memory_bytes);
        let hint = crate::small_size_hint(resources.memory_bytes);
        return Err(Fault::invalid(format!("--{kind}-memory"), message).hint(hint));
    }
    if resources.cpu_nanos > 1_000_000_000_000_000 {
        return Err(Fault::invalid(format!("--{kind}-cpu"), "is too large"));
    }
    if resources.memory_bytes > 1 << 60 {
        return Err(Fault::invalid(format!("--{kind}-memory"), "is too large"));
    }
    Ok(())
}

fn validate_generic_resources(resources: &TaskResources, level: u32) -> Result<(), Fault> {
    let wrong = |message: &str| Err(Fault::invalid("--generic-resource", message));
    let reserved = &resources.reservations.generic;
    if !resources.limits.generic.is_empty() {
        return wrong("generic resources can be reserved but not limited");
    }
    if !Gate::FullSpecs.is_in(level) && !reserved.is_empty() {
        return Err(needs_upgrade("--generic-resource"));
    }
    if reserved.len() > LIST_ENTRIES_MAX {
        return wrong("too many kinds");
    }
    let is_name = |name: &String| {
        !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.-/".contains(&b))
    };
    match reserved.keys().all(is_name) {
        true => Ok(()),
        false => wrong("a kind can only contain letters, digits and _.-/, as in gpu=2"),
    }
}

fn validate_duration(field: &str, duration: Millis) -> Result<(), Fault> {
    if duration > DURATION_MAX {
        return Err(Fault::invalid(field, "must be at most a year (8760h)"));
    }
    Ok(())
}

fn validate_list(field: &str, list: &[String]) -> Result<(), Fault> {
    if list.len() > LIST_ENTRIES_MAX {
        return Err(Fault::invalid(
            field,
            format!("at most {LIST_ENTRIES_MAX} entries are allowed"),
        ));
    }
    list.iter().try_for_each(|text| validate_text(field, text))
}

fn validate_text(field: &str, text: &str) -> Result<(), Fault> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(Fault::invalid(field, format!("must be at most {TEXT_BYTES_MAX} bytes")));
    }
    if text.contains('\0') {
        return Err(Fault::invalid(field, "must not contain a NUL byte"));
    }
    Ok(())
}

fn validate_spread(descriptor: &str) -> Result<(), Fault> {
    let lower = descriptor.to_ascii_lowercase();
    let known = ["node.labels.", "engine.labels."]
        .iter()
        .any(|prefix| lower.starts_with(prefix) && lower.len() > prefix.len());
    if known {
        return Ok(());
    }
    Err(Fault::invalid("--placement-pref", format!("cannot spread over `{descriptor}`"))
        .hint("use spread=node.labels.KEY or spread=engine.labels.KEY"))
}

/// The error for a field that can't be used until all managers are upgraded.
pub(crate) fn needs_upgrade(field: &str) -> Fault {
    let fault = unsupported(field, "some managers run an older release");
    fault.hint("upgrade Shoal on all managers first")
}

fn unsupported(field: &str, what: &str) -> Fault {
    Fault {
        code: crate::ErrorCode::Unimplemented,
        ..Fault::invalid(field, format!("{what}: not supported by this version"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::FORMAT_LEVEL;
    use crate::{ContainerSpec, Mount, Placement};

    fn spec(change: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
        let container = ContainerSpec { image: "nginx:1".into(), ..ContainerSpec::default() };
        let mut spec = ServiceSpec {
            name: "web".into(),
            labels: Labels::new(),
            task: TaskSpec { container, ..TaskSpec::default() },
            mode: ServiceMode::Replicated(1),
            update: None,
            rollback: None,
            endpoint: None,
            data_sharing: Default::default(),
        };
        change(&mut spec);
        spec
    }

    #[test]
    fn the_three_udp_ports_are_validated() {
        assert_eq!(validate_udp_ports(0, &[]), Ok((4789, ENCRYPTION_PORTS_DEFAULT)));
        assert_eq!(
            validate_udp_ports(4_790, &[51_820 - 10_000, 1_024]),
            Ok((4_790, [41_820, 1_024]))
        );
        for (path, two, field, words) in [
            (1_023, &[][..], "--data-path-port", "valid range (1024-49151) : 1023"),
            (0, &[4_793], "--encryption-ports", "specify two ports"),
            (0, &[4_793, 4_794, 4_795], "--encryption-ports", "specify two ports"),
            (0, &[4_793, 4_793], "--encryption-ports", "must be different"),
            (0, &[4_793, 51_820], "--encryption-ports", "port 51820 is not in the valid range"),
            (0, &[4_789, 4_793], "--encryption-ports", "4789 is the data path port"),
            (4_794, &[], "--encryption-ports", "4794 is the data path port"),
        ] {
            let fault = validate_udp_ports(path, two).unwrap_err();
            assert_eq!(fault.field, field, "{path} {two:?}");
            assert!(fault.message.contains(words), "{}", fault.message);
        }
    }

    #[test]
    fn a_plain_spec_passes() {
        assert_eq!(spec(|_| {}).validate(FORMAT_LEVEL), Ok(()));
    }

    #[test]
    fn every_error_names_the_field() {
        let cases: Vec<(&str, ServiceSpec)> = vec![
            ("--name", spec(|s| s.name = "-web".into())),
            ("--name", spec(|s| s.name = "x".repeat(64))),
            ("--replicas", spec(|s| s.mode = ServiceMode::Replicated(REPLICAS_MAX + 1))),
            (
                "--update-order",
                spec(|s| {
                    s.mode = ServiceMode::GlobalJob;
                    s.update = Some(UpdateConfig::default());
                }),
            ),
            (
                "--generic-resource",
                spec(|s| {
                    s.task.resources.limits.generic.insert("gpu".into(), 1);
                }),
            ),
            (
                "--replicas-max-per-node",
                spec(|s| {
                    s.mode = ServiceMode::Global;
                    s.task.placement.max_replicas = 1;
                }),
            ),
            ("image", spec(|s| s.task.container.image = String::new())),
            ("image", spec(|s| s.task.container.image = "Nginx".into())),
            ("image", spec(|s| s.task.container.image = "a b".into())),
            ("--limit-cpu", spec(|s| s.task.resources.limits.cpu_nanos = 1)),
            ("--limit-memory", spec(|s| s.task.resources.limits.memory_bytes = 4096)),
            ("--reserve-memory", spec(|s| s.task.resources.reservations.memory_bytes = 1)),
            (
                "--constraint",
                spec(|s| {
                    s.task.placement = Placement {
                        constraints: vec!["node.rol==x".into()],
                        ..Placement::default()
                    }
                }),
            ),
            ("--env", spec(|s| s.task.container.env = vec!["=x".into()])),
            ("--workdir", spec(|s| s.task.container.workdir = "tmp".into())),
            ("--hostname", spec(|s| s.task.container.hostname = "a..b".into())),
            ("--stop-signal", spec(|s| s.task.container.stop_signal = "SIGNOPE".into())),
            ("--cap-add or --cap-drop", spec(|s| s.task.container.cap_add = vec!["FLY".into()])),
            ("--mount", spec(|s| s.task.container.mounts = vec![Mount::default()])),
            ("--restart-delay", spec(|s| s.task.restart.delay = Millis::MAX.into())),
            (
                "--label",
                spec(|s| {
                    s.labels.insert(" ".into(), "x".into());
                }),
            ),
        ];
        for (field, spec) in cases {
            assert_eq!(spec.validate(FORMAT_LEVEL).unwrap_err().field, field);
        }
    }

    #[test]
    fn stop_signals_are_valid_exactly_if_earlier_releases_accept_them() {
        for (signal, is_valid) in [("RTMIN+31", true), ("SIGSIGTERM", true), ("sigterm", false)] {
            let spec = spec(|s| s.task.container.stop_signal = signal.into());
            assert_eq!(spec.validate(FORMAT_LEVEL).is_ok(), is_valid, "{signal}");
        }
    }

    #[test]
    fn an_old_entry_is_rejected_again_for_a_field_that_its_level_lacked() {
        let fine =
            crate::Healthcheck { interval: base::Nanos(2_003_004_000), ..Default::default() };
        let newest = spec(|s| s.task.container.healthcheck = Some(fine.clone()));
        assert_eq!(newest.validate(2).unwrap_err().field, "--health-interval");
        assert_eq!(newest.validate(FORMAT_LEVEL), Ok(()));
        let cases = [
            ("spec.update", spec(|s| s.update = Some(UpdateConfig::default()))),
            ("--init", spec(|s| s.task.container.init = Some(false))),
            ("--restart-delay", spec(|s| s.task.restart.delay = base::Nanos(5))),
            ("--placement-pref", spec(|s| s.task.placement.spread = vec!["node.id".into()])),
        ];
        for (field, spec) in cases {
            assert_eq!(spec.validate(1).unwrap_err().field, field);
            assert_eq!(spec.validate(FORMAT_LEVEL), Ok(()), "{field}");
        }
    }

    #[test]
    fn cluster_settings_have_bounds() {
        let with = |change: fn(&mut ClusterSpec)| {
            let mut spec = ClusterSpec::default();
            change(&mut spec);
            validate_cluster_spec(&spec)
        };
        assert_eq!(with(|_| {}), Ok(()));
        let fast = ClusterSpec { dispatcher_heartbeat: Millis(1), ..ClusterSpec::default() };
        assert_eq!(validate_cluster_spec(&fast), Ok(()));
        assert_eq!(fast.heartbeat(), HEARTBEAT_MIN);
        assert_eq!(with(|s| s.certificate_expiry = Millis(1)).unwrap_err().field, "--cert-expiry");
        assert_eq!(with(|s| s.snapshot_interval = 0).unwrap_err().field, "--snapshot-interval");
        let locked = ClusterSpec { autolock: true, ..ClusterSpec::default() };
        assert_eq!(validate_cluster_spec(&locked), Ok(()));
    }
}
