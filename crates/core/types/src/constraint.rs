//! Parses and evaluates placement constraints.
//!
//! Besides Docker's `key==value` and `key!=value`, Shoal supports ordering operators such as `>=`
//! for numbers and versions, `||` between comparisons, and a `prefer ` prefix for soft constraints.
//!
//! Unknown keys are rejected, so a typo can't make a service unschedulable. Swarm accepts them and
//! waits forever.

use std::cmp::Ordering;
use std::fmt::{self, Display, Formatter};
use std::net::IpAddr;

use ipnet::IpNet;

use crate::{Fault, Labels, Node};

/// Attribute of a node that a constraint compares.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConstraintKey {
    NodeId,
    NodeHostname,
    NodeRole,
    NodeIp,
    PlatformOs,
    PlatformArch,
    NodeLabel(String),
    EngineLabel(String),
    /// The services that have a task there.
    Service,
}

/// A constraint, which is satisfied if any of its comparisons is.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Constraint {
    /// If no node matches, other nodes are used.
    pub soft: bool,
    pub alternatives: Vec<ConstraintComparison>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConstraintComparison {
    pub key: ConstraintKey,
    pub operator: ConstraintOperator,
    /// As written; compared without case, whole.
    pub value: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConstraintOperator {
    Equal,
    NotEqual,
    AtLeast,
    AtMost,
    Greater,
    Less,
}

impl ConstraintOperator {
    /// Two-character operators come first, because the others are their prefixes.
    const ALL: [(Self, &str); 6] = [
        (Self::Equal, "=="),
        (Self::NotEqual, "!="),
        (Self::AtLeast, ">="),
        (Self::AtMost, "<="),
        (Self::Greater, ">"),
        (Self::Less, "<"),
    ];

    fn text(self) -> &'static str {
        Self::ALL.iter().find(|(item, _)| *item == self).map_or("", |(_, text)| text)
    }

    fn allows(self, found: Ordering) -> bool {
        match self {
            Self::Equal => found.is_eq(),
            Self::NotEqual => found.is_ne(),
            Self::AtLeast => found.is_ge(),
            Self::AtMost => found.is_le(),
            Self::Greater => found.is_gt(),
            Self::Less => found.is_lt(),
        }
    }

    const fn is_ordering(self) -> bool {
        !matches!(self, Self::Equal | Self::NotEqual)
    }
}

/// The attributes of a node that constraints are evaluated against.
pub trait NodeAttributes {
    fn id_text(&self) -> String;
    fn hostname(&self) -> &str;
    fn role_name(&self) -> &str;
    fn address(&self) -> &str;
    fn os(&self) -> &str;
    fn architecture(&self) -> &str;
    fn node_labels(&self) -> &Labels;
    fn engine_labels(&self) -> &Labels;
    /// Whether the node runs a task of the service. `None` means unknown, which satisfies the
    /// constraint.
    fn runs_service(&self, service: &str) -> Option<bool>;
}

impl NodeAttributes for Node {
    fn id_text(&self) -> String {
        self.id.to_string()
    }
    fn hostname(&self) -> &str {
        Self::hostname(self)
    }
    fn role_name(&self) -> &str {
        self.role.name()
    }
    fn address(&self) -> &str {
        &self.status.address
    }
    fn os(&self) -> &str {
        &self.description.platform.os
    }
    fn architecture(&self) -> &str {
        &self.description.platform.architecture
    }
    fn node_labels(&self) -> &Labels {
        &self.spec.labels
    }
    fn engine_labels(&self) -> &Labels {
        &self.description.engine_labels
    }
    fn runs_service(&self, _: &str) -> Option<bool> {
        None
    }
}

impl Constraint {
    /// Parses one constraint; blanks around its parts do not count.
    pub fn parse(text: &str) -> Result<Self, Fault> {
        let (soft, rest) = match text.trim_start().strip_prefix("prefer ") {
            Some(rest) => (true, rest),
            None => (false, text),
        };
        let alternatives =
            rest.split("||").map(ConstraintComparison::parse).collect::<Result<_, _>>()?;
        Ok(Self { soft, alternatives })
    }

    /// `true` if `node` satisfies the constraint; a soft one need not be satisfied.
    #[must_use]
    pub fn matches(&self, node: &impl NodeAttributes) -> bool {
        self.alternatives.iter().any(|comparison| comparison.matches(node))
    }

    /// `true` if the constraint depends on where other services run.
    #[must_use]
    pub fn refers_to_services(&self) -> bool {
        self.alternatives.iter().any(|comparison| comparison.key == ConstraintKey::Service)
    }
}

