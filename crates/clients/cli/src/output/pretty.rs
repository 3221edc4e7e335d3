//! `inspect --pretty`, in Docker's layout. Empty values are omitted where Docker omits them.

use docker_api::object::{Node, PeerKeys};
use types::{Labels, Resources, RestartCondition, Service, ServiceMode, TaskSpec, UpdateConfig};

use super::human;
use super::ports::allowed_sources;

/// Lines of `label<tabs>value`.
#[derive(Default)]
struct Page(String);

impl Page {
    fn line(&mut self, text: impl AsRef<str>) {
        self.0.push_str(text.as_ref());
        self.0.push('\n');
    }

    /// A line unless the value is empty.
    fn filled(&mut self, head: &str, value: impl AsRef<str>) {
        if !value.as_ref().is_empty() {
            self.line(format!("{head}{}", value.as_ref()));
        }
    }

    fn labels(&mut self, head: &str, indent: &str, labels: &Labels) {
        if labels.is_empty() {
            return;
        }
        self.line(head);
        for (key, value) in labels {
            let value = if value.is_empty() { String::new() } else { format!("={value}") };
            self.line(format!("{indent}{key}{value}"));
        }
    }
}

/// A node.
pub(crate) fn node(node: &Node) -> String {
    let mut page = Page::default();
    page.line(format!("ID:\t\t\t{}", node.id));
    page.filled("Name:\t\t\t", &node.spec.name);
    page.labels("Labels:", " - ", &node.spec.labels);
    let description = &node.description;
    page.line(format!("Hostname:              \t{}", description.hostname));
    page.line(format!("Joined at:             \t{}", node.created_at));
    page.line("Status:");
    page.line(format!(" State:\t\t\t{}", human::title(&node.status.state)));
    page.filled(" Message:              \t", &node.status.message);
    let availability = human::title(node.spec.availability.name());
    page.line(format!(" Availability:         \t{availability}"));
    page.filled(" Address:\t\t", &node.status.addr);
    for condition in &node.conditions {
        page.line(format!(" Condition:\t\t{condition}"));
    }
    if let Some(manager) = &node.manager_status {
        page.line("Manager Status:");
        page.line(format!(" Address:\t\t{}", manager.addr));
        page.line(format!(" Raft Status:\t\t{}", human::title(&manager.reachability)));
        page.line(format!(" Leader:\t\t{}", if manager.leader { "Yes" } else { "No" }));
    }
    page.line("Platform:");
    page.line(format!(" Operating System:\t{}", description.platform.os));
    page.line(format!(" Architecture:\t\t{}", description.platform.architecture));
    page.line("Resources:");
    page.line(format!(" CPUs:\t\t\t{}", human::cpus(description.resources.cpu_nanos)));
    page.line(format!(" Memory:\t\t{}", human::memory(description.resources.memory_bytes)));
    encryption(&mut page, description.encryption.as_ref());
    page.line(format!("Engine Version:\t\t{}", description.engine.engine_version));
    page.labels("Engine Labels:", " - ", &description.engine.labels);
    if node.certificate_expires_at.0 > 0 {
        page.line(format!("Certificate expires:\t{}", node.certificate_expires_at));
    }
    page.line("");
    page.0
}

/// A node's WireGuard state, once it has reported it.
fn encryption(page: &mut Page, output: Option<&PeerKeys>) {
    let Some(output) = output else { return };
    let mut keys: Vec<u32> = output.keys.keys().filter_map(|key| key.parse().ok()).collect();
    keys.sort_unstable();
    let keys: Vec<String> = keys.iter().map(u32::to_string).collect();
    page.line(format!("Encryption:\t\t{}", output.backend));
    page.filled(" Key Generations:\t", keys.join(", "));
    if output.sends_with > 0 {
        page.line(format!(" Sends With:\t\t{}", output.sends_with));
    }
    page.line(format!(
        " UDP Segmentation:\t{}",
        if output.udp_segmentation { "Yes" } else { "No" }
    ));
}

