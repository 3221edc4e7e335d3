//! A node of the cluster: its spec, the description it reports, and its status.
//!
//! `role` is the role in the node's certificate, while `spec.role` is the desired role.

use std::net::IpAddr;

use base::Timestamp;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::json::is_default;
use crate::{Labels, NodeEncryption, NodeId, ObjectMeta, PortBinding, ResourceClaims, Resources};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeRole {
    #[default]
    Worker = 1,
    Manager = 2,
}

impl NodeRole {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }

    /// An empty name selects Docker's default.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "" | "worker" => Some(Self::Worker),
            "manager" => Some(Self::Manager),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Availability {
    #[default]
    Active = 1,
    /// No new tasks; running ones stay.
    Pause = 2,
    /// No tasks: those that run are replaced elsewhere.
    Drain = 3,
}

impl Availability {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Pause => "pause",
            Self::Drain => "drain",
        }
    }

    /// An empty name selects Docker's default.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "" | "active" => Some(Self::Active),
            "pause" => Some(Self::Pause),
            "drain" => Some(Self::Drain),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeState {
    /// Not heard from since this leader took over, but still within the grace period.
    #[default]
    Unknown = 1,
    Down = 2,
    Ready = 3,
    Disconnected = 4,
}

impl NodeState {
    pub const ALL: [Self; 4] = [Self::Unknown, Self::Down, Self::Ready, Self::Disconnected];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Down => "down",
            Self::Ready => "ready",
            Self::Disconnected => "disconnected",
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeSpec {
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    pub labels: Labels,
    pub role: NodeRole,
    pub availability: Availability,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Platform {
    pub architecture: String,
    #[serde(rename = "OS")]
    pub os: String,
    /// Such as `v7` for arm or `v3` for amd64. A node also runs images for older variants.
    #[serde(skip_serializing_if = "is_default")]
    pub variant: String,
}

impl Platform {
    /// Maps the kernel's architecture names to Docker's.
    #[must_use]
    pub fn normalize_architecture(name: &str) -> &str {
        match name {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            "i386" | "i486" | "i586" | "i686" => "386",
            "armv5tel" | "armv6l" | "armv7l" | "armv8l" => "arm",
            other => other,
        }
    }

    /// The number of a variant, which for 32-bit arm the kernel's name says: 7 of `armv7l`.
    fn variant_number(&self) -> Option<u32> {
        let output =
            self.variant.strip_prefix('v').or_else(|| self.architecture.strip_prefix("armv"));
        output?.chars().next()?.to_digit(10)
    }

    /// An empty field in `wanted` matches anything.
    #[must_use]
    pub fn matches(&self, wanted: &Self) -> bool {
        let same = |a: &str, b: &str| {
            b.is_empty() || Self::normalize_architecture(a) == Self::normalize_architecture(b)
        };
        let variant = match (self.variant_number(), wanted.variant_number()) {
            (Some(own), Some(wanted)) => own >= wanted,
            _ => true,
        };
        same(&self.architecture, &wanted.architecture) && same(&self.os, &wanted.os) && variant
    }

    /// Ranks an image's platform for a machine with this one. Lower is better, and `None` means
    /// that the image can't run. The newest variant is best, but a machine whose own variant is
    /// unknown prefers the oldest, which is the most likely to run.
    #[must_use]
    pub fn rank(&self, image: &Self) -> Option<u32> {
        let unmarked = match Self::normalize_architecture(&image.architecture) {
            "arm64" => 8,
            "arm" => 7,
            _ => 1,
        };
        self.matches(image).then(|| match (self.variant_number(), image.variant_number()) {
            (Some(own), Some(marked)) => 2 * (own - marked),
            (Some(own), None) => 2 * own.saturating_sub(unmarked) + 1,
            (None, marked) => marked.unwrap_or(0),
        })
    }
}

/// Properties that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeDescription {
    pub hostname: String,
    pub platform: Platform,
    pub resources: Resources,
    pub engine_version: String,
    pub engine_labels: Labels,
    /// References of the images it has, sorted.
    pub images: Vec<String>,
    pub data_path: DataPath,
    /// Names of devices that its drivers describe, sorted.
    pub devices: Vec<String>,
    /// Resources that have names; `resources` counts them too.
    pub named: ResourceClaims,
    /// A digest of the CAs that the node trusts. Empty for older versions, which don't report it.
    pub trust: String,
    /// The highest format level that its version supports. Zero before level 3.
    pub format_level: u32,
    /// The named volumes on its own disk, sorted. `None` if they are unknown or too many to list.
    pub volumes: Option<Vec<String>>,
    /// Its plugins that are ready for use, sorted.
    pub plugins: Vec<crate::PluginRef>,
    /// Whether its kernel and file system can run containers in user namespaces.
    pub has_user_namespaces: bool,
    /// The OCI runtimes that its settings name, sorted.
    pub runtimes: Vec<String>,
    pub default_sandbox: crate::sandbox::DefaultSandbox,
    /// Its CSI drivers, and the cluster volumes that it has mounted.
    pub csi: crate::csi::CsiReport,
}

/// A node's VXLAN endpoint, and the host routes that subnets must not overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataPath {
    /// The source address of its VXLAN packets. `None` until reported.
    pub address: Option<IpAddr>,
    /// Bytes, of the link that has the address; zero: not known.
    pub mtu: u32,
    /// Networks that the host has routes to, sorted; default routes are not among them, nor those
    /// that this cluster's networks made.
    pub routes: Vec<IpNet>,
    /// `None` until reported.
    pub encryption: Option<NodeEncryption>,
    /// The UDP port of its tunnel to other sites. It is zero if its release has none.
    pub far_port: u16,
    /// The leader decides on this. What the node reports is only a hint.
    pub site: crate::site::SiteOrigin,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    pub state: NodeState,
    pub message: String,
    /// Address that the managers see.
    pub address: String,
    /// One per code, by code.
    pub conditions: Vec<NodeCondition>,
    /// When the state was reached, in store time; `apply` sets it, whatever a change says.
    pub since: Timestamp,
}

