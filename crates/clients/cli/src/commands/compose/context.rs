//! The context of a Compose command: the project, the selected services and their containers.
//!
//! Only containers with the project's label are considered.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use compose::container::label;
use compose::{LoadOptions, Project, YamlNode};
use docker_api::object::ContainerSummary;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value as Json;
use tokio::sync::Semaphore;

use super::Source;
use super::dry_run::DryRun;
use crate::client::{Daemon, Host, ListFilters, connect};
use crate::compose_files;
use crate::error::CliError;
use crate::output::board::{Progress, ProgressBoard};

/// How often to poll containers that are waited for.
pub(super) const POLL_PERIOD: Duration = Duration::from_millis(100);
/// Requests at a time; each has a connection.
pub(super) const PARALLEL_MAX: usize = 8;
/// The value of `--parallel` that sets no limit.
pub(super) const UNLIMITED: usize = Semaphore::MAX_PERMITS;

#[derive(Clone, Copy)]
pub(super) struct ProjectLoader<'a> {
    pub(super) host: &'a Host,
    pub(super) source: &'a Source,
}

pub(super) struct ComposeContext<'a> {
    host: &'a Host,
    /// Idle connections: one over ssh takes long to open.
    idle: RefCell<Vec<Daemon>>,
    pub(super) project: Project,
    /// The services that the command applies to.
    pub(super) selected: BTreeSet<String>,
    pub(super) board: ProgressBoard,
    /// `Some` if changes are only shown.
    pub(super) dry_run: Option<Rc<DryRun>>,
    /// A permit for each change that may be in progress.
    permits: Rc<Semaphore>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    DependenciesFirst,
    DependentsFirst,
}

#[derive(Clone, Default, Deserialize)]
#[serde(transparent)]
pub(super) struct Container(pub(super) ContainerSummary);

impl Container {
    pub(super) fn label(&self, key: &str) -> &str {
        self.0.labels.get(key).map_or("", String::as_str)
    }

    pub(super) fn service(&self) -> &str {
        self.label(label::SERVICE)
    }

    pub(super) fn number(&self) -> u64 {
        self.label(label::NUMBER).parse().unwrap_or(0)
    }

    pub(super) fn is_one_off(&self) -> bool {
        self.label(label::ONE_OFF) == "True"
    }

    /// Not one of the names that links give it.
    pub(super) fn name(&self) -> &str {
        let mut names = self.0.names.iter().map(|name| name.trim_start_matches('/'));
        names.find(|name| !name.contains('/')).unwrap_or_default()
    }

    /// Its name in the progress display.
    pub(super) fn progress_label(&self) -> String {
        format!("container {}", self.name())
    }

    pub(super) fn is_active(&self) -> bool {
        matches!(self.0.state.as_str(), "running" | "paused" | "restarting")
    }

    pub(super) fn path(&self, rest: &str) -> String {
        format!("/containers/{}{rest}", self.0.id)
    }
}

impl<'a> ComposeContext<'a> {
    /// Selects all services of a project that is already loaded.
    pub(super) fn for_project(host: &'a Host, project: Project, progress: Progress) -> Self {
        let selected = project.services().map(|(name, _)| name.to_owned()).collect();
        Self {
            host,
            idle: RefCell::default(),
            project,
            selected,
            board: ProgressBoard::new(progress),
            dry_run: None,
            permits: Rc::new(Semaphore::new(UNLIMITED)),
        }
    }
}

impl<'a> ProjectLoader<'a> {
    pub(super) fn options(self, names: &[String]) -> Result<LoadOptions, CliError> {
        let Source { file, project_name, options, .. } = self.source;
        Ok(LoadOptions {
            services: names.to_vec(),
            has_v1_names: self.source.compatibility,
            ..options.find(file, project_name.as_deref())?
        })
    }

