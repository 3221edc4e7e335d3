//! `compose build` and `compose push`, and the builds that other commands need. A service is built
//! before those that use it as a context.

use std::collections::{BTreeMap, BTreeSet};

use compose::container::{COMPOSE_VERSION, label};
use compose::{Project, YamlNode};
use futures::{StreamExt, TryStreamExt};
use types::SensitiveBytes;

use super::Services;
use super::context::{ComposeContext, PARALLEL_MAX, ProjectLoader, for_each_concurrent};
use crate::build::{self, BuildDisplay, Overrides, Request};
use crate::commands::build::print_call_result;
use crate::commands::image::registry;
use crate::commands::{Failures, print_line};
use crate::compose_files::read_file;
use crate::error::CliError;
use crate::output::board::{Progress, ProgressBoard};

#[derive(clap::Args, Debug)]
pub(super) struct Build {
    #[command(flatten)]
    overrides: Overrides,
    /// Push the images after building
    #[arg(long)]
    push: bool,
    /// Accepted for compatibility; images are built in parallel by default
    #[arg(long)]
    parallel: bool,
    #[command(flatten)]
    selection: Selection,
}

#[derive(clap::Args, Debug)]
pub(super) struct Push {
    /// Continue if an image cannot be pushed
    #[arg(long)]
    ignore_push_failures: bool,
    #[command(flatten)]
    selection: Selection,
}

/// The services whose images are built, pushed or pulled.
#[derive(clap::Args, Debug)]
pub(super) struct Selection {
    /// Include the services' dependencies
    #[arg(long, visible_alias = "with-dependencies")]
    include_deps: bool,
    /// Do not show progress
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    services: Services,
}

type Responses = BTreeMap<String, BTreeMap<String, String>>;

impl Selection {
    pub(super) fn load<'a>(&self, at: ProjectLoader<'a>) -> Result<ComposeContext<'a>, CliError> {
        let mut context = at.load(&self.services.names)?;
        if self.include_deps {
            context.add_dependencies()?;
        }
        if self.quiet {
            context.board = ProgressBoard::new(Progress::Quiet);
        }
        Ok(context)
    }
}

pub(super) async fn build(at: ProjectLoader<'_>, args: &Build) -> Result<(), CliError> {
    let context = args.selection.load(at)?;
    let names: Vec<&str> = context.buildable().collect();
    if names.is_empty() {
        context.board.warn("no service has `build`");
    }
    let responses = context.build(names, &args.overrides).await?;
    let mut failures = Failures::default();
    for (name, response) in responses.iter().filter(|_| args.overrides.check) {
        print_line(format!("{name}:"))?;
        failures.collect(print_call_result(response));
    }
    if args.push { context.push().await } else { failures.finish() }
}

pub(super) async fn push(at: ProjectLoader<'_>, args: &Push) -> Result<(), CliError> {
    let context = args.selection.load(at)?;
    match context.push().await {
        Err(error) if args.ignore_push_failures => context.board.warn(&error.message),
        result => result?,
    }
    Ok(())
}

