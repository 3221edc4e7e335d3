//! `compose config`: prints the resolved project, without contacting a daemon.

use std::path::PathBuf;

use super::Services;
use super::context::ProjectLoader;
use crate::commands::print;
use crate::error::CliError;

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
    #[command(flatten)]
    only: Services,
}

pub(super) fn run(at: ProjectLoader<'_>, args: &Config) -> Result<(), CliError> {
    let mut context = at.load(&args.only.names)?;
    context.add_dependencies()?;
    let project = &mut context.project;
    if !args.only.names.is_empty() {
        project.select(&context.selected);
    }
    project.drop_unused();
    let keys = |kind: &str| project.root[kind].keys().map(str::to_owned).collect::<Vec<_>>();
    let lines: Vec<String> = match () {
        () if args.quiet => Vec::new(),
        () if args.services => project.start_order()?.into_iter().map(str::to_owned).collect(),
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
        () if args.format == "json" => vec![format!("{:#}", project.to_json()).replace('$', "$$")],
        () => vec![project.to_yaml().trim_end().to_owned()],
    };
    let text: String = lines.into_iter().map(|line| line + "\n").collect();
    args.output.as_ref().map_or_else(|| print(&text), |file| Ok(std::fs::write(file, &text)?))
}