    /// For commands that need the files.
    pub(super) fn load(self, names: &[String]) -> Result<ComposeContext<'a>, CliError> {
        self.context(compose_files::load(&self.options(names)?)?, names)
    }

    /// For commands on existing containers. Given a name but no file, it rebuilds the project from
    /// their labels, since a file in this directory may belong to another project.
    pub(super) async fn open(self, names: &[String]) -> Result<ComposeContext<'a>, CliError> {
        let options = self.options(names)?;
        let is_by_name = self.source.project_name.is_some() && self.source.file.is_empty();
        if !is_by_name && (options.name.is_empty() || !options.files.is_empty()) {
            return self.context(compose_files::load(&options)?, names);
        }
        let mut project = Project { name: options.name, ..Project::default() };
        for container in self.context(project.clone(), &[])?.all().await? {
            let needs =
                project.root.entry("services").entry(container.service()).entry("depends_on");
            for entry in container.label(label::DEPENDS_ON).split_terminator(',') {
                let mut parts = entry.split(':');
                let need = needs.entry(parts.next().unwrap_or_default());
                need.set("condition", parts.next().unwrap_or_default());
                need.set("restart", parts.next() == Some("true"));
                need.set("required", true);
            }
        }
        self.context(project, names)
    }

    pub(super) fn context(
        self,
        project: Project,
        names: &[String],
    ) -> Result<ComposeContext<'a>, CliError> {
        names.iter().try_for_each(|name| project.service(name).map(drop))?;
        let all = project.services().map(|(name, _)| name.to_owned());
        let selected = all.filter(|name| names.is_empty() || names.contains(name)).collect();
        Ok(ComposeContext {
            selected,
            dry_run: self.source.dry_run.then(Rc::default),
            permits: Rc::new(Semaphore::new(self.source.parallel)),
            ..ComposeContext::for_project(self.host, project, self.source.progress)
        })
    }

    /// A board that does not redraw, for progress between other output.
    pub(super) fn plain_board(self) -> ProgressBoard {
        let is_quiet = self.source.progress == Progress::Quiet;
        ProgressBoard::new(if is_quiet { Progress::Quiet } else { Progress::Plain })
    }
}