/// A service on these networks.
pub(crate) fn service(service: &Service, networks: &[String], private_ports: &[u16]) -> String {
    let spec = &service.spec;
    let task = &service.spec.task;
    let mut page = Page::default();
    page.line(format!("ID:\t\t{}", service.id));
    page.line(format!("Name:\t\t{}", spec.name));
    page.labels("Labels:", " ", &spec.labels);
    match spec.mode {
        ServiceMode::Replicated(replicas) => {
            page.line("Service Mode:\tReplicated");
            page.line(format!(" Replicas:\t{replicas}"));
        }
        ServiceMode::Global => page.line("Service Mode:\tGlobal"),
        ServiceMode::ReplicatedJob(job) => {
            page.line("Service Mode:\tReplicatedJob");
            page.line(format!(" Max Concurrent:\t{}", job.max_concurrent));
            page.line(format!(" Total Completions:\t{}", job.total_completions));
        }
        ServiceMode::GlobalJob => page.line("Service Mode:\tGlobalJob"),
    }
    update_status(&mut page, service);
    if !service.reasons.is_empty() {
        page.line("Reasons:");
        for reason in &service.reasons {
            let decider = &reason.decider;
            let message = &reason.message;
            page.line(format!(" {decider}:\t{message} ({} tasks)", reason.count));
        }
    }
    placement(&mut page, task);
    if let Some(config) = &spec.update {
        page.line("UpdateConfig:");
        update_config(&mut page, config, "Update order:      ");
    }
    if let Some(config) = &spec.rollback {
        page.line("RollbackConfig:");
        update_config(&mut page, config, "Rollback order:    ");
    }
    container(&mut page, task);
    restart(&mut page, task);
    resources(&mut page, task);
    if !networks.is_empty() {
        page.line(format!("Networks: {} ", networks.join(" ")));
    }
    page.line(format!("Endpoint Mode:\t{}", spec.endpoint_mode().name()));
    ports(&mut page, service, private_ports);
    page.line("");
    page.0
}

/// The allocated ports, or the requested ones before allocation.
fn ports(page: &mut Page, service: &Service, private: &[u16]) {
    let given = service.endpoint.as_ref().map(|given| given.ports.as_slice());
    let ports = given.unwrap_or(service.spec.ports());
    if ports.is_empty() {
        return;
    }
    page.line("Ports:");
    for port in ports {
        page.line(format!(" PublishedPort = {}", port.published));
        page.line(format!("  Protocol = {}", port.protocol.name()));
        page.line(format!("  TargetPort = {}", port.target));
        page.line(format!("  PublishMode = {}", port.mode.name()));
        page.filled("  HostAddress = ", &port.host);
        page.filled(
            "  AllowedSources = ",
            allowed_sources(service, private, port).unwrap_or_default(),
        );
        page.filled("  Name = ", &port.name);
    }
}

fn update_status(page: &mut Page, service: &Service) {
    let Some(status) = &service.update else { return };
    page.line("UpdateStatus:");
    page.line(format!(" State:\t\t{}", status.state.name()));
    page.line(format!(" Started:\t{}", status.started));
    if status.completed.0 > 0 {
        page.line(format!(" Completed:\t{}", status.completed));
    }
    page.line(format!(" Message:\t{}", status.message));
}

fn placement(page: &mut Page, task: &TaskSpec) {
    let placement = &task.placement;
    page.line("Placement:");
    if !placement.constraints.is_empty() {
        page.line(format!(" Constraints:\t[{}]", placement.constraints.join(" ")));
    }
    if !placement.spread.is_empty() {
        let spread: Vec<String> =
            placement.spread.iter().map(|descriptor| format!("spread={descriptor}")).collect();
        page.line(format!(" Preferences:   [{}]", spread.join(" ")));
    }
    if placement.max_replicas > 0 {
        page.line(format!(" Max Replicas Per Node:   {}", placement.max_replicas));
    }
}

fn update_config(page: &mut Page, config: &UpdateConfig, order: &str) {
    let action = match config.failure_action {
        types::FailureAction::Pause => "pause",
        types::FailureAction::Continue => "continue",
        types::FailureAction::Rollback => "rollback",
    };
    page.line(format!(" Parallelism:\t{}", config.parallelism));
    if config.delay.0 > 0 {
        page.line(format!(" Delay:\t\t{}", human::format_go_duration(config.delay.as_millis())));
    }
    page.line(format!(" On failure:\t{action}"));
    page.line(format!(
        " Monitoring Period: {}",
        human::format_go_duration(config.monitor.as_millis())
    ));
    page.line(format!(" Max failure ratio: {}", config.max_failure_ratio));
    page.line(format!(" {order}{}", config.order.name()));
}

fn container(page: &mut Page, task: &TaskSpec) {
    let container = &task.container;
    let spaced = |list: &[String]| list.iter().map(|item| format!("{item} ")).collect::<String>();
    page.line("ContainerSpec:");
    page.line(format!(" Image:\t\t{}", container.image));
    page.filled(" Command:\t", spaced(&container.command));
    page.filled(" Args:\t\t", spaced(&container.args));
    page.filled(" Env:\t\t", spaced(&container.env));
    page.filled(" Dir:\t\t", &container.workdir);
    page.filled(" Hostname:\t", &container.hostname);
    page.filled(" User: ", &container.user);
    page.filled(" Capabilities added:\t", container.cap_add.join(" "));
    page.filled(" Capabilities dropped:\t", container.cap_drop.join(" "));
    page.filled(" StopSignal:\t", &container.stop_signal);
    if let Some(grace) = container.stop_grace {
        page.line(format!(" StopGracePeriod:\t{}", human::format_go_duration(grace)));
    }
    if container.read_only {
        page.line(" ReadOnly:\ttrue");
    }
    page.labels(" Labels:", "  ", &container.labels);
}

