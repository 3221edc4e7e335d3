//! Renders the metrics, with the name, type, unit and help text of each. A metric that Docker also
//! has means the same here.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::encoding::{prometheus_text, text as openmetrics_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};
use types::{NodeState, TaskState};

use crate::snapshot::{
    BuildMetrics, EncryptionMetrics, ManagerMetrics, MemberMetrics, MetricsSnapshot, NameMetrics,
    PeerMetrics, ServiceUsage, TunnelMetrics, VolumeMetrics,
};

/// The exposition format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsFormat {
    /// OpenMetrics 1.0.
    OpenMetrics,
    /// Prometheus' own, 0.0.4.
    Prometheus,
}

impl MetricsFormat {
    /// Returns the format for a client that sends this `Accept` header.
    #[must_use]
    pub fn accepted(accept: &str) -> Self {
        match accept.to_ascii_lowercase().contains("application/openmetrics-text") {
            true => Self::OpenMetrics,
            false => Self::Prometheus,
        }
    }

    #[must_use]
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
        }
    }
}

/// Renders the metrics in the given format.
///
/// # Errors
/// None that memory does not make: the writer takes everything.
pub fn render(facts: MetricsSnapshot, format: MetricsFormat) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(FactsCollector(facts)));
    let mut out = String::new();
    match format {
        MetricsFormat::OpenMetrics => openmetrics_text::encode(&mut out, &registry)?,
        MetricsFormat::Prometheus => prometheus_text::encode(&mut out, &registry)?,
    }
    Ok(out)
}

#[derive(Debug)]
struct FactsCollector(MetricsSnapshot);

impl Collector for FactsCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Writer(encoder);
        let facts = &self.0;
        out.build(&facts.build)?;
        if let Some(member) = &facts.member {
            out.member(member)?;
        }
        if let Some(manager) = &facts.manager {
            out.manager(manager)?;
        }
        if let Some(encryption) = &facts.encryption {
            out.encryption(encryption)?;
            out.tunnels(&encryption.tunnels)?;
            out.peers(&encryption.tunnels)?;
        }
        if let Some(bytes) = facts.relayed_bytes {
            let help = "Traffic that this node has relayed between nodes in other sites";
            out.counters("shoal_relayed", help, &Unit::Bytes, [(Labels::new(), bytes)])?;
        }
        out.services(&facts.services)?;
        out.names(&facts.names)
    }
}

type Labels = Vec<(&'static str, String)>;

struct Writer<'a>(DescriptorEncoder<'a>);