impl ComposeContext<'_> {
    pub(super) fn service(&self, name: &str) -> &YamlNode {
        &self.project.root["services"][name]
    }

    pub(super) fn add_dependencies(&mut self) -> Result<(), CliError> {
        self.selected = self.project.with_dependencies(&Vec::from_iter(self.selected.clone()))?;
        Ok(())
    }

    /// The same project for one service alone.
    pub(super) fn for_service(&self, service: &str) -> Self {
        Self {
            selected: [service.to_owned()].into(),
            dry_run: self.dry_run.clone(),
            permits: Rc::clone(&self.permits),
            ..Self::for_project(self.host, self.project.clone(), self.board.finish_lines())
        }
    }

    /// Opens a dedicated connection.
    pub(super) async fn daemon(&self) -> Result<Daemon, CliError> {
        let idle = self.idle.borrow_mut().pop();
        let mut daemon = if let Some(daemon) = idle { daemon } else { connect(self.host).await? };
        if self.dry_run.is_some() {
            daemon.make_read_only();
        }
        Ok(daemon)
    }

    /// Lends a pooled connection for requests that don't stream.
    pub(super) async fn with_daemon<T>(
        &self,
        work: impl AsyncFnOnce(&mut Daemon) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        let mut daemon = self.daemon().await?;
        let result = work(&mut daemon).await;
        self.idle.borrow_mut().push(daemon);
        result
    }

    /// Makes one change within the limit of `--parallel`. A dry run skips it.
    pub(super) async fn change<T: Default>(
        &self,
        work: impl AsyncFnOnce(&mut Daemon) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        if self.dry_run.is_some() {
            return Ok(T::default());
        }
        let _permit = self.permits.acquire().await;
        self.with_daemon(work).await
    }

    pub(super) async fn get<T: DeserializeOwned + Default>(
        &self,
        path: &str,
    ) -> Result<T, CliError> {
        self.with_daemon(async |daemon| daemon.get(path).await).await
    }

    /// `None` if there is no such object.
    pub(super) async fn find(&self, path: &str) -> Result<Option<Json>, CliError> {
        match self.get(path).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => found.map(Some),
        }
    }

    pub(super) async fn post(&self, path: &str, body: &Json) -> Result<Json, CliError> {
        self.change(async |daemon| daemon.post(path, body).await).await
    }

    pub(super) async fn execute(&self, path: &str) -> Result<(), CliError> {
        self.change(async |daemon| daemon.execute(Method::POST, path).await).await
    }

    /// An object that is gone already is no error.
    pub(super) async fn delete(&self, path: &str) -> Result<(), CliError> {
        let result = self.change(async |daemon| daemon.execute(Method::DELETE, path).await).await;
        result.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
    }

    pub(super) fn filters(&self) -> ListFilters {
        ListFilters::labelled(format!("{}={}", label::PROJECT, self.project.name))
    }

    async fn list(&self, mut filters: ListFilters) -> Result<Vec<Container>, CliError> {
        // An image that Compose built has the project's label, and passes it to any container.
        filters.add("label", label::HASH);
        let mut all: Vec<Container> =
            self.get(&filters.append_to("/containers/json?all=1")).await?;
        self.dry_run.iter().for_each(|changes| changes.apply(&mut all));
        all.sort_by_cached_key(|item| (item.service().to_owned(), item.number()));
        Ok(all)
    }

    /// With orphans and the containers of `run`.
    pub(super) async fn all(&self) -> Result<Vec<Container>, CliError> {
        self.list(self.filters()).await
    }

    /// The replicas of one service, by number.
    pub(super) async fn replicas(&self, service: &str) -> Result<Vec<Container>, CliError> {
        let mut filters = self.filters();
        filters.add("label", format!("{}={service}", label::SERVICE));
        filters.add("label", format!("{}=False", label::ONE_OFF));
        let mut all = self.list(filters).await?;
        // The daemon's filters don't cover the containers of a dry run.
        all.retain(|item| item.service() == service && !item.is_one_off());
        Ok(all)
    }

    /// The replicas of the chosen services.
    pub(super) async fn containers(&self) -> Result<Vec<Container>, CliError> {
        let mut all = self.all().await?;
        all.retain(|item| !item.is_one_off() && self.selected.contains(item.service()));
        Ok(all)
    }

    /// The running replica with this number, or the first one.
    pub(super) async fn running(
        &self,
        service: &str,
        index: Option<u64>,
    ) -> Result<Container, CliError> {
        let mut all = self.replicas(service).await?.into_iter().filter(Container::is_active);
        all.find(|item| index.is_none_or(|index| item.number() == index)).ok_or_else(|| {
            let which = index.map(|index| format!(" as container {index}")).unwrap_or_default();
            CliError::failed(format!("service \"{service}\" is not running{which}"))
        })
    }

    /// Runs `work` on the selected services, concurrently where the order allows. After a failure,
    /// no further service is started.
    pub(super) async fn in_order(
        &self,
        order: Order,
        work: impl AsyncFn(&str) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let needs = |item: &str, other: &str| self.service(item)["depends_on"][other].is_present();
        let mut waiting: BTreeSet<&str> = self.selected.iter().map(String::as_str).collect();
        let mut unfinished = waiting.clone();
        let mut running = FuturesUnordered::new();
        let work = &work;
        let mut result = Ok(());
        loop {
            let is_free = |name: &&str| {
                !unfinished.iter().any(|other| match order {
                    Order::DependenciesFirst => needs(name, other),
                    Order::DependentsFirst => needs(other, name),
                })
            };
            let mut free: Vec<&str> = waiting.extract_if(.., is_free).collect();
            // Labels of different ages may form a cycle.
            if free.is_empty() && running.is_empty() {
                free.extend(waiting.pop_first());
            }
            running.extend(free.into_iter().map(|name| async move { (name, work(name).await) }));
            let Some((name, ended)) = running.next().await else { return result };
            unfinished.remove(name);
            result = result.and(ended);
            waiting.retain(|_| result.is_ok());
        }
    }
}

/// Runs `work` on several items at a time, and finishes them all even if one fails.
pub(super) async fn for_each_concurrent<T>(
    items: impl IntoIterator<Item = T>,
    work: impl AsyncFn(T) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let results =
        futures::stream::iter(items).map(|item| work(item)).buffer_unordered(PARALLEL_MAX);
    results.collect::<Vec<_>>().await.into_iter().collect()
}
