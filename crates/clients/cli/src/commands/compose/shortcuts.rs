//! `compose attach`, `commit`, `export` and `volumes`, which run the command of the same name on a
//! service's container or on the project's volumes.

use compose::container::label;

use super::context::ProjectLoader;
use crate::args::{Filters, ListFormat};
use crate::client::Daemon;
use crate::commands::container::{attach, files};
use crate::commands::volume;
use crate::error::CliError;

/// The options of a container command, with a service in place of the container.
#[derive(clap::Args, Debug)]
#[command(mut_args(container_to_service))]
pub(super) struct ForService<T: clap::Args> {
    /// Replica number, if the service has several containers
    #[arg(long, value_name = "NUMBER")]
    index: Option<u64>,
    #[command(flatten)]
    command: T,
}

fn container_to_service(arg: clap::Arg) -> clap::Arg {
    match arg.get_id() == "container" {
        true => arg.value_name("SERVICE").help("Service name"),
        false => arg,
    }
}

#[derive(clap::Args, Debug)]
pub(super) struct Volumes {
    #[command(flatten)]
    format: ListFormat,
}

pub(super) async fn attach(
    at: ProjectLoader<'_>,
    ForService { index, mut command }: ForService<attach::Attach>,
) -> Result<(), CliError> {
    match resolve(at, &mut command.container, index).await? {
        Some(mut daemon) => attach::attach(&mut daemon, &command).await,
        None => Ok(()),
    }
}

pub(super) async fn commit(
    at: ProjectLoader<'_>,
    ForService { index, mut command }: ForService<files::Commit>,
) -> Result<(), CliError> {
    match resolve(at, &mut command.container, index).await? {
        Some(mut daemon) => files::commit(&mut daemon, &command).await,
        None => Ok(()),
    }
}

pub(super) async fn export(
    at: ProjectLoader<'_>,
    ForService { index, mut command }: ForService<files::Export>,
) -> Result<(), CliError> {
    match resolve(at, &mut command.container, index).await? {
        Some(mut daemon) => files::export(&mut daemon, &command).await,
        None => Ok(()),
    }
}

pub(super) async fn volumes(at: ProjectLoader<'_>, args: Volumes) -> Result<(), CliError> {
    let context = at.open(&[]).await?;
    let own = format!("{}={}", label::PROJECT, context.project.name);
    let filters = Filters { filters: vec![("label".to_owned(), own)] };
    let list = volume::Ls { cluster: false, filters, format: args.format };
    volume::ls(&mut context.daemon().await?, &list).await
}

/// Replaces a service's name with the ID of its container. Returns `None` in a dry run.
async fn resolve(
    at: ProjectLoader<'_>,
    name: &mut String,
    index: Option<u64>,
) -> Result<Option<Daemon>, CliError> {
    let context = at.open(std::slice::from_ref(name)).await?;
    let mut replicas = context.replicas(name).await?.into_iter();
    let found = replicas.find(|item| index.is_none_or(|index| item.number() == index));
    let missing = || CliError::failed(format!("no container found for service \"{name}\""));
    *name = found.ok_or_else(missing)?.0.id;
    match context.dry_run {
        Some(_) => Ok(None),
        None => context.daemon().await.map(Some),
    }
}
