//! The parts of a container that listing and `inspect` share: state, networks, ports and mounts.
//!
//! A standalone container's state comes from its supervisor, so that it agrees with events and
//! command results.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use base::Timestamp;
use docker_api::object::create::EndpointSettings;
use docker_api::object::{ContainerState as StateView, familiar_name};
use interfaces::runtime::{ContainerExit, ContainerState, Health};
use node::Node;
use node_network::{ContainerNetworkInfo, EndpointInfo};
use runtime::{ContainerInfo, MountInfo};
use serde_json::{Map, Value, json};
use standalone::{ContainerSettings, ContainerStatus, MountPoint};
use types::{MountKind, NetworkId, PortProtocol};

use super::long_id;

/// Go's zero time.
pub(super) const NEVER: &str = "0001-01-01T00:00:00Z";

/// Addresses and ports of the host, by the container's port.
type Ports = BTreeMap<(u16, PortProtocol), Vec<(String, u16)>>;

pub(super) struct ContainerView {
    pub(super) facts: ContainerInfo,
    /// `None`: it is a task's.
    pub(super) settings: Option<Arc<ContainerSettings>>,
    pub(super) status: ContainerStatus,
    pub(super) network: Option<ContainerNetworkInfo>,
}

impl ContainerView {
    pub(super) fn new(node: &Node, facts: ContainerInfo) -> Self {
        let snapshot = node.containers.get(&facts.id).map(|container| container.snapshot());
        let status = match (&snapshot, &facts.state) {
            _ if facts.paused => ContainerStatus::Paused,
            (Some(snapshot), _) => snapshot.status(),
            (None, _) if facts.failed_to_start => ContainerStatus::Created,
            (None, ContainerState::Created) => ContainerStatus::Created,
            (None, ContainerState::Running { .. }) => ContainerStatus::Running,
            (None, ContainerState::Exited(_)) => ContainerStatus::Exited,
            (None, ContainerState::Lost) => ContainerStatus::Dead,
        };
        let network = node.attacher.inspect_container(&facts.id).filter(|_| status.is_active());
        Self { facts, settings: snapshot.map(|now| now.settings), status, network }
    }

    /// The image reference as it was requested.
    pub(super) fn image(&self) -> &str {
        match self.facts.image.as_str() {
            "" => &self.facts.image_id,
            image if self.facts.standalone => image,
            image => familiar_name(image),
        }
    }

    /// The same, unless that name now means another image or none. The ID then shows that the
    /// container is out of date.
    pub(super) fn current_image(&self, node: &Node) -> &str {
        let variants = node.runtime.images().variants(self.image()).unwrap_or_default();
        match !self.facts.standalone || variants.iter().any(|it| it.id == self.facts.image_id) {
            true => self.image(),
            false => &self.facts.image_id,
        }
    }

    /// The last exit, or zeros before the first.
    pub(super) fn exit(&self) -> ContainerExit {
        match (self.settings.as_ref().map(|settings| &settings.record.exit), &self.facts.state) {
            (Some(exit), _) => ContainerExit {
                code: exit.code,
                oom: exit.oom,
                at: exit.span.unwrap_or_default().1,
            },
            (None, ContainerState::Exited(exit)) => exit.clone(),
            (None, _) => ContainerExit { code: 0, oom: false, at: Timestamp::ZERO },
        }
    }