/// The swarm's own, named as Docker's.
impl Writer<'_> {
    fn member(&mut self, member: &MemberMetrics) -> fmt::Result {
        let labels =
            vec![("swarm_id", member.cluster.to_string()), ("node_id", member.node.to_string())];
        self.gauges("swarm_node_info", "Information related to the swarm", [(labels, 1)])?;
        for (name, help, bytes) in [
            ("shoal_image_sent", "Bytes of image layers sent to other nodes", member.image_bytes.0),
            (
                "shoal_image_received",
                "Bytes of image layers received from other nodes",
                member.image_bytes.1,
            ),
        ] {
            self.counters(name, help, &Unit::Bytes, [(Labels::new(), bytes)])?;
        }
        let help = "Whether this node is a manager or not";
        self.gauge("swarm_node_manager", help, u64::from(member.manager))
    }

    fn manager(&mut self, facts: &ManagerMetrics) -> fmt::Result {
        let help = "Indicates if this manager node is a leader";
        self.gauge("swarm_manager_leader", help, u64::from(facts.leader))?;
        let state = |name: &str| vec![("state", name.to_owned())];
        let nodes = NodeState::ALL.into_iter().map(|item| {
            let count = facts.nodes.get(&item).copied().unwrap_or_default();
            (state(item.name()), count)
        });
        self.gauges("swarm_manager_nodes", "The number of nodes", nodes)?;
        let tasks = TaskState::ALL.into_iter().map(|item| {
            let count = facts.tasks.get(&item).copied().unwrap_or_default();
            (state(item.name()), count)
        });
        let help = "The number of tasks in the cluster object store";
        self.gauges("swarm_manager_tasks_total", help, tasks)?;
        let help = "The number of services in the cluster object store";
        self.gauge("swarm_manager_services_total", help, facts.services)?;
        let help = "The number of networks in the cluster object store";
        self.gauge("swarm_manager_networks_total", help, facts.networks)?;
        let help = "The number of secrets in the cluster object store";
        self.gauge("swarm_manager_secrets_total", help, facts.secrets)?;
        let help = "The number of configs in the cluster object store";
        self.gauge("swarm_manager_configs_total", help, facts.configs)?;
        self.family(
            "shoal_cluster_backup_age",
            "Age of the last scheduled cluster backup",
            Some(&Unit::Seconds),
            MetricType::Gauge,
            facts.cluster_backup_age.map(|millis| (Vec::new(), millis)),
            |millis| ConstGauge::new(millis as f64 / 1_000.0),
        )?;
        self.volumes(&facts.volumes)?;
        self.problems(facts)?;
        self.latencies(facts)
    }

    fn problems(&mut self, facts: &ManagerMetrics) -> fmt::Result {
        let counts = facts.problem_counts.iter();
        let counts = counts.map(|(kind, count)| (vec![("kind", (*kind).to_owned())], *count));
        self.gauges("shoal_problems", "The number of current problems of each kind", counts)?;
        let problems = facts.problems.iter().map(|((kind, object_type, object), count)| {
            let labels = [("kind", *kind), ("object_type", *object_type), ("object", object)];
            (labels.map(|(name, value)| (name, value.to_owned())).to_vec(), *count)
        });
        self.gauges("shoal_problem", "A current problem of one object", problems)?;
        let tasks = |pick: fn(&(u64, u64)) -> u64| {
            let services = facts.service_tasks.iter();
            services.map(move |(name, counts)| (vec![("service", name.clone())], pick(counts)))
        };
        self.gauges("shoal_service_running_tasks", "Running tasks of a service", tasks(|it| it.0))?;
        self.gauges("shoal_service_desired_tasks", "Desired tasks of a service", tasks(|it| it.1))?;
        let crashes = by_service(&facts.service_crashes);
        self.gauges("shoal_service_crashes", "Crashes of a service's current version", crashes)?;
        self.family(
            "shoal_service_restarts",
            "Tasks of a service that have crashed",
            None,
            MetricType::Counter,
            by_service(&facts.service_restarts),
            ConstCounter::new,
        )
    }

    fn services(&mut self, usage: &ServiceUsage) -> fmt::Result {
        self.family(
            "shoal_service_cpu",
            "CPU time of a service's tasks on this node",
            Some(&Unit::Seconds),
            MetricType::Counter,
            by_service(&usage.cpu_ns),
            |nanos| ConstCounter::new(nanos as f64 / 1e9),
        )?;
        self.gauges(
            "shoal_service_memory_bytes",
            "Memory of a service's tasks on this node, without inactive files",
            by_service(&usage.memory_bytes),
        )?;
        self.family(
            "shoal_service_oom_kills",
            "Processes of a service on this node that were killed for running out of memory",
            None,
            MetricType::Counter,
            by_service(&usage.oom_kills),
            ConstCounter::new,
        )
    }

    fn volumes(&mut self, volumes: &[VolumeMetrics]) -> fmt::Result {
        type Figure = fn(&VolumeMetrics) -> Option<u64>;
        let samples = |figure: Figure| {
            volumes.iter().filter_map(move |item| {
                Some((
                    vec![("volume", item.name.clone()), ("node", item.node.clone())],
                    figure(item)?,
                ))
            })
        };
        let times: [(&str, &str, Figure); 5] = [
            ("shoal_volume_copy_age", "Age of the standby copy", |item| item.copy_age),
            ("shoal_volume_backup_age", "Age of the last backup", |item| item.backup_age),
            ("shoal_volume_verify_age", "Time since a backup was last verified", |item| {
                item.verify_age
            }),
            ("shoal_volume_pause", "How long the last sync paused the containers", |item| {
                item.pause
            }),
            (
                "shoal_volume_loss",
                "Upper bound on the time span of writes lost in the last failover",
                |item| item.loss,
            ),
        ];
        for (name, help, figure) in times {
            let seconds = |millis: u64| ConstGauge::new(millis as f64 / 1_000.0);
            self.family(
                name,
                help,
                Some(&Unit::Seconds),
                MetricType::Gauge,
                samples(figure),
                seconds,
            )?;
        }
        self.gauges(
            "shoal_volume_round_bytes",
            "Bytes sent in the last sync",
            samples(|item| item.sync_bytes),
        )?;
        self.gauges(
            "shoal_volume_attention",
            "1 while the volume has an operation in progress or a problem",
            samples(|item| Some(item.has_status.into())),
        )
    }

    fn latencies(&mut self, facts: &ManagerMetrics) -> fmt::Result {
        for (name, help, latency) in [
            (
                "shoal_log_sync",
                "Time to write Raft log entries and sync them to disk",
                &facts.log_sync,
            ),
            ("swarm_raft_transaction_latency", "Raft transaction latency.", &facts.commit),
            (
                "shoal_task_placement",
                "Time from creating a task to assigning it to a node",
                &facts.placement,
            ),
            (
                "shoal_task_assignment",
                "Time from assigning a task until its node accepts it",
                &facts.assignment,
            ),
        ] {
            let count = latency.buckets.iter().map(|(_, count)| count).sum();
            let kind = MetricType::Histogram;
            let mut metric = self.0.encode_descriptor(name, help, Some(&Unit::Seconds), kind)?;
            metric.encode_histogram::<NoLabelSet>(latency.sum, count, &latency.buckets, None)?;
        }
        Ok(())
    }
}

