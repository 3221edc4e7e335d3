//! The hidden `stack from-git`, which the leader runs in a confined checkout to plan or deploy it.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use compose::Project;
use docker_api::object::{CommitJob, DeploySteps};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use types::limits::{CONFINED_DIR, CONFINED_PREFIX};

use super::{Deploy, Origin};
use crate::client::{Daemon, Host, connect};
use crate::commands::pin_image::{LookupError, look_up};
use crate::commands::print_line;
use crate::commands::stack::built_services;
use crate::commands::stack::plan::{self, DeployPlan, ServiceChange};
use crate::compose_files::read_file;
use crate::error::CliError;

pub(in crate::commands::stack) async fn run(host: &Host, args: &Deploy) -> Result<(), CliError> {
    // The leader stores the error.
    Box::pin(run_job(host, args)).await.map_err(|mut error| {
        error.message = crate::decryption::redact(&error.message);
        error.hint = crate::decryption::redact(&error.hint);
        error
    })
}

async fn run_job(host: &Host, args: &Deploy) -> Result<(), CliError> {
    let job: CommitJob = serde_json::from_reader(std::io::stdin())
        .map_err(|_| CliError::failed("this command is internal: use `shoal stack follow`"))?;
    crate::decryption::set_keys(Some(&job.age_keys.0))?;
    crate::credentials::set_config(&job.registry_logins.0)?;
    let directory = Path::new(CONFINED_DIR).join(&job.directory);
    std::env::set_current_dir(directory).map_err(|error| {
        CliError::failed(format!("cannot open {} in the repository: {error}", job.directory))
    })?;
    crate::compose_files::mark_as_git_checkout();
    if let Some(id) = job.deploy {
        return super::deploy(host, args, Origin::Git(id)).await;
    }

    let daemon = &mut connect(host).await?;
    let reader = args.files.open(daemon).await?;
    let project = reader.load()?;
    // The search for a default file continues in the parents, which may hold another stack's.
    if args.files.is_default() && !Path::new(&project.dir).starts_with(std::env::current_dir()?) {
        return Err(CliError::failed(format!("no compose.yaml found in {}", job.directory)));
    }
    let digest = checked_digest(&project)?;
    let plan = DeployPlan::new(daemon, &project, &args.plan, &[]).await?;
    crate::commands::stack::lost_variables::check(daemon, &reader, &project, &plan).await?;
    let mut steps = DeploySteps { digest, ..plan.steps(&args.plan) };
    steps.pruned_last = super::prune::take_deferred(daemon, &plan, &mut steps.pruned).await?;
    steps.missing_images = missing_images(daemon, &project, &plan, args.build).await;
    print_line(json!(steps))
}

/// A registry that is slow must not make the check of a commit time out.
const LOOKUPS_MAX: Duration = Duration::from_secs(20);

/// Lists the new images that their registries say they don't have.
async fn missing_images(
    daemon: &mut Daemon,
    project: &Project,
    plan: &DeployPlan,
    builds: bool,
) -> Vec<String> {
    let built = if builds { built_services(project) } else { Vec::new() };
    let mut known: BTreeSet<String> = built.iter().map(|name| project.image(name)).collect();
    let started = Instant::now();

    let mut missing = Vec::new();
    for ServiceChange { spec, old, login, .. } in &plan.services {
        let image = &spec.task.container.image;
        let is_new = old.as_ref().is_none_or(|old| old.spec.task.container.image != *image);
        if is_new
            && started.elapsed() < LOOKUPS_MAX
            && known.insert(image.clone())
            && look_up(daemon, image, login.as_ref()).await == Err(LookupError::TagMissing)
        {
            missing.push(image.clone());
        }
    }
    missing
}

/// Rejects a project that can't be deployed from a checkout, and identifies any other.
fn checked_digest(project: &Project) -> Result<String, CliError> {
    let specs = plan::specs(project)?;
    if specs.is_empty() {
        return Err(CliError::failed("the Compose files define no services")
            .hint("to remove the stack, use `shoal stack rm`"));
    }
    for (name, spec) in &specs {
        let mut sources = spec.task.container.bind_sources();
        if sources.any(|(_, path, _)| Path::new(&path).starts_with(CONFINED_PREFIX)) {
            return Err(CliError::failed(format!("service {name} has a relative bind mount"))
                .hint("the nodes don't have the repository's files: use a config or a volume"));
        }
    }

    // Specs would gain fields with an upgrade, and the resulting deploy would undo a rollback.
    let mut parts = vec![project.root["services"].to_json()];
    for kind in ["volumes", "networks", "secrets", "configs"] {
        parts.push(project.root[kind].to_json());
    }
    for kind in ["secrets", "configs"] {
        for (key, _) in project.root[kind].entries().filter(|(_, it)| !it["external"].is_set()) {
            let request = compose::stack::resource_request(project, kind, key, &read_file)?;
            parts.push(request["Data"].clone());
        }
    }
    // These may come from files that are only read for the spec.
    parts.extend(specs.iter().map(|(_, spec)| json!(spec.task.container.privileges)));
    Ok(hex::encode(Sha256::digest(json!(parts).to_string())))
}
