//! Translates a volume's `x-cluster-spec` into the request that creates a cluster volume (CSI).
//!
//! The keys are those of Docker's Compose types. The loader doesn't check extensions, so this
//! module rejects unknown keys and values of the wrong kind.

use types::csi::{
    CsiAccessMode, CsiBlockOptions, CsiCapacity, CsiMountOptions, CsiScope, CsiSecret, CsiSharing,
    CsiSpec, CsiTopology, CsiTopologyRequirement, CsiVolumeRequest,
};
use types::{Availability, Labels};

use crate::error::suggestion;
use crate::stack::NAMESPACE;
use crate::{ComposeError, Project, YamlNode, YamlValue};

pub(crate) const SPEC: &str = "x-cluster-spec";

/// Returns the cluster volumes that the project defines, each with its place in the files.
pub fn volume_requests(
    project: &Project,
) -> Result<Vec<(&YamlNode, CsiVolumeRequest)>, ComposeError> {
    let volumes = project.root["volumes"].entries();
    let volumes = volumes.filter(|(key, _)| is_cluster_volume(project, key)).map(|(_, it)| it);
    let own = volumes.filter(|volume| !volume["external"].is_set());
    own.map(|volume| Ok((volume, request(project, volume)?))).collect()
}

/// Returns a warning for each spec that has no effect.
pub(crate) fn unused_specs(project: &Project) -> impl Iterator<Item = ComposeError> {
    let with_spec = project.root["volumes"].entries().filter(|(_, it)| it[SPEC].is_present());
    with_spec.filter(|(key, _)| !is_cluster_volume(project, key)).map(|(key, volume)| {
        let advice = "no service mounts the volume with `type: cluster`";
        volume[SPEC].error(format!("volumes.{key}.{SPEC} is ignored: {advice}"))
    })
}

/// As in Swarm, the spec has no effect on a volume that is only mounted with `type: volume`.
pub(crate) fn is_cluster_volume(project: &Project, key: &str) -> bool {
    let volume = &project.root["volumes"][key];
    let mounts = project.services().flat_map(|(_, service)| service["volumes"].items());
    let mut sources =
        mounts.filter(|it| it["type"].text() == "cluster").map(|it| it["source"].text());
    volume[SPEC].is_present() && sources.any(|source| source == key || is_in_group(volume, source))
}

/// `true` if a mount of `group:NAME` can get this volume.
pub(crate) fn is_in_group(volume: &YamlNode, source: &str) -> bool {
    source.strip_prefix("group:").is_some_and(|group| volume[SPEC]["group"].text() == group)
}

fn request(project: &Project, volume: &YamlNode) -> Result<CsiVolumeRequest, ComposeError> {
    let mut labels = pairs(&volume["labels"])?;
    labels.insert(NAMESPACE.to_owned(), project.name.clone());
    let request = CsiVolumeRequest {
        name: volume["name"].text().to_owned(),
        driver: volume["driver"].text().to_owned(),
        options: pairs(&volume["driver_opts"])?,
        labels,
        spec: spec(project, &volume[SPEC])?,
    };

    request.validate().map_err(|fault| volume[SPEC].error(format!("{SPEC}: {}", fault.message)))?;
    Ok(request)
}

fn spec(project: &Project, node: &YamlNode) -> Result<CsiSpec, ComposeError> {
    let [group, mode, topology, capacity, secrets, availability] = fields(
        node,
        [
            "group",
            "access_mode",
            "accessibility_requirements",
            "capacity_range",
            "secrets",
            "availability",
        ],
    )?;
    let [requisite, preferred] = fields(topology, ["requisite", "preferred"])?;
    let [required, limit] = fields(capacity, ["required_bytes", "limit_bytes"])?;

    let secret = |item: &YamlNode| {
        let [key, secret] = fields(item, ["key", "secret"])?;
        let secret = text(secret)?;
        let declared = project.root["secrets"].get(&secret).map(|it| it["name"].text().to_owned());
        Ok(CsiSecret { key: text(key)?, secret: declared.unwrap_or(secret) })
    };
    let location = |item: &YamlNode| {
        let [segments] = fields(item, ["segments"])?;
        Ok(CsiTopology { segments: pairs(segments)? })
    };

    Ok(CsiSpec {
        group: text(group)?,
        access_mode: access_mode(mode, node)?,
        topology: CsiTopologyRequirement {
            requisite: list(requisite, location)?,
            preferred: list(preferred, location)?,
        },
        capacity: CsiCapacity { required_bytes: bytes(required)?, limit_bytes: bytes(limit)? },
        secrets: list(secrets, secret)?,
        availability: word(availability, Availability::from_name, "active, pause or drain")?,
    })
}

fn access_mode(node: &YamlNode, parent: &YamlNode) -> Result<CsiAccessMode, ComposeError> {
    let [scope, sharing, mount, block] =
        fields(node, ["scope", "sharing", "mount_volume", "block_volume"])?;
    let [fs_type, flags] = fields(mount, ["fs_type", "mount_flags"])?;
    let [] = fields(block, [])?;

    let is_block = node.get("block_volume").is_some();
    if is_block == node.get("mount_volume").is_some() {
        return Err(parent.error("`access_mode` needs either `mount_volume` or `block_volume`"));
    }
    let options = CsiMountOptions { fs_type: text(fs_type)?, mount_flags: list(flags, text)? };
    Ok(CsiAccessMode {
        scope: word(scope, CsiScope::from_name, "single or multi")?,
        sharing: word(sharing, CsiSharing::from_name, "none, readonly, onewriter or all")?,
        mount: (!is_block).then_some(options),
        block: is_block.then_some(CsiBlockOptions {}),
    })
}

/// Returns the values of a mapping that may have only these keys.
fn fields<'a, const N: usize>(
    node: &'a YamlNode,
    known: [&str; N],
) -> Result<[&'a YamlNode; N], ComposeError> {
    check_mapping(node)?;
    if let Some((key, item)) = node.entries().find(|(key, _)| !known.contains(key)) {
        let hint = suggestion(key, known.into_iter());
        return Err(item.error(format!("unknown field {key} in {SPEC}{hint}")));
    }
    Ok(known.map(|key| &node[key]))
}

fn check_mapping(node: &YamlNode) -> Result<(), ComposeError> {
    match node.value {
        YamlValue::Null | YamlValue::Map(_) => Ok(()),
        _ => Err(node.error("expected a mapping")),
    }
}

fn pairs(node: &YamlNode) -> Result<Labels, ComposeError> {
    check_mapping(node)?;
    node.entries().map(|(key, value)| Ok((key.to_owned(), text(value)?))).collect()
}

fn list<T>(
    node: &YamlNode,
    read: impl Fn(&YamlNode) -> Result<T, ComposeError>,
) -> Result<Vec<T>, ComposeError> {
    match node.value {
        YamlValue::Null | YamlValue::List(_) => node.items().iter().map(read).collect(),
        _ => Err(node.error("expected a list")),
    }
}

fn text(node: &YamlNode) -> Result<String, ComposeError> {
    match node.value {
        YamlValue::Null => Ok(String::new()),
        _ => node.scalar().ok_or_else(|| node.error("expected a single value")),
    }
}

fn word<T>(node: &YamlNode, parse: fn(&str) -> Option<T>, known: &str) -> Result<T, ComposeError> {
    parse(&text(node)?).ok_or_else(|| node.error(format!("use {known}")))
}

fn bytes(node: &YamlNode) -> Result<u64, ComposeError> {
    let parse = |text: &str| if text.is_empty() { Some(0) } else { types::parse_size(text) };
    word(node, parse, "a size, such as 20G")
}