impl Writer<'_> {
    fn build(&mut self, build: &BuildMetrics) -> fmt::Result {
        let help = "Version of this Shoal build";
        let labels: Labels =
            vec![("version", build.version.to_owned()), ("commit", build.commit.to_owned())];
        self.0.encode_descriptor("shoal_build", help, None, MetricType::Info)?.encode_info(&labels)
    }

    fn names(&mut self, names: &[NameMetrics]) -> fmt::Result {
        if names.is_empty() {
            return Ok(());
        }
        let responses = names.iter().flat_map(|item| {
            (1..).zip(item.responses).map(|(class, count): (u8, u64)| {
                (vec![("name", item.name.clone()), ("status", format!("{class}xx"))], count)
            })
        });
        let help = "HTTP requests by host name and class of status";
        self.family(
            "shoal_http_requests",
            help,
            None,
            MetricType::Counter,
            responses,
            ConstCounter::new,
        )?;
        let help = "Time from an HTTP request to the headers of its response";
        let kind = MetricType::Histogram;
        let mut family = self.0.encode_descriptor(
            "shoal_http_request_duration",
            help,
            Some(&Unit::Seconds),
            kind,
        )?;
        for NameMetrics { name, latency, .. } in names {
            let count = latency.buckets.iter().map(|(_, count)| count).sum();
            let labels = [("name", name.as_str())];
            let mut metric = family.encode_family(&labels)?;
            metric.encode_histogram::<NoLabelSet>(latency.sum, count, &latency.buckets, None)?;
        }
        Ok(())
    }

    fn encryption(&mut self, facts: &EncryptionMetrics) -> fmt::Result {
        if let Some(backend) = facts.backend {
            let help = "WireGuard implementation on this node: kernel or user space";
            let labels: Labels = vec![("backend", backend.name().to_owned())];
            let name = "shoal_encryption";
            self.0.encode_descriptor(name, help, None, MetricType::Info)?.encode_info(&labels)?;
        }
        if let Some(generation) = facts.generation {
            let help = "Newest key generation in use with every peer";
            self.gauge("shoal_encryption_key_generation", help, generation.into())?;
        }
        let clear = [("in", facts.clear_received), ("out", facts.clear_sent)]
            .map(|(direction, count)| (vec![("direction", direction.to_owned())], count));
        self.counters(
            "shoal_encryption_clear_text",
            "Unencrypted packets on encrypted networks that the host dropped",
            &packets(),
            clear,
        )?;
        self.counters(
            "shoal_encryption_foreign",
            "Tunnel packets dropped because their sender is not on the target network",
            &packets(),
            [(Labels::new(), facts.wrong_vni)],
        )
    }

    fn tunnels(&mut self, tunnels: &[TunnelMetrics]) -> fmt::Result {
        let works = tunnels.iter().map(|item| (generation(item), u64::from(item.works)));
        self.gauges(
            "shoal_tunnel_up",
            "Whether the WireGuard device of a key generation is working",
            works,
        )?;
        let drops = tunnels.iter().flat_map(|item| {
            item.drops.iter().map(|(cause, count)| (with_cause(generation(item), cause), *count))
        });
        let help = "Dropped packets by cause, including packets from unknown peers";
        self.counters("shoal_tunnel_dropped", help, &packets(), drops)
    }

    fn peers(&mut self, tunnels: &[TunnelMetrics]) -> fmt::Result {
        let all = || {
            let peers = tunnels.iter().flat_map(|of| of.peers.iter().map(move |item| (of, item)));
            peers.map(|(of, item)| (peer(of, item), item))
        };
        self.gauges(
            "shoal_tunnel_peer_in_use",
            "Whether traffic to the peer uses this key generation",
            all().map(|(labels, peer)| (labels, u64::from(peer.in_use))),
        )?;
        let shaken = all().map(|(labels, peer)| (labels, unix_seconds(peer.last_handshake)));
        let name = "shoal_tunnel_peer_last_handshake_timestamp";
        let help = "Unix time of the last handshake with the peer, or 0 if there was none";
        self.family(name, help, Some(&Unit::Seconds), MetricType::Gauge, shaken, ConstGauge::new)?;
        self.counters(
            "shoal_tunnel_peer_sent",
            "Bytes sent to the peer through the tunnel",
            &Unit::Bytes,
            all().map(|(labels, peer)| (labels, peer.sent_bytes)),
        )?;
        self.counters(
            "shoal_tunnel_peer_received",
            "Bytes received from the peer through the tunnel",
            &Unit::Bytes,
            all().map(|(labels, peer)| (labels, peer.received_bytes)),
        )?;
        let drops = all().flat_map(|(labels, peer)| {
            let drop =
                move |(cause, count): (&String, &u64)| (with_cause(labels.clone(), cause), *count);
            peer.drops.iter().map(drop).collect::<Vec<_>>()
        });
        let help = "Dropped packets to and from the peer, by cause";
        self.counters("shoal_tunnel_peer_dropped", help, &packets(), drops)
    }
}

