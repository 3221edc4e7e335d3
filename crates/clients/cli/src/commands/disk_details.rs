//! `shoal system df --verbose`: the disk usage of each image, container, volume and cache record.

use docker_api::object::ImageSummary;
use serde::de::DeserializeOwned;
use serde_json::{Value as Json, json};

use super::{builder, container, image, now, print_line, print_one};
use crate::args::ListFormat;
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::{ListLayout, Row, human, row_of};

/// `format` applies to one object that has all four lists, as in Docker.
pub(super) async fn run(daemon: &mut Daemon, format: Option<&str>) -> Result<(), CliError> {
    let usage = daemon.get_raw("/system/df").await?;
    let items = |key: &str| usage[key].as_array().into_iter().flatten();
    let mut images = Vec::new();
    for item in items("Images") {
        images.extend(image_row(&decode(item)?));
    }
    let mut containers = Vec::new();
    for item in items("Containers") {
        let mut row = container::list::row(&decode(item)?, false, now());
        row.insert("Size".into(), size(&item["SizeRw"]).into());
        containers.push(row);
    }
    let volumes: Vec<Row> = items("Volumes").map(volume_row).collect();
    let cache: Vec<Row> = items("BuildCache").map(builder::row).collect();
    if let Some(format) = format.filter(|format| *format != "table") {
        let all = json!({
            "Images": images, "Containers": containers, "Volumes": volumes, "BuildCache": cache,
        });
        return print_one(format, &all);
    }
    let cache_size = size(&usage["BuildCacheUsage"]["TotalSize"]);
    for (title, layout, rows) in [
        ("Images space usage:", &IMAGES, images),
        ("\nContainers space usage:", &CONTAINERS, containers),
        ("\nLocal Volumes space usage:", &VOLUMES, volumes),
        (&format!("\nBuild cache usage: {cache_size}"), &builder::RECORDS, cache),
    ] {
        print_line(format!("{title}\n"))?;
        layout.print(&ListFormat { format: None, quiet: false }, &rows)?;
    }
    Ok(())
}

fn decode<T: DeserializeOwned + Default>(item: &Json) -> Result<T, CliError> {
    docker_api::decode_value(item.clone()).map_err(|reason| CliError::invalid_response(&reason))
}

fn size(bytes: &Json) -> String {
    human::size(bytes.as_u64().unwrap_or(0))
}

/// An image takes its space once, so only its first name is shown.
fn image_row(image: &ImageSummary) -> Option<Row> {
    let shared = u64::try_from(image.shared_size).unwrap_or(0);
    let mut row = image::rows(image, false, now()).into_iter().next()?;
    row.extend(row_of(json!({
        "SharedSize": human::size(shared),
        "UniqueSize": human::size(image.size.saturating_sub(shared)),
        "SharedSizeBytes": shared,
        "Containers": image.containers.to_string(),
    })));
    Some(row)
}

fn volume_row(volume: &Json) -> Row {
    let usage = &volume["UsageData"];
    row_of(json!({
        "Name": volume["Name"], "Driver": volume["Driver"], "Mountpoint": volume["Mountpoint"],
        "Links": usage["RefCount"].to_string(), "Size": size(&usage["Size"]),
        "SizeBytes": usage["Size"],
    }))
}

const IMAGES: ListLayout = ListLayout {
    table: "{{.Repository}}\t{{.Tag}}\t{{.ID}}\t{{.CreatedSince}}\t{{.Size}}\t{{.SharedSize}}\t\
            {{.UniqueSize}}\t{{.Containers}}",
    headers: &[
        ("Repository", "REPOSITORY"),
        ("Tag", "TAG"),
        ("ID", "IMAGE ID"),
        ("CreatedSince", "CREATED"),
        ("Size", "SIZE"),
        ("SharedSize", "SHARED SIZE"),
        ("UniqueSize", "UNIQUE SIZE"),
        ("Containers", "CONTAINERS"),
    ],
    id: "ID",
};

const CONTAINERS: ListLayout = ListLayout {
    table: "{{.ID}}\t{{.Image}}\t{{.Command}}\t{{.LocalVolumes}}\t{{.Size}}\t{{.RunningFor}}\t\
            {{.Status}}\t{{.Names}}",
    headers: &[
        ("ID", "CONTAINER ID"),
        ("Image", "IMAGE"),
        ("Command", "COMMAND"),
        ("LocalVolumes", "LOCAL VOLUMES"),
        ("Size", "SIZE"),
        ("RunningFor", "CREATED"),
        ("Status", "STATUS"),
        ("Names", "NAMES"),
    ],
    id: "ID",
};

const VOLUMES: ListLayout = ListLayout {
    table: "{{.Name}}\t{{.Links}}\t{{.Size}}",
    headers: &[("Name", "VOLUME NAME"), ("Links", "LINKS"), ("Size", "SIZE")],
    id: "Name",
};
