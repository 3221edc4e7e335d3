//! `Swarm`, and the bodies of init, join and unlock. An omitted or zero setting means the default.

use base::{Millis, Timestamp};
use serde::{Deserialize, Serialize};
use types::{Availability, ClusterSpec, ErrorCode, Fault, Labels};

use super::{CertificateInfo, ObjectVersion, is_default, time};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Swarm {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: ObjectVersion,
    #[serde(with = "time")]
    pub created_at: Timestamp,
    #[serde(with = "time")]
    pub updated_at: Timestamp,
    pub spec: SwarmSpec,
    #[serde(rename = "TLSInfo")]
    pub tls_info: CertificateInfo,
    pub root_rotation_in_progress: bool,
    /// `trust`, `renew` or `retire`, during a rotation to or from a CA that Shoal didn't generate.
    #[serde(skip_serializing_if = "is_default")]
    pub root_rotation_phase: String,
    pub default_addr_pool: Vec<String>,
    pub subnet_size: u32,
    pub data_path_port: u32,
    /// Only where they were asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_tokens: Option<JoinTokens>,
    /// UDP ports of encrypted networks.
    pub encryption_ports: Vec<u16>,
    pub network_key_generation: u32,
    /// Format level that every manager can read.
    pub format_level: u32,
    /// A manager's address, for the join command that is shown with a token.
    #[serde(skip_serializing_if = "is_default")]
    pub join_address: String,
    #[serde(rename = "FloatingIPs", skip_serializing_if = "is_default")]
    pub floating_ips: Vec<FloatingIpInfo>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FloatingIpInfo {
    pub address: String,
    pub state: FloatingIpState,
    /// The owner's name, if it has one.
    pub node: String,
    /// Another node could take it over.
    pub can_move: bool,
    pub reason: String,
    pub hint: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FloatingIpState {
    Active,
    Failed,
    /// It has been removed, but the node still holds it.
    Releasing,
    #[default]
    #[serde(other)]
    Pending,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinTokens {
    pub worker: String,
    pub manager: String,
}

/// The progress of a WireGuard key rotation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct KeyRotationStatus {
    /// The key generation that nodes should have.
    pub generation: u32,
    /// Nodes that are ready, and nodes that are not: they change their keys when they are back.
    pub live: u32,
    pub away: u32,
    /// Live nodes that are not done.
    pub lags: Vec<KeyLag>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct KeyLag {
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub name: String,
    pub waits_for: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmSpec {
    pub name: String,
    pub labels: Labels,
    pub orchestration: Orchestration,
    pub raft: Raft,
    pub dispatcher: Dispatcher,
    #[serde(rename = "CAConfig")]
    pub ca_config: CaConfig,
    pub task_defaults: TaskDefaults,
    pub encryption_config: EncryptionConfig,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Orchestration {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task_history_retention_limit: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Raft {
    #[serde(skip_serializing_if = "is_default")]
    pub snapshot_interval: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_old_snapshots: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub log_entries_for_slow_followers: u64,
    pub election_tick: u64,
    pub heartbeat_tick: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Dispatcher {
    /// Nanoseconds, as all lengths of time.
    #[serde(skip_serializing_if = "is_default")]
    pub heartbeat_period: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CaConfig {
    #[serde(skip_serializing_if = "is_default")]
    pub node_cert_expiry: u64,
    /// Each number asks once for a new root.
    #[serde(skip_serializing_if = "is_default")]
    pub force_rotate: u64,
    /// A root of the user's own, PEM, and its key.
    #[serde(rename = "SigningCACert", skip_serializing_if = "is_default")]
    pub signing_ca_cert: String,
    #[serde(rename = "SigningCAKey", skip_serializing_if = "is_default")]
    pub signing_ca_key: types::RedactedString,
    #[serde(rename = "ExternalCAs", skip_serializing_if = "is_default")]
    pub external_cas: Vec<types::ExternalCa>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskDefaults {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_driver: Option<types::LogDriver>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EncryptionConfig {
    pub auto_lock_managers: bool,
}

/// Raft setting that Docker shows and nothing here follows: Raft has times of its own.
const ELECTION_TICK: u64 = 10;
const HEARTBEAT_TICK: u64 = 1;
const SLOW_FOLLOWERS: u64 = 500;
const NANOS: u64 = 1_000_000;

/// Never returns zero, which would select the default. Validation rejects a zero duration instead.
fn nanos(length: Millis) -> u64 {
    length.0.saturating_mul(NANOS).max(1)
}

impl From<&ClusterSpec> for SwarmSpec {
    fn from(spec: &ClusterSpec) -> Self {
        Self {
            name: "default".into(),
            labels: spec.labels.clone(),
            orchestration: Orchestration {
                task_history_retention_limit: Some(spec.task_history_limit),
            },
            raft: Raft {
                snapshot_interval: spec.snapshot_interval,
                keep_old_snapshots: Some(spec.snapshots_kept),
                log_entries_for_slow_followers: spec.entries_kept.unwrap_or(SLOW_FOLLOWERS),
                election_tick: ELECTION_TICK,
                heartbeat_tick: HEARTBEAT_TICK,
            },
            dispatcher: Dispatcher { heartbeat_period: nanos(spec.dispatcher_heartbeat) },
            ca_config: CaConfig {
                node_cert_expiry: nanos(spec.certificate_expiry),
                force_rotate: spec.force_rotate,
                external_cas: spec.external_cas.iter().map(shown_ca).collect(),
                ..CaConfig::default()
            },
            task_defaults: TaskDefaults { log_driver: spec.log_driver.clone() },
            encryption_config: EncryptionConfig { auto_lock_managers: spec.autolock },
        }
    }
}

impl SwarmSpec {
    /// Fails with an error that names any unsupported field.
    pub fn reject_unsupported(&self) -> Result<(), Fault> {
        let absent = |field: &str, message: &str| {
            let fault = Fault::invalid(field, format!("{message} not supported by this version"));
            Err(Fault { code: ErrorCode::Unimplemented, ..fault })
        };
        let raft = &self.raft;
        let shown = [0, ELECTION_TICK].contains(&raft.election_tick);
        if !shown || ![0, HEARTBEAT_TICK].contains(&raft.heartbeat_tick) {
            let field = if shown { "Raft.HeartbeatTick" } else { "Raft.ElectionTick" };
            return absent(
                field,
                "the managers choose the Raft timing themselves: custom values are",
            );
        }
        Ok(())
    }

    /// Applies the request to existing settings, keeping those that it omits.
    #[must_use]
    pub fn merge_into(mut self, known: &ClusterSpec) -> ClusterSpec {
        // The CLI before 0.5 sends every default, although its user can only name labels.
        let defaults = Self::from(&ClusterSpec::default());
        if self == (Self { labels: self.labels.clone(), ..defaults }) {
            self = Self { labels: self.labels, ..Self::default() };
        }

        let there = Self::from(known);
        let fill = |given: &mut u64, there: u64| {
            if *given == 0 {
                *given = there;
            }
        };
        fill(&mut self.dispatcher.heartbeat_period, there.dispatcher.heartbeat_period);
        fill(&mut self.ca_config.node_cert_expiry, there.ca_config.node_cert_expiry);
        fill(&mut self.raft.snapshot_interval, there.raft.snapshot_interval);
        self.labels = there.labels.into_iter().chain(self.labels).collect();
        let log_driver = &mut self.task_defaults.log_driver;
        *log_driver = log_driver.take().or(there.task_defaults.log_driver);
        let history = &mut self.orchestration.task_history_retention_limit;
        *history = history.or(there.orchestration.task_history_retention_limit);
        let snapshots = &mut self.raft.keep_old_snapshots;
        *snapshots = snapshots.or(there.raft.keep_old_snapshots);
        self.encryption_config.auto_lock_managers |= known.autolock;
        self.ca_config.force_rotate = known.force_rotate;
        if self.ca_config.external_cas.is_empty() {
            self.ca_config.external_cas = there.ca_config.external_cas;
        }
        let given = self.to_spec(known);
        ClusterSpec { entries_kept: given.entries_kept.or(known.entries_kept), ..given }
    }

    /// Converts the request, with defaults for omitted settings. Settings that Docker doesn't have
    /// are taken from `known`.
    #[must_use]
    pub fn to_spec(self, known: &ClusterSpec) -> ClusterSpec {
        let defaults = ClusterSpec::default();
        let or = |given: u64, default: u64| if given == 0 { default } else { given };
        let length = |nanos: u64, default: Millis| match nanos {
            0 => default,
            nanos => Millis(nanos.div_ceil(NANOS)),
        };
        let history = self.orchestration.task_history_retention_limit;
        // A server that the client only sends back must not count as changed.
        let as_stored = |given: types::ExternalCa| {
            let stored = known.external_cas.iter().find(|it| shown_ca(it) == shown_ca(&given));
            stored.cloned().unwrap_or(given)
        };
        ClusterSpec {
            labels: self.labels,
            task_history_limit: history.unwrap_or(defaults.task_history_limit),
            dispatcher_heartbeat: length(
                self.dispatcher.heartbeat_period,
                defaults.dispatcher_heartbeat,
            ),
            certificate_expiry: length(
                self.ca_config.node_cert_expiry,
                defaults.certificate_expiry,
            ),
            snapshot_interval: or(self.raft.snapshot_interval, defaults.snapshot_interval),
            snapshots_kept: self.raft.keep_old_snapshots.unwrap_or(defaults.snapshots_kept),
            down_grace: known.down_grace,
            autolock: self.encryption_config.auto_lock_managers,
            entries_kept: Some(self.raft.log_entries_for_slow_followers)
                .filter(|kept| ![0, SLOW_FOLLOWERS].contains(kept)),
            force_rotate: self.ca_config.force_rotate,
            log_driver: self.task_defaults.log_driver,
            external_cas: self.ca_config.external_cas.into_iter().map(as_stored).collect(),
        }
    }
}

/// Returns a certificate with Docker's line ends. Stored certificates have CRLF, and must keep it,
/// because managers of all releases compare their text.
#[must_use]
pub fn shown_pem(stored: &str) -> String {
    stored.replace("\r\n", "\n")
}

fn shown_ca(stored: &types::ExternalCa) -> types::ExternalCa {
    types::ExternalCa { ca_certificate: shown_pem(&stored.ca_certificate), ..stored.clone() }
}

/// The body of `POST /swarm/init`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InitRequest {
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub data_path_port: u32,
    pub force_new_cluster: bool,
    pub spec: SwarmSpec,
    pub auto_lock_managers: bool,
    pub availability: Availability,
    pub default_addr_pool: Vec<String>,
    pub subnet_size: u32,
    /// Two UDP ports of encrypted networks; none: the usual ones.
    #[serde(skip_serializing_if = "is_default")]
    pub encryption_ports: Vec<u32>,
    /// With `force_new_cluster`, continues from the undamaged part of the Raft log.
    #[serde(skip_serializing_if = "is_default")]
    pub accept_loss: bool,
}

/// The body of `POST /swarm/join`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinRequest {
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub remote_addrs: Vec<String>,
    pub join_token: String,
    pub availability: Availability,
}

/// The body of `POST /swarm/unlock`, and what `GET /swarm/unlockkey` answers.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnlockKey {
    pub unlock_key: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_round_trip() {
        let spec =
            ClusterSpec { task_history_limit: 0, snapshots_kept: 2, ..ClusterSpec::default() };
        assert_eq!(SwarmSpec::from(&spec).to_spec(&spec), spec);
        let text = serde_json::to_vec(&SwarmSpec::from(&spec)).unwrap();
        assert_eq!(crate::decode_json::<SwarmSpec>(&text).unwrap().to_spec(&spec), spec);
    }

    #[test]
    fn what_docker_init_sends_is_the_default() {
        let text = br#"{"ListenAddr":"0.0.0.0:2377","Spec":{"Labels":null,"Orchestration":{},
            "Raft":{"ElectionTick":0,"HeartbeatTick":0},"Dispatcher":{},"CAConfig":{},
            "TaskDefaults":{},"EncryptionConfig":{"AutoLockManagers":false}},"Availability":"",
            "DefaultAddrPool":[],"SubnetSize":24}"#;
        let init: InitRequest = crate::decode_json(text).unwrap();
        assert_eq!(init.spec.to_spec(&ClusterSpec::default()), ClusterSpec::default());
        assert_eq!(init.availability, Availability::Active);
    }

    #[test]
    fn unsupported_settings_are_named() {
        let field = |text: &str| {
            let spec: SwarmSpec = crate::decode_json(text.as_bytes()).unwrap();
            let checked = spec.reject_unsupported().and_then(|()| {
                let spec = spec.to_spec(&ClusterSpec::default());
                types::validate_cluster_spec(&spec)
            });
            checked.map_err(|fault| fault.field)
        };
        let shown = serde_json::to_string(&SwarmSpec::from(&ClusterSpec::default())).unwrap();
        assert_eq!(field(&shown), Ok(()), "what is shown can be sent back");
        for (text, expected) in [
            (r#"{"Raft":{"ElectionTick":5}}"#, "Raft.ElectionTick"),
            (r#"{"Raft":{"HeartbeatTick":2}}"#, "Raft.HeartbeatTick"),
            (r#"{"CAConfig":{"ExternalCAs":[{"Protocol":"cfssl"}]}}"#, "--external-ca"),
            (r#"{"CAConfig":{"NodeCertExpiry":1800000000000}}"#, "--cert-expiry"),
        ] {
            assert_eq!(field(text), Err(expected.to_owned()), "{text}");
        }
    }

    #[test]
    fn force_new_cluster_keeps_omitted_settings() {
        let known = ClusterSpec { task_history_limit: 9, autolock: true, ..ClusterSpec::default() };
        assert_eq!(SwarmSpec::default().merge_into(&known), known);
        let output =
            br#"{"EncryptionConfig":{"AutoLockManagers":true},"Raft":{"SnapshotInterval":7}}"#;
        let spec =
            crate::decode_json::<SwarmSpec>(output).unwrap().merge_into(&ClusterSpec::default());
        assert!(spec.autolock && spec.snapshot_interval == 7);
    }

    #[test]
    fn an_external_cas_certificate_is_shown_with_lf_and_stays_as_it_is_stored() {
        let ca = types::ExternalCa { ca_certificate: "a\r\nb\r\n".into(), ..Default::default() };
        let known = ClusterSpec { external_cas: vec![ca], ..ClusterSpec::default() };
        let shown = SwarmSpec::from(&known);
        assert_eq!(shown.ca_config.external_cas[0].ca_certificate, "a\nb\n");
        assert_eq!(shown.to_spec(&known).external_cas, known.external_cas);
    }
}
