//! `shoal ps`: lists the containers of one node. Sizes require walking each layer, so they are only
//! requested when shown.

use base::Timestamp;
use serde::Deserialize;
use serde_json::{Value as Json, json};
use types::Labels;

use super::port::{self, ListedPort};
use crate::args::{Filters, ListFormat};
use crate::client::Daemon;
use crate::commands::{list_filters, now, print};
use crate::error::CliError;
use crate::output::{ListLayout, Row, human, row_of};

#[derive(clap::Args, Debug)]
pub(crate) struct Ps {
    /// Include stopped containers
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Show the N most recently created containers, including stopped ones
    #[arg(short = 'n', long, value_name = "N")]
    pub(crate) last: Option<u32>,
    /// Show the most recently created container, even if it is stopped
    #[arg(short, long)]
    pub(crate) latest: bool,
    /// Show the size of each container's writable layer
    #[arg(short, long)]
    pub(crate) size: bool,
    #[command(flatten)]
    pub(crate) filters: Filters,
    #[command(flatten)]
    pub(crate) format: ListFormat,
    /// Do not truncate the output
    #[arg(long)]
    pub(crate) no_trunc: bool,
}

const CONTAINERS: ListLayout = ListLayout {
    table: "{{.ID}}\t{{.Image}}\t{{.Command}}\t{{.RunningFor}}\t{{.Status}}\t{{.Ports}}\t\
            {{.Names}}",
    headers: &[
        ("ID", "CONTAINER ID"),
        ("Image", "IMAGE"),
        ("Command", "COMMAND"),
        ("RunningFor", "CREATED"),
        ("CreatedAt", "CREATED AT"),
        ("Status", "STATUS"),
        ("State", "STATE"),
        ("Ports", "PORTS"),
        ("Names", "NAMES"),
        ("Labels", "LABELS"),
        ("Size", "SIZE"),
        ("Mounts", "MOUNTS"),
        ("LocalVolumes", "LOCAL VOLUMES"),
        ("Networks", "NETWORKS"),
        ("Platform", "PLATFORM"),
        ("HealthStatus", "HEALTH STATUS"),
    ],
    id: "ID",
};

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Listed {
    id: String,
    names: Vec<String>,
    image: String,
    image_manifest_descriptor: Json,
    command: String,
    created: u64,
    ports: Vec<ListedPort>,
    labels: Labels,
    state: String,
    status: String,
    size_rw: u64,
    size_root_fs: u64,
    network_settings: Json,
    mounts: Vec<ListedMount>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListedMount {
    name: String,
    source: String,
    driver: String,
}

pub(super) async fn ps(daemon: &mut Daemon, args: &Ps) -> Result<(), CliError> {
    let mut format = args.format.clone();
    if args.size && !format.quiet && matches!(format.format.as_deref(), None | Some("table")) {
        format.format = Some(format!("table {}\t{{{{.Size}}}}", CONTAINERS.table));
    }
    let size = args.size || format.format.as_ref().is_some_and(|text| text.contains(".Size"));
    let limit = args.last.unwrap_or(args.latest.into());
    let path = format!("/containers/json?all={}&limit={limit}&size={size}", args.all);
    let containers: Vec<Listed> = daemon.list(&path, &list_filters(&args.filters)).await?;
    let now = now();
    let mut rows: Vec<Row> = containers.iter().map(|item| row(item, args.no_trunc, now)).collect();
    let mut heads = Row::new();
    for (field, key) in format.format.as_mut().map(label_fields).unwrap_or_default() {
        for (row, container) in rows.iter_mut().zip(&containers) {
            row.insert(field.clone(), container.labels.get(&key).map_or("", |text| text).into());
        }
        let head = key.rsplit('.').next().unwrap_or_default().replace(['-', '_'], " ");
        heads.insert(field, head.into());
    }
    print(&CONTAINERS.text(&format, &rows, &heads)?)
}

/// Replaces each `.Label "KEY"` by a field, since rows have no methods. Returns fields and keys.
fn label_fields(template: &mut String) -> Vec<(String, String)> {
    let mut fields = Vec::new();
    while let Some((before, rest)) = template.split_once(".Label \"")
        && let Some((key, after)) = rest.split_once('"')
    {
        let field = format!("Label{}", fields.len());
        let replaced = format!("{before}.{field}{after}");
        fields.push((field, key.to_owned()));
        *template = replaced;
    }
    fields
}

pub(crate) fn row(container: &Listed, in_full: bool, now: Timestamp) -> Row {
    let fitted =
        |text: &str, width| if in_full { text.to_owned() } else { human::truncate(text, width) };
    // A name with a slash in it is that of a link.
    let names = container.names.iter().map(|name| name.trim_start_matches('/'));
    let names: Vec<_> = names.filter(|name| in_full || !name.contains('/')).collect();
    let mounts = container.mounts.iter().map(|ListedMount { name, source, .. }| {
        fitted(if name.is_empty() { source } else { name }, MOUNT_CHARS_MAX)
    });
    let volumes = container.mounts.iter().filter(|mount| mount.driver == "local").count();
    let networks = container.network_settings["Networks"].as_object().into_iter().flatten();
    let platform = &container.image_manifest_descriptor["platform"];
    let platform =
        ["os", "architecture", "variant"].iter().filter_map(|key| platform[key].as_str());
    let health = ["unhealthy", "healthy", "starting"];
    let health = health.iter().find(|word| container.status.ends_with(&format!("{word})")));
    let size = match (human::size(container.size_rw), container.size_root_fs) {
        (own, 0) => own,
        (own, all) => format!("{own} (virtual {})", human::size(all)),
    };
    let image_id = container.image.strip_prefix("sha256:").filter(|_| !in_full);
    let created = Timestamp(container.created * 1_000);
    row_of(json!({
        "ID": if in_full { container.id.clone() } else { human::short_id(&container.id) },
        "Image": image_id.map_or_else(|| container.image.clone(), human::short_id),
        "Command": Json::from(fitted(&container.command, COMMAND_CHARS_MAX)).to_string(),
        "RunningFor": human::ago(now, created), "CreatedAt": created.to_string(),
        "CreatedAtMs": created.0, "SizeBytes": container.size_rw,
        "Status": container.status, "State": container.state,
        "Ports": port::column(&container.ports), "Names": names.join(","), "Size": size,
        "Labels": human::labels(&container.labels),
        "Mounts": mounts.collect::<Vec<_>>().join(","), "LocalVolumes": volumes.to_string(),
        "Networks": networks.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(","),
        "Platform": platform.collect::<Vec<_>>().join("/"),
        "HealthStatus": health.unwrap_or(&"none"),
    }))
}

/// Docker's widths.
const COMMAND_CHARS_MAX: usize = 20;
const MOUNT_CHARS_MAX: usize = 15;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_are_listed_as_dockers() {
        let container = Listed {
            id: "0123456789abcdef".into(),
            names: vec!["/web.1.x".into()],
            image: "nginx:1".into(),
            command: "nginx -g daemon off;".into(),
            created: 1,
            ..Listed::default()
        };
        let shown = row(&container, false, Timestamp(61_000));
        assert_eq!((&shown["ID"], &shown["Names"]), (&json!("0123456789ab"), &json!("web.1.x")));
        assert_eq!(shown["Command"], "\"nginx -g daemon off;\"");
        assert_eq!(shown["RunningFor"], "About a minute ago");
        assert_eq!(
            human::truncate("nginx -g 'daemon off;'", COMMAND_CHARS_MAX),
            "nginx -g 'daemon of…"
        );
    }
}
