//! The Compose commands that start, stop and remove containers.
//!
//! Volumes are only removed with `--volumes`, and never external ones, another project's or a
//! stack's.

use compose::YamlNode;
use docker_api::percent_encode;
use serde_json::Value as Json;
use types::ErrorCode;

use super::Services;
use super::context::{ComposeContext, Container, Order, ProjectLoader, for_each_concurrent};
use crate::commands::terminal::exit_with;
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(super) struct Stop {
    /// Seconds to wait for a container to stop before killing it
    #[arg(short, long, value_name = "SECONDS")]
    pub(super) timeout: Option<i64>,
    #[command(flatten)]
    pub(super) services: Services,
}

#[derive(clap::Args, Debug)]
pub(super) struct Down {
    /// Also remove the project's named and anonymous volumes
    #[arg(short, long)]
    volumes: bool,
    /// Also remove containers of services that are no longer in the Compose files
    #[arg(long)]
    remove_orphans: bool,
    /// Also remove images; local removes only the images of services without an `image` field
    #[arg(long, value_name = "WHICH", value_parser = ["all", "local"])]
    rmi: Option<String>,
    #[command(flatten)]
    stop: Stop,
}

#[derive(clap::Args, Debug)]
pub(super) struct Restart {
    /// Do not restart services that depend on these with `restart: true`
    #[arg(long)]
    no_deps: bool,
    #[command(flatten)]
    stop: Stop,
}

#[derive(clap::Args, Debug)]
pub(super) struct Kill {
    /// Signal to send, by name or number
    #[arg(short, long, default_value = "SIGKILL")]
    signal: String,
    #[command(flatten)]
    services: Services,
}

#[derive(clap::Args, Debug)]
pub(super) struct Rm {
    /// Do not ask for confirmation
    #[arg(short, long)]
    force: bool,
    /// Stop running containers first
    #[arg(short, long)]
    stop: bool,
    /// Also remove their anonymous volumes
    #[arg(short, long)]
    volumes: bool,
    #[command(flatten)]
    services: Services,
}

pub(super) async fn start(at: ProjectLoader<'_>, services: &Services) -> Result<(), CliError> {
    let mut context = at.open(&services.names).await?;
    if context.containers().await?.is_empty() {
        return Err(CliError::failed("no container to start")
            .hint("run `shoal compose up` to create the containers"));
    }
    context.add_dependencies()?;
    context.check_stacks_for_start().await?;
    context.start().await
}

pub(super) async fn restart(at: ProjectLoader<'_>, args: &Restart) -> Result<(), CliError> {
    let mut context = at.open(&args.stop.services.names).await?;
    context.add_dependents(|need| !args.no_deps && need["restart"].is_set());
    context.check_stacks_for_start().await?;
    let service = async |name: &str| {
        let replicas = context.replicas(name).await?;
        context.wait_for_dependencies(name, &replicas).await?;
        for_each_concurrent(&replicas, async |item| {
            context.restart_container(item, args.stop.timeout).await
        })
        .await
    };
    context.in_order(Order::DependenciesFirst, service).await
}

pub(super) async fn kill(at: ProjectLoader<'_>, args: &Kill) -> Result<(), CliError> {
    at.open(&args.services.names).await?.signal(&args.signal).await
}

pub(super) async fn pause(at: ProjectLoader<'_>, services: &Services) -> Result<(), CliError> {
    let context = at.open(&services.names).await?;
    context.apply_action(|item| item.0.state == "running", "/pause", ("Pausing", "Paused")).await
}

pub(super) async fn unpause(at: ProjectLoader<'_>, services: &Services) -> Result<(), CliError> {
    let context = at.open(&services.names).await?;
    context
        .apply_action(|item| item.0.state == "paused", "/unpause", ("Unpausing", "Unpaused"))
        .await
}

pub(super) async fn wait(at: ProjectLoader<'_>, services: &Services) -> Result<(), CliError> {
    let context = at.open(&services.names).await?;
    match context.containers().await? {
        all if all.is_empty() => Err(CliError::failed("no container to wait for")),
        all => exit_with(context.exit_code(&all).await?),
    }
}

pub(super) async fn rm(at: ProjectLoader<'_>, args: &Rm) -> Result<(), CliError> {
    let context = at.open(&args.services.names).await?;
    let mut all = context.containers().await?;
    all.retain(|item| args.stop || !item.is_active());
    let names = all.iter().map(Container::name).collect::<Vec<_>>().join(", ");
    if all.is_empty() {
        return crate::commands::print_line("No stopped containers");
    }
    if !args.force && !crate::commands::confirm(&format!("This will remove {names}."))? {
        return Ok(());
    }
    context.remove(&all, None, &format!("v={}", args.volumes)).await
}