impl Writer<'_> {
    fn gauge(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        self.gauges(name, help, [(Labels::new(), value)])
    }

    fn gauges(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (Labels, u64)>,
    ) -> fmt::Result {
        self.family(name, help, None, MetricType::Gauge, samples, ConstGauge::new)
    }

    fn counters(
        &mut self,
        name: &str,
        help: &str,
        unit: &Unit,
        samples: impl IntoIterator<Item = (Labels, u64)>,
    ) -> fmt::Result {
        self.family(name, help, Some(unit), MetricType::Counter, samples, ConstCounter::new)
    }

    /// A family without samples is left out.
    fn family<V, M: EncodeMetric>(
        &mut self,
        name: &str,
        help: &str,
        unit: Option<&Unit>,
        kind: MetricType,
        samples: impl IntoIterator<Item = (Labels, V)>,
        metric: impl Fn(V) -> M,
    ) -> fmt::Result {
        let mut samples = samples.into_iter().peekable();
        if samples.peek().is_none() {
            return Ok(());
        }
        let mut family = self.0.encode_descriptor(name, help, unit, kind)?;
        for (labels, value) in samples {
            let metric = metric(value);
            match labels.is_empty() {
                true => metric.encode(family.encode_family(&NO_LABELS)?)?,
                false => metric.encode(family.encode_family(&labels)?)?,
            }
        }
        Ok(())
    }
}

const NO_LABELS: [(&str, &str); 0] = [];

fn by_service(values: &BTreeMap<String, u64>) -> impl Iterator<Item = (Labels, u64)> {
    values.iter().map(|(name, value)| (vec![("service", name.clone())], *value))
}

fn packets() -> Unit {
    Unit::Other("packets".to_owned())
}

fn generation(tunnel: &TunnelMetrics) -> Labels {
    vec![("generation", tunnel.generation.to_string())]
}

fn peer(tunnel: &TunnelMetrics, peer: &PeerMetrics) -> Labels {
    vec![
        ("peer_id", peer.node.to_string()),
        ("peer", peer.hostname.clone()),
        ("generation", tunnel.generation.to_string()),
    ]
}

fn with_cause(mut labels: Labels, cause: &str) -> Labels {
    labels.push(("cause", cause.to_owned()));
    labels
}

/// To the millisecond, which is more than is known.
fn unix_seconds(at: Option<SystemTime>) -> f64 {
    let since = at.and_then(|at| at.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    since.as_millis() as f64 / 1_000.0
}

#[cfg(test)]
mod tests;
