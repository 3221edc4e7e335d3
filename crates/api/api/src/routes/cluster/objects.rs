//! Converts stored cluster objects to Docker's API objects. Cluster secrets are never included.

use std::sync::Arc;

use docker_api::object::{
    self, AttachedNetwork, Attachment, CertificateInfo, ContainerStatus, Endpoint, JobStatus,
    NodeManager, NodeResources, ObjectVersion, PortStatus, Reason, UpdateStatus, VirtualIp,
    container_id,
};
use state::Snapshot;
use types::{
    Cluster, HostPort, Network, NetworkDriver, NetworkSpec, Node, PortSpec, PublishMode, Service,
    Task, TaskState, UpdateState,
};

use manager::api::tasks::{pending_reason, role};
use manager::api::{NodeFacts, with_prefix};

/// Includes the deciders' reasons, and those derived from node reports.
pub(super) fn service(
    view: &Snapshot,
    service: &Service,
    more: Vec<types::ServiceReason>,
) -> object::Service {
    let reason = |reason: &types::ServiceReason| Reason {
        decider: reason.decider.clone(),
        code: reason.code.to_string(),
        message: reason.message.clone(),
        count: reason.count,
        since: reason.since,
    };
    object::Service {
        id: service.id.to_string(),
        version: ObjectVersion { index: service.meta.spec_version },
        created_at: service.meta.created,
        updated_at: service.meta.updated,
        spec: Arc::clone(&service.spec),
        previous_spec: service.previous.clone(),
        endpoint: endpoint(view, service),
        update_status: service.update.as_ref().map(update_status),
        service_status: None,
        reasons: service.reasons.iter().chain(&more).map(reason).collect(),
        revision: service.revision,
        job_status: job_status(service),
        delivery: super::delivery::status(view, service),
        private_ports: crate::routes::port_access::private_ports(view, service),
        created_bind_sources: service
            .bind_sources
            .iter()
            .filter(|(_, source)| !source.existed)
            .map(|(path, _)| path.clone())
            .collect(),
    }
}

/// Docker numbers a job's runs. Shoal uses revision numbers, which also only grow.
fn job_status(service: &Service) -> Option<JobStatus> {
    let is_job = service.spec.mode.is_job();
    let run = service.run.clone().unwrap_or_default();
    is_job.then_some(JobStatus {
        job_iteration: ObjectVersion { index: run.revision },
        last_execution: run.started,
        completed_at: run.ended,
    })
}

fn endpoint(view: &Snapshot, service: &Service) -> Endpoint {
    let given = service.endpoint.as_deref();
    let vips = given.into_iter().flat_map(|given| &given.vips).flat_map(|vip| {
        let addresses = match view.network(vip.network) {
            Some(network) => with_prefix(network, vip),
            None => vip.addresses().map(|address| address.to_string()).collect(),
        };
        let network_id = vip.network.to_string();
        addresses.into_iter().map(move |addr| VirtualIp { network_id: network_id.clone(), addr })
    });
    Endpoint {
        spec: service.spec.endpoint.clone().unwrap_or_default(),
        ports: given.map(|given| given.ports.clone()).unwrap_or_default(),
        virtual_ips: vips.collect(),
    }
}

fn update_status(status: &types::UpdateStatus) -> UpdateStatus {
    let detail = status.detail();
    let ended = matches!(status.state, UpdateState::Completed | UpdateState::RollbackCompleted);
    UpdateStatus {
        state: status.state.name().to_owned(),
        started_at: status.started,
        completed_at: if ended { status.completed } else { base::Timestamp::ZERO },
        message: status.message.clone(),
        cause: detail.cause.name().to_owned(),
        summary: detail.summary,
        waits_for_disk: detail.waits_for_disk,
    }
}

/// After a rollback, a task refers to an old content by an ID that clients can't look up.
fn with_real_ids(view: &Snapshot, spec: &Arc<types::TaskSpec>) -> Arc<types::TaskSpec> {
    let real = |id| view.content(id).map_or(id, |object| object.id);
    let mut spec = Arc::clone(spec);
    if spec.container.files().any(|file| real(file.id) != file.id) {
        let container = &mut Arc::make_mut(&mut spec).container;
        for file in container.secrets.iter_mut().chain(&mut container.configs) {
            file.id = real(file.id);
        }
    }
    spec
}