    /// Docker's name for the health status.
    pub(super) fn health(&self) -> &'static str {
        let ContainerState::Running { health: Some(counts), .. } = &self.facts.state else {
            return "none";
        };
        match counts.health() {
            Health::Unhealthy => "unhealthy",
            Health::Healthy => "healthy",
            Health::Starting => "starting",
        }
    }

    pub(super) fn failing_streak(&self) -> u32 {
        self.facts.checks.last().map_or(0, |last| last.failures_in_row)
    }

    pub(super) fn state(&self) -> StateView {
        let time = |at: Timestamp| if at.0 == 0 { NEVER.to_owned() } else { at.to_string() };
        let stored = self.settings.as_ref().map(|settings| &settings.record.exit);
        let started = self.facts.started_at.or(stored.and_then(|exit| Some(exit.span?.0)));
        let exit = self.exit();
        let mut shown = StateView {
            status: self.status.name().to_owned(),
            running: self.status.is_active(),
            paused: self.status == ContainerStatus::Paused,
            restarting: self.status == ContainerStatus::Restarting,
            dead: self.status == ContainerStatus::Dead,
            started_at: time(started.unwrap_or_default()),
            finished_at: time(exit.at),
            ..StateView::default()
        };
        if !matches!(self.status, ContainerStatus::Running | ContainerStatus::Paused) {
            shown.exit_code = exit.code;
            shown.oom_killed = exit.oom;
            shown.error = stored.map(|exit| exit.error.clone()).unwrap_or_default();
        } else if let ContainerState::Running { pid, .. } = self.facts.state {
            shown.pid = pid;
        }
        shown
    }

    /// Exposed and published ports, while it runs in a network of its own.
    pub(super) fn ports(&self) -> Ports {
        let is_own =
            |item: &EndpointInfo| ![NetworkId::HOST, NetworkId::NONE].contains(&item.network);
        let network = self.network.as_ref().filter(|all| all.endpoints.iter().all(is_own));
        let Some(network) = network else { return Ports::new() };
        let exposed =
            self.settings.iter().flat_map(|all| standalone::request::ports::exposed(&all.config));
        let mut all: Ports = exposed.map(|port| (port, Vec::new())).collect();
        let has_ipv6 = std::cell::LazyCell::new(has_ipv6);
        for port in &network.ports {
            // Clients fail at anything but an address, and a service may name an interface.
            let host = if port.host.parse::<IpAddr>().is_ok() { &port.host } else { "0.0.0.0" };
            let bindings = all.entry((port.target, port.protocol)).or_default();
            bindings.push((host.to_owned(), port.published));
            if port.host.is_empty() && *has_ipv6 {
                bindings.push(("::".to_owned(), port.published));
            }
        }
        all
    }

    /// By their names.
    pub(super) fn networks(&self) -> Map<String, Value> {
        let live = self.network.as_ref().map_or(&[][..], |network| &network.endpoints);
        let short_id = long_id(&self.facts)[..12].to_owned();
        let Some(settings) = &self.settings else {
            let shown = |item: &EndpointInfo| {
                let mut shown = endpoint(&EndpointSettings::default(), Some(item));
                if !item.network.is_predefined() {
                    shown["Aliases"] = json!([short_id]);
                    if let Some((address, _)) = item.v4 {
                        shown["IPAMConfig"] = json!({ "IPv4Address": address.to_string() });
                    }
                }
                shown
            };
            return live.iter().map(|item| (item.network_name.clone(), shown(item))).collect();
        };
        let item = |(name, requested): &(String, EndpointSettings)| {
            let mut shown =
                endpoint(requested, live.iter().find(|item| item.network_name == *name));
            if shown["NetworkID"] != "" && NetworkId::from_predefined_name(name).is_none() {
                let all = [&settings.name].into_iter().chain(requested.aliases.iter());
                let mut names = Vec::new();
                for name in all.chain([&short_id, &settings.config.hostname]) {
                    names.extend((!names.contains(&name)).then_some(name));
                }
                shown["DNSNames"] = json!(names);
            }
            (name.clone(), shown)
        };
        settings.endpoints.iter().map(item).collect()
    }

    pub(super) async fn mounts(&self, node: &Node) -> Vec<Value> {
        if let Some(settings) = &self.settings {
            let shown = |point: &MountPoint| mount(node, &mount_facts(node, point), &point.mode);
            return settings.mounts.iter().map(shown).collect();
        }
        // A container that is gone meanwhile has none.
        let all = node.runtime.mounts(&self.facts.id).await.unwrap_or_default();
        all.iter()
            .map(|item| mount(node, item, if item.kind == "volume" { "z" } else { "" }))
            .collect()
    }

    /// Adds the bytes of its own layer, and those with its image.
    pub(super) async fn add_sizes(&self, node: &Node, shown: &mut Value) {
        let own = node.runtime.layer_size(&self.facts.id).await;
        let image =
            interfaces::runtime::ContainerBackend::find_image(&node.runtime, &self.facts.image_id)
                .await;
        let image = image.ok().flatten().map_or(0, |image| image.size_bytes);
        shown["SizeRw"] = json!(own);
        shown["SizeRootFs"] = json!(own + image);
    }
}

