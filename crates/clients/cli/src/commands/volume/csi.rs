//! The options of `volume create` for cluster volumes (CSI), and `volume update`.

use docker_api::object::csi::{CsiUpdateRequest, CsiVolumeObject};
use docker_api::percent_encode;
use http::{HeaderValue, Method, header};
use types::Availability;
use types::csi::{
    CsiAccessMode, CsiBlockOptions, CsiCapacity, CsiMountOptions, CsiScope, CsiSecret, CsiSharing,
    CsiSpec, CsiTopology, CsiTopologyRequirement,
};

use crate::client::{Daemon, request};
use crate::commands::print_line;
use crate::error::CliError;
use crate::flags::values::{parse_bytes, parse_label};

/// Any of these makes the volume a CSI volume.
#[derive(clap::Args, Debug, Default, PartialEq)]
#[command(next_help_heading = "Cluster volume (CSI) options")]
pub(crate) struct CsiOptions {
    /// Give tasks a mounted file system, or a block device [default: block]
    #[arg(long = "type", value_name = "TYPE", value_parser = ["mount", "block"])]
    kind: Option<String>,
    /// Whether one or several nodes can use the volume at a time [default: single]
    #[arg(long, value_parser = ["single", "multi"])]
    scope: Option<String>,
    /// Which tasks can use the volume at the same time [default: none]
    #[arg(long, value_parser = ["none", "readonly", "onewriter", "all"])]
    sharing: Option<String>,
    /// Whether tasks can use the volume [default: active]
    #[arg(long, value_parser = AVAILABILITIES)]
    availability: Option<String>,
    /// Add the volume to a group, which services mount with source=group:NAME
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    /// Minimum size, such as 20G
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    required_bytes: Option<u64>,
    /// Maximum size
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    limit_bytes: Option<u64>,
    /// Pass the content of a secret to the driver under this key
    #[arg(long, value_name = "KEY=SECRET", value_parser = parse_secret)]
    secret: Vec<CsiSecret>,
    /// A location that the volume must be accessible from; repeat it to allow alternatives
    #[arg(long, value_name = "KEY=VALUE,...", value_parser = parse_topology)]
    topology_required: Vec<CsiTopology>,
    /// A location to prefer; repeat it in order of preference
    #[arg(long, value_name = "KEY=VALUE,...", value_parser = parse_topology)]
    topology_preferred: Vec<CsiTopology>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Update {
    /// With pause, no new task gets the volume; with drain, its tasks are stopped too
    #[arg(long, required = true, value_parser = AVAILABILITIES)]
    availability: String,
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
}

impl CsiOptions {
    /// Returns `None` if no option is given.
    pub(super) fn spec(&self) -> Option<CsiSpec> {
        let word = |option: &Option<String>| option.clone().unwrap_or_default();
        let is_mount = word(&self.kind) == "mount";
        (*self != Self::default()).then(|| CsiSpec {
            group: word(&self.group),
            access_mode: CsiAccessMode {
                scope: CsiScope::from_name(&word(&self.scope)).unwrap_or_default(),
                sharing: CsiSharing::from_name(&word(&self.sharing)).unwrap_or_default(),
                mount: is_mount.then(CsiMountOptions::default),
                block: (!is_mount).then_some(CsiBlockOptions {}),
            },
            topology: CsiTopologyRequirement {
                requisite: self.topology_required.clone(),
                preferred: self.topology_preferred.clone(),
            },
            capacity: CsiCapacity {
                required_bytes: self.required_bytes.unwrap_or(0),
                limit_bytes: self.limit_bytes.unwrap_or(0),
            },
            secrets: self.secret.clone(),
            availability: Availability::from_name(&word(&self.availability)).unwrap_or_default(),
        })
    }
}

pub(super) async fn update(daemon: &mut Daemon, args: &Update) -> Result<(), CliError> {
    let name = &args.name;
    let known: CsiVolumeObject = daemon.get(&format!("/volumes/{}", percent_encode(name))).await?;
    let known = known.cluster_volume;
    if known.id.is_empty() {
        return Err(CliError::failed(format!("{name} is a local volume"))
            .hint("only cluster volumes can be updated"));
    }

    let availability = Availability::from_name(&args.availability).unwrap_or_default();
    let body = CsiUpdateRequest { spec: Some(CsiSpec { availability, ..known.spec }) };
    let path = format!("/volumes/{}?version={}", known.id, known.version.index);
    let body = docker_api::full(serde_json::json!(body).to_string());
    let mut request = request(Method::PUT, &path, body)?;
    let kind = HeaderValue::from_static("application/json");
    request.headers_mut().insert(header::CONTENT_TYPE, kind);

    daemon.send(request).await?;
    print_line(name)
}

fn parse_secret(text: &str) -> Result<CsiSecret, String> {
    match parse_label(text)? {
        (_, secret) if secret.is_empty() => Err("use KEY=SECRET, with a secret's name".to_owned()),
        (key, secret) => Ok(CsiSecret { key, secret }),
    }
}

fn parse_topology(text: &str) -> Result<CsiTopology, String> {
    let segments = text.split(',').map(parse_label).collect::<Result<_, _>>()?;
    Ok(CsiTopology { segments })
}

const AVAILABILITIES: [&str; 3] = ["active", "pause", "drain"];