pub(crate) fn task(view: &Snapshot, task: &Task) -> object::Task {
    let spec = view.revision(task.service, task.revision).map(|it| with_real_ids(view, &it.spec));
    let is_of_job = view.service(task.service).is_some_and(|service| service.spec.mode.is_job());
    let none = types::ResourceClaims::new();
    let reserved = spec.as_ref().map(|spec| spec.resources.reservations.generic.clone());
    let claims = task.claims.as_deref().unwrap_or(&none);
    object::Task {
        id: task.id.to_string(),
        version: ObjectVersion { index: task.meta.version },
        created_at: task.meta.created,
        updated_at: task.meta.updated,
        labels: types::Labels::new(),
        spec: spec.unwrap_or_default(),
        service_id: task.service.to_string(),
        slot: task.slot.number(),
        node_id: task.node.map(|node| node.to_string()).unwrap_or_default(),
        status: task_status(view, task),
        desired_state: desired_of(task, is_of_job).name().to_owned(),
        job_iteration: is_of_job.then_some(ObjectVersion { index: task.revision }),
        generic_resources: match task.node {
            Some(_) => object::generic(&reserved.unwrap_or_default(), claims),
            None => Vec::new(),
        },
        networks_attachments: attachments(view, task),
        role: role(view, task).unwrap_or_default().to_owned(),
        revision: task.revision,
        service_name: view
            .service(task.service)
            .map(|service| service.spec.name.clone())
            .unwrap_or_default(),
        node_name: task
            .node
            .and_then(|node| view.node(node))
            .map(|node| node.hostname().to_owned())
            .unwrap_or_default(),
    }
}

/// Returns the desired state to show for a task; a job's task should be complete in the end, not
/// running. As in Swarm, a task that has exited is shut down even if nothing replaces it.
pub(super) fn desired_of(task: &Task, is_of_job: bool) -> TaskState {
    match task.desired {
        TaskState::Running if is_of_job => TaskState::Complete,
        TaskState::Running if task.status.state.is_terminal() => TaskState::Shutdown,
        desired => desired,
    }
}

fn task_status(view: &Snapshot, task: &Task) -> object::TaskStatus {
    let status = &task.status;
    // A starting task has a container, which may be waiting for its first health check.
    let started =
        status.pid != 0 || status.exit_code.is_some() || status.state == types::TaskState::Starting;
    let container = started.then(|| ContainerStatus {
        container_id: container_id(task.id),
        pid: status.pid,
        exit_code: status.exit_code.unwrap_or(0),
        oom_killed: status.oom,
    });
    let port = |port: &HostPort| PortSpec {
        protocol: port.protocol,
        target: port.target,
        published: port.published,
        mode: PublishMode::Host,
        host: port.host.clone(),
        ..PortSpec::default()
    };
    let ports = status.ports.iter().flat_map(|ports| ports.iter()).map(port);
    let waits = status.state < TaskState::Accepted;
    let reason = || if waits { pending_reason(view, task) } else { data_wait(view, task) };
    let err = status.error.as_deref().map_or_else(reason, str::to_owned);
    let cause = status.cause();
    let is_fine = err.is_empty() && cause == types::TaskCause::Other;
    let usual_message =
        if status.state == TaskState::Pending { "pending task scheduling" } else { "" };
    object::TaskStatus {
        timestamp: status.at,
        state: status.state.name().to_owned(),
        message: status.message.as_deref().unwrap_or(usual_message).to_owned(),
        err,
        cause: if is_fine { String::new() } else { cause.name().to_owned() },
        container_status: container,
        port_status: PortStatus { ports: ports.collect() },
    }
}

/// Names the writer that keeps the task from starting, whether its node or the managers know it.
fn data_wait(view: &Snapshot, task: &Task) -> String {
    use types::{ReasonCode, TaskCause};

    let is_held = matches!(task.status.cause(), TaskCause::AwaitsWriter | TaskCause::DataHeld);
    let on_node = task.status.message.as_deref().filter(|_| is_held);
    let service = view.service(task.service).filter(|_| task.desired == TaskState::Ready);
    let mut reasons = service.into_iter().flat_map(|service| &service.reasons);
    let reason =
        reasons.find(|it| matches!(it.code, ReasonCode::WaitsForWriter | ReasonCode::DataHeld));
    let wait = on_node.or(reason.map(|reason| reason.message.as_str()));
    wait.filter(|_| task.is_active()).unwrap_or_default().to_owned()
}

