//! `compose images`: lists the image of each container.

use std::collections::BTreeSet;

use base::Timestamp;
use serde_json::{Value as Json, json};

use super::Services;
use super::context::ProjectLoader;
use crate::args::ListFormat;
use crate::commands::image::{split_tag, tagged};
use crate::commands::{now, print_line};
use crate::error::CliError;
use crate::output::{ListLayout, Row, human, row_of};

#[derive(clap::Args, Debug)]
pub(super) struct Images {
    /// Output format
    #[arg(long, default_value = "table", value_parser = ["table", "json"])]
    format: String,
    /// Only print IDs
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    only: Services,
}

pub(super) async fn run(at: ProjectLoader<'_>, args: &Images) -> Result<(), CliError> {
    let context = at.open(&args.only.names).await?;
    let mut all = context.all().await?;
    all.retain(|item| args.only.names.is_empty() || context.selected.contains(item.service()));
    if args.quiet {
        let ids = all.iter().map(|item| item.0.image_id.trim_start_matches("sha256:"));
        return ids.collect::<BTreeSet<_>>().into_iter().try_for_each(print_line);
    }
    let mut listed = Vec::new();
    for item in &all {
        let id = &item.0.image_id;
        let image = context.find(&format!("/images/{id}/json")).await?.unwrap_or_default();
        // The daemon lists an ID if the name has moved on to another image.
        let name = if item.0.image == *id { "<none>".to_owned() } else { tagged(&item.0.image) };
        let (repository, tag) = split_tag(&name);
        let platform = ["Os", "Architecture", "Variant"].map(|key| image[key].as_str());
        let platform: Vec<_> = platform.into_iter().flatten().filter(|it| !it.is_empty()).collect();
        listed.push(json!({
            "ID": id, "ContainerName": item.name(), "Repository": repository, "Tag": tag,
            "Platform": platform.join("/"), "Size": image["Size"], "Created": image["Created"],
        }));
    }
    if args.format == "json" {
        return print_line(json!(listed));
    }
    let rows: Vec<Row> = listed.into_iter().map(table_row).collect();
    IMAGES.print(&ListFormat { format: None, quiet: false }, &rows)
}

fn table_row(mut image: Json) -> Row {
    let id = image["ID"].as_str().unwrap_or_default().trim_start_matches("sha256:");
    image["ID"] = human::short_id(id).into();
    image["Size"] = human::size(image["Size"].as_u64().unwrap_or(0)).into();
    let created = image["Created"].as_str().and_then(base::time::parse_rfc3339_ns);
    let created = created.map(|ns| human::ago(now(), Timestamp(ns / 1_000_000)));
    image["Created"] = created.as_deref().unwrap_or("N/A").into();
    row_of(image)
}

const IMAGES: ListLayout = ListLayout {
    table: "{{.ContainerName}}\t{{.Repository}}\t{{.Tag}}\t{{.Platform}}\t{{.ID}}\t{{.Size}}\t\
            {{.Created}}",
    headers: &[
        ("ContainerName", "CONTAINER"),
        ("Repository", "REPOSITORY"),
        ("Tag", "TAG"),
        ("Platform", "PLATFORM"),
        ("ID", "IMAGE ID"),
        ("Size", "SIZE"),
        ("Created", "CREATED"),
    ],
    id: "ID",
};