impl ConstraintComparison {
    fn parse(text: &str) -> Result<Self, Fault> {
        let (key, operator, value) = split(text).ok_or_else(|| {
            fault(format!("`{text}` has no operator: constraint expected one operator from ==, !="))
        })?;
        if !is_key(key) {
            return Err(fault(format!("key '{key}' is invalid")));
        }
        if !is_value(value) {
            return Err(fault(format!("value '{value}' is invalid")));
        }
        let key = parse_key(key)?;
        if key == ConstraintKey::NodeIp && parse_net(value).is_none() {
            return Err(fault(format!("value '{value}' of node.ip must be an address or a CIDR")));
        }
        if operator.is_ordering() {
            if !matches!(key, ConstraintKey::NodeLabel(_) | ConstraintKey::EngineLabel(_)) {
                let operator = operator.text();
                return Err(fault(format!("`{text}`: {operator} can only be used with labels")));
            }
            if parse_version(value).is_none() {
                return Err(fault(format!("value '{value}' is neither a number nor a version")));
            }
        }
        Ok(Self { key, operator, value: value.to_owned() })
    }

    /// A missing label counts as the empty string, and fails every ordering comparison.
    fn matches(&self, node: &impl NodeAttributes) -> bool {
        let found = match &self.key {
            ConstraintKey::NodeId => node.id_text().eq_ignore_ascii_case(&self.value),
            ConstraintKey::NodeHostname => self.equals(node.hostname()),
            ConstraintKey::NodeRole => self.equals(node.role_name()),
            ConstraintKey::NodeIp => self.contains(node.address()),
            ConstraintKey::PlatformOs => self.equals(node.os()),
            ConstraintKey::PlatformArch => self.same_architecture(node.architecture()),
            ConstraintKey::NodeLabel(key) => return self.matches_label(node.node_labels(), key),
            ConstraintKey::EngineLabel(key) => {
                return self.matches_label(node.engine_labels(), key);
            }
            ConstraintKey::Service => match node.runs_service(&self.value) {
                Some(runs) => runs,
                None => return true,
            },
        };
        found == (self.operator == ConstraintOperator::Equal)
    }

    fn matches_label(&self, labels: &Labels, key: &str) -> bool {
        let label = labels.get(key).map_or("", String::as_str);
        if !self.operator.is_ordering() {
            return self.equals(label) == (self.operator == ConstraintOperator::Equal);
        }
        match (parse_version(label), parse_version(&self.value)) {
            (Some(found), Some(wanted)) => self.operator.allows(compare_versions(&found, &wanted)),
            _ => false,
        }
    }

    fn equals(&self, text: &str) -> bool {
        text.to_lowercase() == self.value.to_lowercase()
    }

    fn same_architecture(&self, text: &str) -> bool {
        let normal =
            |name: &str| crate::Platform::normalize_architecture(&name.to_lowercase()).to_owned();
        normal(text) == normal(&self.value)
    }

    fn contains(&self, address: &str) -> bool {
        match (parse_net(&self.value), address.parse::<IpAddr>()) {
            (Some(net), Ok(address)) => net.contains(&address),
            _ => false,
        }
    }
}

impl Display for Constraint {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(if self.soft { "prefer " } else { "" })?;
        for (at, comparison) in self.alternatives.iter().enumerate() {
            write!(f, "{}{comparison}", if at > 0 { " || " } else { "" })?;
        }
        Ok(())
    }
}

impl Display for ConstraintComparison {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match &self.key {
            ConstraintKey::NodeLabel(key) => write!(f, "node.labels.{key}")?,
            ConstraintKey::EngineLabel(key) => write!(f, "engine.labels.{key}")?,
            ConstraintKey::NodeId => f.write_str("node.id")?,
            ConstraintKey::NodeHostname => f.write_str("node.hostname")?,
            ConstraintKey::NodeRole => f.write_str("node.role")?,
            ConstraintKey::NodeIp => f.write_str("node.ip")?,
            ConstraintKey::PlatformOs => f.write_str("node.platform.os")?,
            ConstraintKey::PlatformArch => f.write_str("node.platform.arch")?,
            ConstraintKey::Service => f.write_str("service")?,
        }
        write!(f, "{}{}", self.operator.text(), self.value)
    }
}

fn fault(message: String) -> Fault {
    Fault::invalid("--constraint", message)
        .hint("use a value such as node.labels.zone==a, node.role!=manager or node.ip==10.0.0.0/8")
}

/// At the first operator.
fn split(text: &str) -> Option<(&str, ConstraintOperator, &str)> {
    let found = ConstraintOperator::ALL
        .iter()
        .filter_map(|(item, word)| Some((text.find(word)?, *item, word)));
    let (at, operator, word) = found.min_by_key(|(at, _, word)| (*at, usize::MAX - word.len()))?;
    Some((text[..at].trim(), operator, text[at + word.len()..].trim()))
}

/// `16`, `1.5`, `v6.1.0`: the numbers between the dots.
fn parse_version(text: &str) -> Option<Vec<u64>> {
    let text = text.strip_prefix(['v', 'V']).unwrap_or(text);
    text.split('.').map(|part| part.parse().ok()).collect()
}

/// Compares two versions number by number; a missing number counts as zero.
fn compare_versions(item: &[u64], other: &[u64]) -> Ordering {
    let part = |version: &[u64], at: usize| version.get(at).copied().unwrap_or(0);
    let length = item.len().max(other.len());
    (0..length)
        .map(|at| part(item, at).cmp(&part(other, at)))
        .find(|o| o.is_ne())
        .unwrap_or(Ordering::Equal)
}

