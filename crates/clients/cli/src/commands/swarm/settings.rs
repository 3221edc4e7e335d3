//! The options that `swarm init` and `swarm update` share.

use base::Millis;
use types::ClusterSpec;

use crate::flags::external_ca::parse_external_ca;
use crate::flags::spec::set_label;
use crate::flags::values::{on_or_off, parse_duration};

/// Swarm settings. An omitted option keeps its current or default value.
#[derive(clap::Args, Debug, Default)]
pub(crate) struct Settings {
    /// Encrypt the managers' keys on disk, so that a restarted manager needs `swarm unlock`
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true")]
    pub(crate) autolock: Option<bool>,
    /// Validity period of node certificates, at least 1h [default: 2160h0m0s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) cert_expiry: Option<Millis>,
    /// Server that signs for the cluster's CA, as protocol=cfssl,url=URL; replaces the current
    /// ones. To change the CA itself, use `swarm ca --rotate`
    #[arg(long, value_name = "SPEC", value_parser = parse_external_ca)]
    pub(crate) external_ca: Vec<types::ExternalCa>,
    /// Interval between node heartbeats [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) dispatcher_heartbeat: Option<Millis>,
    /// Number of old tasks to keep per slot, or a negative number to keep all [default: 5]
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub(crate) task_history_limit: Option<i64>,
    /// Number of Raft log entries between snapshots [default: 10000]
    #[arg(long, value_name = "N")]
    pub(crate) snapshot_interval: Option<u64>,
    /// Number of old Raft snapshots that each manager keeps, at most 100 [default: 0]
    #[arg(long, value_name = "N")]
    pub(crate) max_snapshots: Option<u64>,
    /// Log driver for new and updated services that set none; use "" to turn this off
    #[arg(long, value_name = "DRIVER")]
    pub(crate) log_driver: Option<String>,
    /// Option of that log driver, such as max-size=10m
    #[arg(long, value_name = "KEY=VALUE", value_parser = crate::flags::values::parse_label)]
    pub(crate) log_opt: Vec<(String, String)>,
    /// Whether images built or loaded on a worker can run on other nodes. Turn this on only if
    /// you trust every worker [default: off]
    #[arg(long, value_name = "MODE", value_parser = on_or_off())]
    pub(crate) worker_images: Option<String>,
    /// Remove workers that have been down for this long, unless they have a volume's only copy;
    /// `off` keeps them [default: off]
    #[arg(long, value_name = "DURATION")]
    pub(crate) remove_down_nodes: Option<String>,
    /// Name of the cluster in chat notifications; use "" to remove it
    #[arg(long, value_name = "NAME")]
    pub(crate) cluster_name: Option<String>,
    /// How long the managers keep the audit trail [default: 90d]
    #[arg(long, value_name = "DURATION")]
    pub(crate) audit_retention: Option<String>,
    /// Host name under which the managers serve the API to callers with a token; use "" to turn
    /// this off
    #[arg(long, value_name = "NAME")]
    pub(crate) api_name: Option<String>,
    /// Whether the managers serve the dashboard at /ui/ under --api-name [default: off]
    #[arg(long, value_name = "MODE", value_parser = on_or_off())]
    pub(crate) dashboard: Option<String>,
    /// Whether services' Traefik labels are read as routes [default: off]
    #[arg(long, value_name = "MODE", value_parser = on_or_off())]
    pub(crate) traefik_labels: Option<String>,
    /// Serve Traefik's labels only for services with one of these comma-separated labels; use "" to
    /// turn this off
    #[arg(long, value_name = "LABEL=VALUE")]
    pub(crate) traefik_constraint: Option<String>,
    /// Config with Traefik's dynamic configuration, for `@file`; use "" to turn this off
    #[arg(long, value_name = "CONFIG")]
    pub(crate) traefik_file: Option<String>,
    /// Comma-separated middlewares that come first on every Traefik router; use "" for none
    #[arg(long, value_name = "NAMES")]
    pub(crate) traefik_middlewares: Option<String>,
    /// Comma-separated ACME directories to get certificates from [default: Let's Encrypt]
    #[arg(long, value_name = "URLS")]
    pub(crate) acme_url: Option<String>,
    /// Contact address for a new ACME account
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) acme_email: Option<String>,
    /// Comma-separated secrets with `KEY_ID:HMAC_KEY`, for external account binding
    #[arg(long, value_name = "[CA=]SECRET")]
    pub(crate) acme_eab: Option<String>,
    /// Comma-separated certificate profiles to ask CAs for; use "" for their defaults
    #[arg(long, value_name = "[CA=]PROFILE")]
    pub(crate) acme_profile: Option<String>,
}