fn restart(page: &mut Page, task: &TaskSpec) {
    let policy = &task.restart;
    let condition = match policy.condition {
        RestartCondition::None => "none",
        RestartCondition::OnFailure => "on-failure",
        RestartCondition::Any => "any",
    };
    page.line("RestartPolicy:");
    page.line(format!(" Condition:\t{condition}"));
    page.line(format!(" Delay:\t\t{}", human::format_go_duration(policy.delay.as_millis())));
    page.line(format!(" Max attempts:\t{}", policy.max_attempts));
    if policy.window.0 > 0 {
        page.line(format!(" Window:\t{}", human::format_go_duration(policy.window.as_millis())));
    }
}

fn resources(page: &mut Page, task: &TaskSpec) {
    page.line("Resources:");
    for (head, amounts) in
        [(" Reservations:", &task.resources.reservations), (" Limits:", &task.resources.limits)]
    {
        if *amounts == Resources::default() {
            continue;
        }
        page.line(head);
        if amounts.cpu_nanos > 0 {
            page.line(format!("  CPU:\t\t{}", human::cpus(amounts.cpu_nanos)));
        }
        if amounts.memory_bytes > 0 {
            page.line(format!("  Memory:\t{}", human::memory(amounts.memory_bytes)));
        }
        if amounts.pids > 0 {
            page.line(format!("  PIDs:\t\t{}", amounts.pids));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use base::Id;
    use types::{
        ObjectMeta, PortProtocol, PortSpec, PublishMode, ServiceEndpoint, ServiceId, ServiceSpec,
        TaskSpec,
    };

    use super::*;

    fn sample() -> Service {
        let spec = ServiceSpec {
            name: "web".into(),
            labels: Labels::new(),
            task: TaskSpec::default(),
            mode: ServiceMode::Global,
            update: None,
            rollback: None,
            endpoint: None,
            data_sharing: Default::default(),
        };
        Service {
            id: ServiceId(Id::from_u128(36).unwrap()),
            meta: ObjectMeta::default(),
            spec: Arc::new(spec),
            previous: None,
            revision: 7,
            update: None,
            reasons: Vec::new(),
            run: None,
            rebalance: None,
            bind_sources: types::BindSources::new(),
            delivery: types::delivery::DeliveryState::default(),
            endpoint: None,
        }
    }

    #[test]
    fn a_nodes_wireguard_state_is_shown_once_reported() {
        let mut page = Page::default();
        encryption(&mut page, None);
        assert_eq!(page.0, "");
        let keys = [("10".to_owned(), "b".to_owned()), ("9".to_owned(), "a".to_owned())].into();
        let backend = "user-space".into();
        let output = PeerKeys { backend, keys, sends_with: 9, udp_segmentation: false };
        encryption(&mut page, Some(&output));
        assert_eq!(
            page.0,
            "Encryption:\t\tuser-space\n Key Generations:\t9, 10\n Sends With:\t\t9\n \
             UDP Segmentation:\tNo\n"
        );
    }

    #[test]
    fn networks_and_ports_are_laid_out_as_dockers() {
        let mut service = sample();
        let text = super::service(&service, &[], &[]);
        assert!(text.ends_with("\nEndpoint Mode:\tvip\n\n"), "{text}");
        let port = |published, mode, host: &str| PortSpec {
            name: String::new(),
            protocol: PortProtocol::Tcp,
            target: 80,
            published,
            mode,
            host: host.into(),
        };
        let ports =
            vec![port(8_080, PublishMode::Ingress, ""), port(8_081, PublishMode::Host, "10.0.0.1")];
        service.endpoint = Some(Arc::new(ServiceEndpoint { ports, ..ServiceEndpoint::default() }));
        let text = super::service(&service, &["back".into(), "front".into()], &[]);
        let expected = "Networks: back front \nEndpoint Mode:\tvip\nPorts:\n \
                        PublishedPort = 8080\n  Protocol = tcp\n  TargetPort = 80\n  \
                        PublishMode = ingress\n PublishedPort = 8081\n  Protocol = tcp\n  \
                        TargetPort = 80\n  PublishMode = host\n  HostAddress = 10.0.0.1\n\n";
        assert!(text.ends_with(expected), "{text}");
    }
}