impl ComposeContext<'_> {
    pub(super) fn buildable(&self) -> impl Iterator<Item = &str> {
        self.selected
            .iter()
            .map(String::as_str)
            .filter(|name| self.service(name)["build"].is_present())
    }

    /// Builds these services, concurrently where they don't depend on each other.
    pub(super) async fn build(
        &self,
        names: Vec<&str>,
        overrides: &Overrides,
    ) -> Result<Responses, CliError> {
        if names.is_empty() {
            return Ok(Responses::new());
        }
        let mut rounds = Vec::new();
        let mut responses = Responses::new();
        for round in self.project.build_order(names)? {
            let warnings = round.iter().flat_map(|name| self.project.build_warnings(name));
            warnings.for_each(|warning| self.board.warn(&warning.to_string()));
            let request =
                |name| request(&self.project, name, overrides).map(|request| (name, request));
            rounds.push(round.into_iter().map(request).collect::<Result<Vec<_>, _>>()?);
        }
        let display = BuildDisplay::new(self.board.finish_lines());
        let item = async |(name, request): (&str, Request)| {
            let built = self
                .change(async |daemon| build::run_build(daemon, &request, (&display, name)).await);
            built.await.map(|response| (name.to_owned(), response))
        };
        for round in rounds {
            let builds = futures::stream::iter(round).map(&item).buffer_unordered(PARALLEL_MAX);
            responses.extend(builds.try_collect::<Vec<_>>().await?);
        }
        drop(display);
        for name in responses.keys().filter(|_| !overrides.check) {
            self.board.done(&format!("image {}", self.project.image(name)), "Built");
        }
        Ok(responses)
    }

    /// Skips image names that the project generated, since they belong to no registry.
    async fn push(&self) -> Result<(), CliError> {
        let services = self.buildable().map(|name| self.service(name));
        let names =
            services.flat_map(|item| item["build"]["tags"].texts().chain([item["image"].text()]));
        let names: BTreeSet<&str> = names.filter(|name| !name.is_empty()).collect();
        if names.is_empty() {
            self.board.warn("no service has both `build` and `image`");
        }
        let push = async |name: &str| {
            let pushed = self.change(async |daemon| registry::upload(daemon, name, true).await);
            self.board.step(&format!("image {name}"), ("Pushing", "Pushed"), pushed).await.map(drop)
        };
        for_each_concurrent(names, push).await
    }
}

fn request(project: &Project, name: &str, overrides: &Overrides) -> Result<Request, CliError> {
    let service = project.any_service(name);
    let build = &service["build"];
    let text = |node: &YamlNode| node.is_set().then(|| node.text().to_owned());
    let texts = |key: &str| build[key].texts().map(str::to_owned).collect::<Vec<_>>();
    let pairs = |key: &str| build[key].entries().map(|(key, value)| (key, value.text()));
    let mut overrides = overrides.clone();
    overrides.build_arg.splice(..0, pairs("args").map(|(key, value)| format!("{key}={value}")));
    overrides.ssh.splice(..0, texts("ssh"));
    overrides.no_cache |= build["no_cache"].is_set();
    overrides.pull |= build["pull"].is_set();
    let context = build["context"].text();
    let in_context = |file: String| match build::is_remote(context) || file.starts_with('/') {
        true => file,
        false => format!("{context}/{file}"),
    };
    let source = |(key, source): (&str, &str)| match source.strip_prefix("service:") {
        Some(other) => (key.to_owned(), format!("docker-image://{}", project.image(other))),
        None => (key.to_owned(), source.to_owned()),
    };
    let labels = [
        (label::PROJECT, &*project.name),
        (label::SERVICE, name),
        (label::VERSION, COMPOSE_VERSION),
    ];
    let insecure = build["privileged"].is_set().then(|| "security.insecure".to_owned());
    let secrets = project.build_secrets(build, &read_file)?.into_iter();
    let limits = docker_api::decode_value(compose::ulimits(build));
    Ok(Request {
        tag: [vec![project.image(name)], texts("tags")].concat(),
        context: context.to_owned(),
        file: text(&build["dockerfile"]).map(in_context),
        inline_dockerfile: text(&build["dockerfile_inline"]),
        target: text(&build["target"]),
        overrides,
        build_context: pairs("additional_contexts").map(source).collect(),
        secret_contents: secrets.map(|(id, content)| (id, SensitiveBytes(content))).collect(),
        label: pairs("labels")
            .chain(labels)
            .map(|(key, value)| (key.into(), value.into()))
            .collect(),
        no_cache_filter: texts("no_cache_filter"),
        cache_from: texts("cache_from"),
        cache_to: texts("cache_to"),
        platform: text(&service["platform"]).map_or_else(|| texts("platforms"), |item| vec![item]),
        network: text(&build["network"]),
        add_host: texts("extra_hosts"),
        allow: texts("entitlements").into_iter().chain(insecure).collect(),
        shm_size: build["shm_size"].is_set().then(|| build["shm_size"].int().unsigned_abs()),
        ulimit: limits.map_err(|reason| build["ulimits"].error(reason.to_string()))?,
        ..Request::default()
    })
}