impl NodeStatus {
    /// `true` if the node has a condition with this code.
    #[must_use]
    pub fn has(&self, code: ConditionCode) -> bool {
        self.conditions.iter().any(|condition| condition.code == code)
    }
}

/// A kind of problem that a reachable node can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConditionCode {
    /// Its clock differs from the managers', so it doesn't campaign for leadership.
    ClockOff = 1,
    /// Its disk is full. It only gets tasks that fit nowhere else, and a manager doesn't lead.
    DiskFull = 2,
    /// A manager whose store has stopped after an error, and has not been reopened yet.
    StoreStopped = 3,
    /// A host process has bound a published port, so the node doesn't publish it.
    PortTaken = 4,
    /// Other firewall rules drop traffic that the mesh or the data path needs.
    FirewallDrops = 5,
    /// The kernel's connection tracking table is nearly full.
    ConntrackFull = 6,
    /// The node responds, but has not applied its network map for a long time.
    DataPathBehind = 7,
    /// Packets of its containers do not reach other nodes, or not all of them.
    PeerPath = 8,
    /// Packets of an encrypted network were seen unencrypted; they are dropped.
    ClearText = 9,
    /// Its disk is nearly full.
    DiskLow = 10,
    /// Another host is running a copy of this node's data directory.
    Cloned = 11,
    /// The host no longer has the address that other nodes use.
    AddressLost = 12,
    /// It is stopping its tasks because the host is shutting down, and accepts no new ones.
    ShuttingDown = 13,
    /// The loop of one of its objects has panicked, and hasn't recovered yet.
    LoopFailing = 14,
    /// The checks of `shoal doctor` have found a warning or an error on its host.
    HostFindings = 15,
    /// Its copy of the cluster's state is damaged, or differs from the other managers' copies.
    StoreDamaged = 16,
    /// It keeps a Raft log that is no longer in use, and that may have changes of its own.
    LogSetAside = 17,
    /// It has seen changes that the managers have lost, so it ignores their assignments.
    ManagersBehind = 18,
    /// A manager that can't encrypt its keys with the cluster's current unlock key.
    UnlockKeyStale = 19,
    /// A node that is down but keeps its tasks for now, because the leader expects it back.
    Awaited = 20,
    /// One of its networks couldn't be set up or repaired.
    NetworkFailed = 21,
    /// A disk with its data hangs, is read-only or fails, so it accepts no new tasks.
    DiskFailing = 22,
    /// Its data directory has been started on another machine, so it holds no volume lease.
    OtherMachine = 23,
    /// A manager that can't write its snapshot of the cluster.
    SnapshotFailed = 24,
    /// Its firewall admits nobody to a published port.
    PortClosed = 25,
    /// A port that is exempt from its firewall admits clients whom that would drop.
    FirewallBypassed = 26,
    /// A manager that can't write its audit trail.
    AuditFailed = 27,
    /// Its firewall drops a published port's packets on their way, so a list can't open it.
    PortDropped = 28,
}

