//! `compose config`: prints the resolved project. Only `--resolve-image-digests` needs a daemon.

use std::collections::BTreeMap;
use std::path::PathBuf;

use compose::{LoadOptions, Variable};
use serde_json::{Value as Json, json};
use types::ImageName;

use super::Services;
use super::context::{ComposeContext, ProjectLoader};
use crate::commands::image::registry;
use crate::commands::print;
use crate::compose_files;
use crate::error::CliError;
use crate::output::align;

#[derive(clap::Args, Debug)]
pub(super) struct Config {
    /// Output format
    #[arg(long, default_value = "yaml", value_parser = ["yaml", "json"])]
    format: String,
    /// Write to this file instead of standard output
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Only validate the files, and print nothing
    #[arg(short, long, group = "part")]
    quiet: bool,
    /// Print the configuration hashes of these services, or * for all
    #[arg(long, group = "part", value_name = "SERVICES", value_delimiter = ',')]
    hash: Vec<String>,
    /// Print the service names
    #[arg(long, group = "part")]
    services: bool,
    /// Print the volume names
    #[arg(long, group = "part")]
    volumes: bool,
    /// Print the network names
    #[arg(long, group = "part")]
    networks: bool,
    /// Print the profile names
    #[arg(long, group = "part")]
    profiles: bool,
    /// Print the image names
    #[arg(long, group = "part")]
    images: bool,
    /// Print the environment that variables are taken from
    #[arg(long, group = "part")]
    environment: bool,
    /// Print the variables that the files use, with their defaults
    #[arg(long, group = "part")]
    variables: bool,
    /// Leave variables in place, and do not read `env_file`
    #[arg(long, conflicts_with_all = ["hash", "resolve_image_digests"])]
    no_interpolate: bool,
    /// Pin each image to the digest that its tag has in the registry
    #[arg(long, conflicts_with = "variables")]
    resolve_image_digests: bool,
    #[command(flatten)]
    only: Services,
}

pub(super) async fn run(at: ProjectLoader<'_>, args: &Config) -> Result<(), CliError> {
    let keeps_variables = args.no_interpolate || args.variables;
    let options = LoadOptions { keeps_variables, ..at.options(&args.only.names)? };
    let mut context = at.context(compose_files::load(&options)?, &args.only.names)?;
    context.add_dependencies()?;
    if !args.only.names.is_empty() {
        context.project.select(&context.selected);
    }
    // A variable may hide a reference.
    if !keeps_variables {
        context.project.drop_unused();
    }
    if args.resolve_image_digests {
        pin_images(&mut context).await?;
    }
    let project = &context.project;
    let keys = |kind: &str| project.root[kind].keys().map(str::to_owned).collect::<Vec<_>>();
    let lines: Vec<String> = match () {
        () if args.quiet => Vec::new(),
        () if args.services => project.start_order()?.into_iter().map(str::to_owned).collect(),
        () if args.environment => {
            project.environment.iter().map(|(name, value)| format!("{name}={value}")).collect()
        }
        () if args.variables => {
            vec![show_variables(&project.variables.clone().unwrap_or_default(), &args.format)]
        }
        () if args.volumes => keys("volumes"),
        () if args.networks => keys("networks"),
        () if args.images => project.services().map(|(name, _)| project.image(name)).collect(),
        () if args.profiles => {
            let all = project.services().chain(project.disabled.entries());
            let all = all.flat_map(|(_, service)| service["profiles"].texts().map(str::to_owned));
            all.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
        }
        () if !args.hash.is_empty() => {
            let names = if args.hash == ["*"] { keys("services") } else { args.hash.clone() };
            let hash =
                |name: &str| project.service(name).map(|item| compose::hash("services", item));
            let lines = names.iter().map(|name| hash(name).map(|hash| format!("{name} {hash}")));
            lines.collect::<Result<_, _>>()?
        }
        () if args.format == "json" => vec![format!("{:#}", project.to_file_json())],
        () => vec![project.to_yaml().trim_end().to_owned()],
    };
    let text: String = lines.into_iter().map(|line| line + "\n").collect();
    let output = args.output.as_ref().filter(|_| context.dry_run.is_none());
    output.map_or_else(|| print(&text), |file| Ok(std::fs::write(file, &text)?))
}

async fn pin_images(context: &mut ComposeContext<'_>) -> Result<(), CliError> {
    let mut daemon = context.daemon().await?;
    let mut digests = BTreeMap::new();
    let services = context.project.root.entry("services").children_mut();
    for service in services.filter(|service| service["image"].is_set()) {
        let image = service["image"].text().to_owned();
        let name = ImageName::parse(&image).map_err(|it| service["image"].error(it.message))?;
        if name.digest.is_some() {
            continue;
        }
        if !digests.contains_key(&image) {
            let failed = |error| service["image"].error(format!("cannot resolve {image}: {error}"));
            let digest = registry::digest(&mut daemon, &image).await.map_err(failed)?;
            digests.insert(image.clone(), digest);
        }
        service.set("image", format!("{name}@{}", digests[&image]));
    }
    Ok(())
}

fn show_variables(all: &BTreeMap<String, Variable>, format: &str) -> String {
    if format == "json" {
        let entry = |(name, item): (&String, &Variable)| {
            let shown = json!({
                "Name": name, "DefaultValue": item.default, "PresenceValue": item.alternate,
                "Required": item.is_required,
            });
            (name.clone(), shown)
        };
        return format!("{:#}", all.iter().map(entry).collect::<Json>());
    }
    let mut lines = vec!["NAME\tREQUIRED\tDEFAULT VALUE\tALTERNATE VALUE".to_owned()];
    for (name, Variable { is_required, default, alternate }) in all {
        lines.push(format!("{name}\t{is_required}\t{default}\t{alternate}"));
    }
    align(&lines).trim_end().to_owned()
}