/// The task's network attachments, with the ingress network last.
fn attachments(view: &Snapshot, task: &Task) -> Vec<Attachment> {
    let item = |held: &types::Attachment| {
        let known = view.network(held.network);
        let bare =
            || AttachedNetwork { id: held.network.to_string(), ..AttachedNetwork::default() };
        Attachment {
            network: known.map_or_else(bare, |known| AttachedNetwork::of(&network(known))),
            addresses: match known {
                Some(known) => with_prefix(known, held),
                None => held.addresses().map(|address| address.to_string()).collect(),
            },
        }
    };
    task.network.iter().flat_map(|network| network.all()).map(item).collect()
}

pub(super) fn node(node: &Node, facts: NodeFacts, root: &CertificateInfo) -> object::Node {
    let described = &node.description;
    let manager = node.manager.as_ref().map(|manager| NodeManager {
        leader: facts.leader,
        reachability: match facts.reachable {
            Some(true) => "reachable",
            Some(false) => "unreachable",
            None => "unknown",
        }
        .to_owned(),
        addr: manager.address.clone(),
    });
    // Docker's command compares it with the cluster's.
    let tls_info = match facts.tls_status {
        "Ready" => root.clone(),
        "Unknown" => CertificateInfo::default(),
        _ => CertificateInfo { trust_root: root.trust_root.clone(), ..CertificateInfo::default() },
    };
    let plugin =
        |(kind, name): (&str, &str)| object::Plugin { r#type: kind.into(), name: name.into() };
    let networks = NetworkDriver::ALL.map(|driver| ("Network", driver.name()));
    let installed = described.plugins.iter().map(|installed| {
        (installed.kind.interface().trim_end_matches("Driver"), installed.name.as_str())
    });
    object::Node {
        id: node.id.to_string(),
        version: ObjectVersion { index: node.meta.spec_version },
        created_at: node.meta.created,
        updated_at: node.meta.updated,
        spec: node.spec.clone(),
        description: object::NodeDescription {
            hostname: node.hostname().to_owned(),
            platform: described.platform.clone(),
            resources: NodeResources::new(&described.resources, &described.named),
            devices: described.devices.clone(),
            user_namespaces: described.has_user_namespaces,
            runtimes: described.runtimes.clone(),
            csi_info: described
                .csi
                .drivers
                .iter()
                .filter(|it| !it.is_stopped)
                .map(Into::into)
                .collect(),
            engine: object::Engine {
                engine_version: described.engine_version.clone(),
                labels: described.engine_labels.clone(),
                plugins: networks.into_iter().chain(installed).map(plugin).collect(),
            },
            tls_info,
            encryption: described.data_path.encryption.as_ref().map(object::keys_of),
        },
        status: object::NodeStatus {
            state: node.status.state.name().to_owned(),
            message: node.status.message.clone(),
            addr: node.status.address.clone(),
        },
        manager_status: manager,
        conditions: facts.status_conditions(),
        floating_ips: facts.floating_ips,
        site: match node.site() {
            Some(types::site::DEFAULT_SITE) => String::new(),
            site => site.unwrap_or(types::site::NO_SITE).to_owned(),
        },
        tls_status: facts.tls_status.to_owned(),
        certificate_expires_at: node.certificate_expires,
        tasks: facts.tasks,
    }
}

/// The cluster's root certificate and current issuer, which differ during a CA rotation.
pub(super) fn root(cluster: &Cluster) -> CertificateInfo {
    use base64::Engine as _;
    let encoded = |bytes: &[u8]| base64::engine::general_purpose::STANDARD.encode(bytes);
    let next = cluster.ca_rotation.as_ref().map(|next| &next.certificate);
    let issuer = pki::issuer_of(next.unwrap_or(&cluster.ca_certificate));
    CertificateInfo {
        trust_root: object::shown_pem(&cluster.ca_certificate),
        cert_issuer_subject: issuer
            .as_ref()
            .map(|(subject, _)| encoded(subject))
            .unwrap_or_default(),
        cert_issuer_public_key: issuer.as_ref().map(|(_, key)| encoded(key)).unwrap_or_default(),
    }
}

pub(super) fn network(network: &Network) -> object::Network {
    let spec = &network.spec;
    let mut shown = object::Network {
        id: network.id.to_string(),
        created: network.meta.created,
        scope: "swarm".into(),
        // A node that is not on the network has no tunnels for it.
        tunnels: spec.is_encrypted().then(Vec::new),
        ..object::Network::from_spec(spec, &network.subnets)
    };
    if network.vni != 0 {
        shown.options.insert(NetworkSpec::VNI.to_owned(), network.vni.to_string());
        shown.options.insert(NetworkSpec::MTU.to_owned(), network.mtu.to_string());
    }
    shown
}
