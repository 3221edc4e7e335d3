//! `service rm`.

use super::batch::{self, IfMissing};
use super::preview;
use crate::client::Daemon;
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(crate) struct Rm {
    #[command(flatten)]
    pub(crate) dry_run: preview::DryRun,
    /// Service names or IDs
    #[arg(value_name = "SERVICE", required = true)]
    pub(crate) services: Vec<String>,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Rm) -> Result<(), CliError> {
    let path = |name: &str| format!("/services/{name}");
    if args.dry_run.is_set {
        let (services, _) = batch::fetch_all(daemon, &args.services, &path).await;
        preview::delete_all(daemon, &args.services, &path).await?;
        return super::stack::RemainingData::find(daemon, &services).await.print();
    }

    let routes = super::web_blocked::routes(daemon).await;
    batch::remove_all(daemon, &args.services, IfMissing::Fail, &path).await?;

    // Other services may have used a removed one for their login or their middlewares.
    if !routes.is_empty() {
        super::web_blocked::warn(daemon, &routes).await;
    }
    Ok(())
}