fn is_key(key: &str) -> bool {
    let mut bytes = key.bytes();
    let first = bytes.next().is_some_and(|b| b.is_ascii_alphabetic() || b == b'_');
    first && key.len() > 1 && bytes.all(|b| b.is_ascii_alphanumeric() || b"_-./".contains(&b))
}

fn is_value(value: &str) -> bool {
    !value.is_empty()
        && value.bytes().all(|b| b.is_ascii_alphanumeric() || b":-_ .*()?+[]\\^$|/@,".contains(&b))
}

fn parse_key(key: &str) -> Result<ConstraintKey, Fault> {
    let lower = key.to_ascii_lowercase();
    for (prefix, node) in [("node.labels.", true), ("engine.labels.", false)] {
        if lower.starts_with(prefix) && key.len() > prefix.len() {
            let label = key[prefix.len()..].to_owned();
            return Ok(match node {
                true => ConstraintKey::NodeLabel(label),
                false => ConstraintKey::EngineLabel(label),
            });
        }
    }
    match lower.as_str() {
        "node.id" => Ok(ConstraintKey::NodeId),
        "node.hostname" => Ok(ConstraintKey::NodeHostname),
        "node.role" => Ok(ConstraintKey::NodeRole),
        "node.ip" => Ok(ConstraintKey::NodeIp),
        "node.platform.os" => Ok(ConstraintKey::PlatformOs),
        "node.platform.arch" => Ok(ConstraintKey::PlatformArch),
        "service" => Ok(ConstraintKey::Service),
        _ => Err(fault(format!(
            "key '{key}' does not exist: use node.id, node.hostname, node.role, node.ip, \
             node.platform.os, node.platform.arch, node.labels.KEY, engine.labels.KEY or service"
        ))),
    }
}

fn parse_net(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeDescription, NodeId, NodeRole, NodeSpec, NodeStatus, ObjectMeta, Platform};

    fn node() -> Node {
        Node {
            id: NodeId::MIN,
            meta: ObjectMeta::default(),
            spec: NodeSpec {
                labels: [("zone", "Eu-1"), ("cores", "16"), ("kernel", "v6.10")]
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .into(),
                ..NodeSpec::default()
            },
            description: NodeDescription {
                hostname: "alpha".into(),
                platform: Platform {
                    architecture: "x86_64".into(),
                    os: "linux".into(),
                    ..Platform::default()
                },
                engine_labels: [("disk".to_owned(), "ssd".to_owned())].into(),
                ..NodeDescription::default()
            },
            status: NodeStatus { address: "10.1.2.3".into(), ..NodeStatus::default() },
            role: NodeRole::Manager,
            manager: None,
            number: 1,
            certificate_expires: base::Timestamp::ZERO,
            available_since: base::Timestamp::ZERO,
        }
    }

    #[test]
    fn constraints_are_evaluated() {
        for (text, want) in [
            ("node.hostname==ALPHA", true),
            ("node.hostname != alpha", false),
            ("node.role==manager", true),
            ("node.role!=worker", true),
            ("node.ip==10.0.0.0/8", true),
            ("node.ip==10.1.2.3", true),
            ("node.ip!=192.168.0.0/16", true),
            ("node.platform.arch==amd64", true),
            ("node.platform.os==Linux", true),
            ("Node.Labels.zone==eu-1", true),
            ("node.labels.ZONE==eu-1", false),
            ("node.labels.missing!=x", true),
            ("node.labels.missing==x", false),
            ("engine.labels.disk==ssd", true),
            ("node.id==0000000000000000000000001", true),
            ("node.labels.cores>=16", true),
            ("node.labels.cores > 16", false),
            ("node.labels.cores<=9", false),
            ("node.labels.kernel>=6.2.0", true),
            ("node.labels.kernel<7", true),
            ("node.labels.zone>1", false),
            ("node.labels.missing<1", false),
            ("node.labels.zone==us || node.labels.zone==eu-1", true),
            ("node.labels.zone==us||node.role==worker", false),
            ("prefer node.role==manager", true),
            ("service==db", true),
        ] {
            let constraint = Constraint::parse(text).unwrap();
            assert_eq!(constraint.matches(&node()), want, "{text}");
        }
    }

    #[test]
    fn invalid_constraints_are_rejected_with_a_reason() {
        for (text, part) in [
            ("node.role=manager", "expected one operator from ==, !="),
            ("==x", "key '' is invalid"),
            ("node.role==", "value '' is invalid"),
            ("node.rloe==manager", "key 'node.rloe' does not exist"),
            ("node.labels.==x", "key 'node.labels.' does not exist"),
            ("node.ip==ten", "must be an address or a CIDR"),
            ("node.role==ma\u{e9}", "is invalid"),
            ("node.role>a", "can only be used with labels"),
            ("node.labels.x>many", "neither a number nor a version"),
            ("node.role==manager ||", "has no operator"),
        ] {
            let fault = Constraint::parse(text).unwrap_err();
            assert!(fault.message.contains(part), "{text}: {fault}");
            assert_eq!(fault.field, "--constraint");
        }
    }
}
