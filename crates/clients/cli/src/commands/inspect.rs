//! `shoal inspect`: looks for a name among each kind of object in turn. Any error other than "not
//! found" ends the search.

use clap::ValueEnum;
use docker_api::percent_encode;
use serde_json::Value as Json;
use types::ErrorCode;

use super::{Failures, print_inspected};
use crate::args::InspectFormat;
use crate::client::Daemon;
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(crate) struct Inspect {
    /// Output format: `json` or a Go template
    #[arg(short, long, value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
    /// Include the size of each container's files
    #[arg(short, long)]
    pub(crate) size: bool,
    /// Only look for objects of this type
    #[arg(long, value_enum, value_name = "KIND")]
    pub(crate) r#type: Option<Kind>,
    /// Names or IDs of the objects
    #[arg(value_name = "NAME|ID", required = true)]
    pub(crate) names: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Containers {
    /// Output format: `json` or a Go template
    #[arg(short, long, value_name = "TEMPLATE")]
    format: Option<String>,
    /// Include the size of each container's files
    #[arg(short, long)]
    size: bool,
    /// Container names or IDs
    #[arg(value_name = "CONTAINER", required = true)]
    names: Vec<String>,
}

impl From<Containers> for Inspect {
    fn from(Containers { format, size, names }: Containers) -> Self {
        Self { format, size, r#type: Some(Kind::Container), names }
    }
}

/// The types of objects, in the order in which they are searched for a name.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Container,
    Image,
    Network,
    Service,
    Task,
    Node,
    Volume,
    Plugin,
}

const KINDS: [Kind; 8] = [
    Kind::Container,
    Kind::Image,
    Kind::Network,
    Kind::Service,
    Kind::Task,
    Kind::Node,
    Kind::Volume,
    Kind::Plugin,
];

pub(super) async fn run(daemon: &mut Daemon, args: &Inspect) -> Result<(), CliError> {
    let mut failures = Failures::default();
    let mut found = Vec::new();
    for name in &args.names {
        found.extend(failures.collect(find(daemon, name, args).await));
    }
    let format = InspectFormat { format: args.format.clone(), pretty: false };
    print_inspected(&format, &found)?;
    failures.finish()
}

async fn find(daemon: &mut Daemon, name: &str, args: &Inspect) -> Result<Json, CliError> {
    let missing = CliError::failed(format!("no such object: {name}"));
    for kind in KINDS.into_iter().filter(|kind| args.r#type.is_none_or(|only| only == *kind)) {
        match show(daemon, kind, name, args).await {
            // On a worker there are only objects of its own.
            Err(error)
                if matches!(error.code, Some(ErrorCode::NotFound | ErrorCode::NotAManager)) => {}
            found => return found,
        }
    }
    Err(missing)
}

async fn show(
    daemon: &mut Daemon,
    kind: Kind,
    name: &str,
    args: &Inspect,
) -> Result<Json, CliError> {
    let name = percent_encode(name);
    match kind {
        Kind::Container => {
            daemon.get_raw(&format!("/containers/{name}/json?size={}", args.size)).await
        }
        Kind::Image => daemon.get_raw(&format!("/images/{name}/json")).await,
        Kind::Network => daemon.get_raw(&format!("/networks/{name}")).await,
        Kind::Service => {
            let path = format!("/services/{name}?status=true&insertDefaults=true");
            daemon.get_raw(&path).await
        }
        Kind::Task => daemon.get_raw(&format!("/tasks/{name}")).await,
        Kind::Volume => daemon.get_raw(&format!("/volumes/{name}")).await,
        Kind::Node => daemon.get_raw(&format!("/nodes/{name}")).await,
        Kind::Plugin => daemon.get_raw(&format!("/plugins/{name}/json")).await,
    }
}