/// `true` if the host has an IPv6 address on which clients could reach a published port.
fn has_ipv6() -> bool {
    std::fs::read("/proc/net/if_inet6").is_ok_and(|addresses| !addresses.is_empty())
}

pub(super) fn endpoint(requested: &EndpointSettings, live: Option<&EndpointInfo>) -> Value {
    let text = |address: Option<IpAddr>| json!(address.map_or_else(String::new, |a| a.to_string()));
    let v4 = live.and_then(|item| item.v4);
    let v6 = live.and_then(|item| item.v6);
    let mut shown = json!(requested);
    if let Some(live) = live {
        shown["NetworkID"] = json!(live.network.for_clients());
    }
    shown["EndpointID"] = json!(live.map_or("", |item| &item.endpoint_id));
    // Before the first start, show the requested network.
    if live.is_some() || !requested.network_id.is_empty() {
        shown["MacAddress"] = json!(live.map_or("", |item| &item.mac));
    }
    shown["Gateway"] = text(live.and_then(|item| item.gateway4));
    shown["IPAddress"] = text(v4.map(|(address, _)| address));
    shown["IPPrefixLen"] = json!(v4.map_or(0, |(_, length)| length));
    shown["IPv6Gateway"] = text(live.and_then(|item| item.gateway6));
    shown["GlobalIPv6Address"] = text(v6.map(|(address, _)| address));
    shown["GlobalIPv6PrefixLen"] = json!(v6.map_or(0, |(_, length)| length));
    shown["DNSNames"] = Value::Null;
    shown
}

fn mount_facts(node: &Node, MountPoint { mount, .. }: &MountPoint) -> MountInfo {
    let (name, source) = match mount.kind {
        MountKind::Volume => {
            (mount.source.clone(), node.runtime.volumes().path(&mount.source).display().to_string())
        }
        MountKind::Image => (mount.source.clone(), String::new()),
        MountKind::Bind | MountKind::Tmpfs | MountKind::Cluster => {
            (String::new(), mount.source.clone())
        }
    };
    let propagation = match mount.bind.as_ref().map_or("", |bind| &bind.propagation) {
        "" if mount.kind != MountKind::Tmpfs => "rprivate",
        given => given,
    };
    MountInfo {
        kind: mount.kind.name(),
        name,
        source,
        target: mount.target.clone(),
        writable: !mount.read_only && mount.kind != MountKind::Image,
        propagation: propagation.to_owned(),
    }
}

fn mount(node: &Node, mount: &MountInfo, mode: &str) -> Value {
    let is_volume = mount.kind == "volume";
    let mut shown = json!({
        "Type": mount.kind,
        "Name": (!mount.name.is_empty()).then_some(&mount.name),
        "Source": if mount.kind == "tmpfs" { "" } else { mount.source.as_str() },
        "Destination": mount.target,
        "Driver": is_volume.then(|| node.runtime.volumes().driver_of(&mount.name)),
        "Mode": mode,
        "RW": mount.writable,
        "Propagation": if is_volume { "" } else { &mount.propagation },
    });
    if let Some(fields) = shown.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    shown
}