impl ConditionCode {
    pub const ALL: [Self; 28] = [
        Self::ClockOff,
        Self::DiskFull,
        Self::StoreStopped,
        Self::PortTaken,
        Self::FirewallDrops,
        Self::ConntrackFull,
        Self::DataPathBehind,
        Self::PeerPath,
        Self::ClearText,
        Self::DiskLow,
        Self::Cloned,
        Self::AddressLost,
        Self::ShuttingDown,
        Self::LoopFailing,
        Self::HostFindings,
        Self::StoreDamaged,
        Self::LogSetAside,
        Self::ManagersBehind,
        Self::UnlockKeyStale,
        Self::Awaited,
        Self::NetworkFailed,
        Self::DiskFailing,
        Self::OtherMachine,
        Self::SnapshotFailed,
        Self::PortClosed,
        Self::FirewallBypassed,
        Self::AuditFailed,
        Self::PortDropped,
    ];

    #[must_use]
    pub fn from_number(number: i32) -> Option<Self> {
        Self::ALL.into_iter().find(|code| *code as i32 == number)
    }
}

/// A problem on a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeCondition {
    pub code: ConditionCode,
    /// For people, such as `clock 12 s ahead`.
    pub message: String,
    /// The ports that the message is about, if any. The list may be truncated.
    pub ports: Vec<PortBinding>,
}

impl NodeCondition {
    /// Creates a condition without a list of ports.
    #[must_use]
    pub fn new(code: ConditionCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), ports: Vec::new() }
    }
}

/// A manager's Raft membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagerStatus {
    /// Never reused.
    pub raft_id: u64,
    /// `host:port` that the other managers use.
    pub address: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub id: NodeId,
    pub meta: ObjectMeta,
    pub spec: NodeSpec,
    pub description: NodeDescription,
    pub status: NodeStatus,
    pub role: NodeRole,
    pub manager: Option<ManagerStatus>,
    /// Small number unique among nodes, for the data path; zero until given.
    pub number: u32,
    pub certificate_expires: Timestamp,
    /// When its availability was last changed; zero: never, or before this was kept.
    pub available_since: Timestamp,
}

impl Node {
    /// Returns `true` if the node has reported that it has the image with this ID.
    #[must_use]
    pub fn reports_image(&self, id: &str) -> bool {
        self.description.images.binary_search_by(|known| known.as_str().cmp(id)).is_ok()
    }

    /// Returns `true` if the node has reported every variant of the image.
    #[must_use]
    pub fn reports_all_variants(&self, image: &crate::SharedImage) -> bool {
        image.image_ids().all(|id| self.reports_image(id))
    }

    /// A node that has just joined and has not sent its description yet.
    #[must_use]
    pub fn new(id: NodeId, role: NodeRole, certificate_expires: Timestamp) -> Self {
        Self {
            id,
            meta: ObjectMeta::default(),
            spec: NodeSpec { role, ..NodeSpec::default() },
            description: NodeDescription::default(),
            status: NodeStatus::default(),
            role,
            manager: None,
            number: 0,
            certificate_expires,
            available_since: Timestamp::ZERO,
        }
    }

    /// The display name: the name in the spec, or else the host name.
    #[must_use]
    pub fn hostname(&self) -> &str {
        if self.description.hostname.is_empty() {
            &self.spec.name
        } else {
            &self.description.hostname
        }
    }

    /// Replaces the status. `since` only changes when the state does.
    pub fn set_status(&mut self, status: &NodeStatus, at: Timestamp) {
        let since = if self.status.state == status.state { self.status.since } else { at };
        self.status = NodeStatus { since, ..status.clone() };
    }

    /// `true` if the node may be given new tasks.
    #[must_use]
    pub fn is_schedulable(&self) -> bool {
        self.is_available() && !self.is_too_old()
    }

    /// `true` if the node is up and active, so that an update has to reach its tasks.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.status.state == NodeState::Ready
            && self.spec.availability == Availability::Active
            && !self.status.has(ConditionCode::ShuttingDown)
            && !self.status.has(ConditionCode::DiskFailing)
    }

    /// `true` if the node is down. Its tasks are replaced, unless it is awaited.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.status.state == NodeState::Down
    }

    /// `true` if the node is down, but keeps its tasks for now.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        self.is_lost() && self.status.has(ConditionCode::Awaited) && !self.is_drained()
    }

    /// `true` if the node has reported a release that the managers send no orders to.
    #[must_use]
    pub fn is_too_old(&self) -> bool {
        let NodeDescription { engine_version, format_level, .. } = &self.description;
        !engine_version.is_empty() && *format_level < crate::limits::OLDEST_PEER_LEVEL
    }

    /// `true` if the node is reachable, and so can exchange data with other nodes.
    #[must_use]
    pub fn is_peer(&self) -> bool {
        self.status.state == NodeState::Ready
    }

    /// `true` if it is drained only for a reboot, which is no reason to copy its volumes.
    #[must_use]
    pub fn is_rebooting(&self) -> bool {
        self.is_drained() && self.spec.labels.contains_key(crate::labels::REBOOTING)
    }

    /// `true` if its tasks must move elsewhere.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.spec.availability == Availability::Drain
    }
}
