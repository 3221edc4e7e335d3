//! Conversions of a node's spec, description and status.

use base::Timestamp;
use types::{
    Availability, ConditionCode, Fault, ManagerStatus, Node, NodeCondition, NodeDescription,
    NodeRole, NodeSpec, NodeState, NodeStatus,
};

use super::{id, names_from_wire, names_to_wire, required, unknown};
use crate::v1;

impl From<&Node> for v1::Node {
    fn from(node: &Node) -> Self {
        Self {
            id: node.id.to_bytes().to_vec().into(),
            meta: Some(node.meta.into()),
            spec: Some((&node.spec).into()),
            description: Some((&node.description).into()),
            status: Some((&node.status).into()),
            role: node.role as i32,
            manager: node.manager.as_ref().map(Into::into),
            number: node.number,
            certificate_expires_at: node.certificate_expires.0,
            available_since: node.available_since.0,
        }
    }
}

impl TryFrom<v1::Node> for Node {
    type Error = Fault;

    fn try_from(node: v1::Node) -> Result<Self, Fault> {
        Ok(Self {
            id: id(&node.id, "node.id")?,
            meta: required(node.meta, "node.meta")?.into(),
            spec: required(node.spec, "node.spec")?.try_into()?,
            description: node.description.map(Into::into).unwrap_or_default(),
            status: node.status.map(TryInto::try_into).transpose()?.unwrap_or_default(),
            role: role(node.role, "node.role")?,
            manager: node.manager.map(Into::into),
            number: node.number,
            certificate_expires: Timestamp(node.certificate_expires_at),
            available_since: Timestamp(node.available_since),
        })
    }
}

impl From<&ManagerStatus> for v1::ManagerStatus {
    fn from(manager: &ManagerStatus) -> Self {
        Self { raft_id: manager.raft_id, address: manager.address.clone() }
    }
}

impl From<v1::ManagerStatus> for ManagerStatus {
    fn from(manager: v1::ManagerStatus) -> Self {
        Self { raft_id: manager.raft_id, address: manager.address }
    }
}

impl From<&NodeSpec> for v1::NodeSpec {
    fn from(spec: &NodeSpec) -> Self {
        Self {
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            role: spec.role as i32,
            availability: spec.availability as i32,
        }
    }
}

impl TryFrom<v1::NodeSpec> for NodeSpec {
    type Error = Fault;

    fn try_from(spec: v1::NodeSpec) -> Result<Self, Fault> {
        Ok(Self {
            name: spec.name,
            labels: spec.labels,
            role: role(spec.role, "node.spec.role")?,
            availability: availability(spec.availability, "node.spec.availability")?,
        })
    }
}

impl From<&NodeDescription> for v1::NodeDescription {
    fn from(description: &NodeDescription) -> Self {
        Self {
            hostname: description.hostname.clone(),
            platform: Some((&description.platform).into()),
            resources: Some((&description.resources).into()),
            engine_version: description.engine_version.clone(),
            engine_labels: description.engine_labels.clone(),
            images: description.images.clone(),
            data_path: Some((&description.data_path).into()),
            devices: description.devices.clone(),
            named: names_to_wire(&description.named),
            trust: description.trust.clone(),
            volumes: description.volumes.clone().map(|names| v1::Names { names }),
            plugins: description.plugins.iter().map(Into::into).collect(),
            has_user_namespaces: description.has_user_namespaces,
            runtimes: description.runtimes.clone(),
            default_sandbox: description.default_sandbox as u32,
            csi: super::csi::report_to_wire(&description.csi),
            format_level: description.format_level,
        }
    }
}

impl From<v1::NodeDescription> for NodeDescription {
    fn from(description: v1::NodeDescription) -> Self {
        Self {
            hostname: description.hostname,
            platform: description.platform.map(Into::into).unwrap_or_default(),
            resources: description.resources.map(Into::into).unwrap_or_default(),
            engine_version: description.engine_version,
            engine_labels: description.engine_labels,
            images: description.images,
            data_path: description.data_path.map(Into::into).unwrap_or_default(),
            devices: description.devices,
            named: names_from_wire(description.named),
            trust: description.trust,
            volumes: description.volumes.map(|volumes| volumes.names),
            plugins: description
                .plugins
                .into_iter()
                .filter_map(super::plugin::known_plugin)
                .collect(),
            has_user_namespaces: description.has_user_namespaces,
            runtimes: description.runtimes,
            default_sandbox: types::sandbox::DefaultSandbox::from_number(
                description.default_sandbox,
            ),
            csi: description.csi.map(super::csi::report_from_wire).unwrap_or_default(),
            format_level: description.format_level,
        }
    }
}

impl From<&NodeStatus> for v1::NodeStatus {
    fn from(status: &NodeStatus) -> Self {
        Self {
            state: status.state as i32,
            message: status.message.clone(),
            address: status.address.clone(),
            conditions: status.conditions.iter().map(Into::into).collect(),
            since: status.since.0,
        }
    }
}

impl From<&NodeCondition> for v1::Condition {
    fn from(condition: &NodeCondition) -> Self {
        Self {
            code: condition.code as i32,
            message: condition.message.clone(),
            ports: condition.ports.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::Condition> for NodeCondition {
    type Error = Fault;

    fn try_from(condition: v1::Condition) -> Result<Self, Fault> {
        let field = "node.status.conditions.code";
        let code = ConditionCode::from_number(condition.code);
        let code = code.ok_or_else(|| unknown(field, condition.code))?;
        let ports = condition.ports.into_iter().map(TryInto::try_into);
        Ok(Self { code, message: condition.message, ports: ports.collect::<Result<_, Fault>>()? })
    }
}

impl TryFrom<v1::NodeStatus> for NodeStatus {
    type Error = Fault;

    fn try_from(status: v1::NodeStatus) -> Result<Self, Fault> {
        let state = match status.state {
            0 | 1 => NodeState::Unknown,
            2 => NodeState::Down,
            3 => NodeState::Ready,
            4 => NodeState::Disconnected,
            other => return Err(unknown("node.status.state", other)),
        };
        Ok(Self {
            state,
            message: status.message,
            address: status.address,
            conditions: status
                .conditions
                .into_iter()
                .map(TryInto::try_into)
                .collect::<Result<_, _>>()?,
            since: Timestamp(status.since),
        })
    }
}

/// A role by its number; unset is none.
///
/// # Errors
/// Names `field` when the number is not known.
pub(crate) fn role(number: i32, field: &str) -> Result<NodeRole, Fault> {
    match number {
        1 => Ok(NodeRole::Worker),
        2 => Ok(NodeRole::Manager),
        other => Err(unknown(field, other)),
    }
}

/// An availability by its number; unset is active.
fn availability(number: i32, field: &str) -> Result<Availability, Fault> {
    match number {
        0 | 1 => Ok(Availability::Active),
        2 => Ok(Availability::Pause),
        3 => Ok(Availability::Drain),
        other => Err(unknown(field, other)),
    }
}