impl Settings {
    pub(crate) fn is_empty(&self) -> bool {
        self.autolock.is_none()
            && self.cert_expiry.is_none()
            && self.external_ca.is_empty()
            && self.dispatcher_heartbeat.is_none()
            && self.task_history_limit.is_none()
            && self.snapshot_interval.is_none()
            && self.max_snapshots.is_none()
            && self.log_driver.is_none()
            && self.log_opt.is_empty()
            && self.worker_images.is_none()
            && self.remove_down_nodes.is_none()
            && self.label_options().iter().all(|(_, value)| value.is_none())
    }

    pub(super) fn apply(&self, spec: &mut ClusterSpec) {
        spec.autolock = self.autolock.unwrap_or(spec.autolock);
        spec.certificate_expiry = self.cert_expiry.unwrap_or(spec.certificate_expiry);
        spec.dispatcher_heartbeat = self.dispatcher_heartbeat.unwrap_or(spec.dispatcher_heartbeat);
        spec.task_history_limit = self.task_history_limit.unwrap_or(spec.task_history_limit);
        spec.snapshot_interval = self.snapshot_interval.unwrap_or(spec.snapshot_interval);
        spec.snapshots_kept = self.max_snapshots.unwrap_or(spec.snapshots_kept);
        if !self.external_ca.is_empty() {
            spec.external_cas.clone_from(&self.external_ca);
        }
        if let Some(name) = self.log_driver.clone() {
            let name = if name == types::OFF { String::new() } else { name };
            spec.log_driver = Some(types::LogDriver { name, ..types::LogDriver::default() });
        }
        if !self.log_opt.is_empty() {
            spec.log_driver.get_or_insert_default().options.extend(self.log_opt.clone());
        }

        let label = types::labels::REMOVE_DOWN_NODES;
        match self.remove_down_nodes.as_deref() {
            Some("never") => drop(spec.labels.remove(label)),
            _ => set_label(&mut spec.labels, label, self.remove_down_nodes.as_ref()),
        }
        for (label, value) in self.label_options() {
            set_label(&mut spec.labels, label, value);
        }
        set_label(&mut spec.labels, types::labels::WORKER_IMAGES, self.worker_images.as_ref());
    }

    /// The options whose value is stored in a label of the cluster.
    fn label_options(&self) -> [(&'static str, Option<&String>); 12] {
        [
            (types::labels::CLUSTER_NAME, self.cluster_name.as_ref()),
            (types::labels::AUDIT_RETENTION, self.audit_retention.as_ref()),
            (types::web::API_NAME, self.api_name.as_ref()),
            (types::web::DASHBOARD, self.dashboard.as_ref()),
            (types::web::TRAEFIK_LABELS, self.traefik_labels.as_ref()),
            (types::web::TRAEFIK_CONSTRAINT, self.traefik_constraint.as_ref()),
            (types::web::TRAEFIK_FILE, self.traefik_file.as_ref()),
            (types::web::TRAEFIK_MIDDLEWARES, self.traefik_middlewares.as_ref()),
            (types::web::ACME_URL, self.acme_url.as_ref()),
            (types::web::ACME_EMAIL, self.acme_email.as_ref()),
            (types::web::ACME_EAB, self.acme_eab.as_ref()),
            (types::web::ACME_PROFILE, self.acme_profile.as_ref()),
        ]
    }
}