pub(super) async fn down(at: ProjectLoader<'_>, args: &Down) -> Result<(), CliError> {
    let mut context = at.open(&args.stop.services.names).await?;
    let timeout = args.stop.timeout;
    let query = format!("v={}", args.volumes);
    context.add_dependents(YamlNode::is_present);
    let mut all = context.all().await?;
    all.retain(|item| !item.is_one_off() || args.remove_orphans);
    context.remove(&all, timeout, &query).await?;
    if args.remove_orphans {
        let remove = async |item: Container| context.remove_container(&item, timeout, &query).await;
        for_each_concurrent(context.orphans().await?, remove).await?;
    }
    let mut used = context.project.clone();
    used.select(&context.selected);
    used.drop_unused();
    // Without files, only the labels say what belongs to the project.
    let takes_all = used.files.is_empty() && args.stop.services.names.is_empty();
    let stacks = context.deployed_stacks().await?;
    for kind in ["networks"].into_iter().chain(args.volumes.then_some("volumes")) {
        let listed: Json = context.get(&context.filters().append_to(&format!("/{kind}"))).await?;
        let listed = listed.get("Volumes").unwrap_or(&listed).as_array().into_iter().flatten();
        for found in listed {
            let Some(name) = found["Name"].as_str() else { continue };
            let mut own = used.root[kind].entries().filter(|(_, item)| !item["external"].is_set());
            if !takes_all && !own.any(|(_, item)| item["name"].text() == name) {
                continue;
            }
            match stacks.user_of(&used.name, kind, found) {
                Some(user) => context.report(kind, name, &format!("Kept: used by {user}")),
                // By name, a stack's network would be found before the project's local network.
                None => {
                    context.remove_unused(kind, name, found["Id"].as_str().unwrap_or(name)).await?
                }
            }
        }
    }
    for (name, service) in used.services() {
        if args.rmi.as_deref().is_some_and(|which| which == "all" || !service["image"].is_set()) {
            let image = used.image(name);
            context.remove_unused("images", &image, &image).await?;
        }
    }
    Ok(())
}

impl ComposeContext<'_> {
    /// Also selects the services that depend on selected ones in this way.
    fn add_dependents(&mut self, counts: impl Fn(&YamlNode) -> bool) {
        for name in self.project.start_order().unwrap_or_default() {
            let needs = &self.project.root["services"][name]["depends_on"];
            if needs.entries().any(|(other, need)| self.selected.contains(other) && counts(need)) {
                self.selected.insert(name.to_owned());
            }
        }
    }

    /// Removes those of `all` that belong to chosen services, dependents first.
    async fn remove(
        &self,
        all: &[Container],
        timeout: Option<i64>,
        query: &str,
    ) -> Result<(), CliError> {
        let service = async |name: &str| {
            let own = all.iter().filter(|item| item.service() == name);
            for_each_concurrent(own, async |item| self.remove_container(item, timeout, query).await)
                .await
        };
        self.in_order(Order::DependentsFirst, service).await
    }

    async fn remove_unused(&self, kind: &str, name: &str, id: &str) -> Result<(), CliError> {
        let word = match self.delete(&format!("/{kind}/{}", percent_encode(id))).await {
            Err(CliError {
                code: Some(ErrorCode::Conflict | ErrorCode::PermissionDenied), ..
            }) => "Kept: still in use",
            result => result.map(|()| "Removed")?,
        };
        self.report(kind, name, word);
        Ok(())
    }

    fn report(&self, kind: &str, name: &str, outcome: &str) {
        self.board.done(&format!("{} {name}", kind.trim_end_matches('s')), outcome);
    }

    pub(super) async fn signal(&self, signal: &str) -> Result<(), CliError> {
        let action = format!("/kill?signal={}", percent_encode(signal));
        self.apply_action(Container::is_active, &action, ("Killing", "Killed")).await
    }

    async fn apply_action(
        &self,
        is_meant: fn(&Container) -> bool,
        action: &str,
        words: (&str, &str),
    ) -> Result<(), CliError> {
        let tell = async |item: Container| {
            self.board.step(&item.progress_label(), words, self.execute(&item.path(action))).await
        };
        for_each_concurrent(self.containers().await?.into_iter().filter(is_meant), tell).await
    }

    /// Waits for all of them. Returns the first code that is not 0.
    pub(super) async fn exit_code(&self, containers: &[Container]) -> Result<i32, CliError> {
        let mut first = 0;
        for item in containers {
            let path = item.path("/wait");
            let end: Json = self.with_daemon(async |daemon| daemon.post(&path, &()).await).await?;
            let code = end["StatusCode"].as_i64();
            first = if first == 0 { code.unwrap_or(1) as i32 } else { first };
        }
        Ok(first)
    }
}
