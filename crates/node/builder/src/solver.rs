//! Performs the steps of a build plan that the cache has no result for.
//!
//! The solver first fetches the sources whose content only their files can tell, then computes each
//! step's definition key and looks it up. Steps that miss are performed as their inputs become
//! ready, and get a second chance in the cache by their content key. [`crate::cache_key`]
//! explains both keys.

use std::collections::BTreeSet;
use std::sync::Arc;

use buildkit::{BuildError, Vertex};
use dockerfile::plan::{BuildPlan, Change, MountKind, Selection, StepNumber, Work};
use dockerfile::report::DockerfileSource;
use futures::TryStreamExt;
use futures::stream::FuturesUnordered;
use runtime::build::LayerStack;
use runtime::platform;
use tokio::sync::{OnceCell, SetOnce};

use crate::cache::{LayerStamp, StepResult};
use crate::cache_exchange::has_all_stages;
use crate::context::Contexts;
use crate::inline_cache::Imported;
use crate::options::Sandbox;
use crate::run::NamespacePool;
use crate::tree::{Tree, set_mode};
use crate::{Build, Result, StepOrder, blocking, cache_key, copy, selection};

pub(crate) struct Solver<'a> {
    pub(crate) build: Build<'a>,
    pub(crate) sandbox: &'a Sandbox,
    pub(crate) networks: NamespacePool,
    plan: &'a BuildPlan,
    source: &'a Arc<DockerfileSource>,
    contexts: &'a Contexts<'a>,
    states: Vec<StepState>,
    imported: Imported,
    /// With `--cache-from`, the legacy builder uses only the layers of those images.
    allowed_layers: Option<Vec<Vec<String>>>,
}

#[derive(Default)]
struct StepState {
    definition_key: String,
    /// The digest of each source, if it was known before the build started.
    digests: Vec<Option<String>>,
    /// `--no-cache` applies to this step or to one that it depends on.
    is_fresh: bool,
    /// Its result in the cache.
    hit: Option<StepResult>,
    /// Set when the step is done. A step that only yields files has no layers.
    stack: SetOnce<StepResult>,
    tree: OnceCell<Tree>,
}

type FileChange = Box<dyn FnOnce(&Tree) -> Result<()> + Send>;

impl<'a> Solver<'a> {
    pub(crate) fn new(
        build: Build<'a>,
        plan: &'a BuildPlan,
        source: &'a Arc<DockerfileSource>,
        sandbox: &'a Sandbox,
        contexts: &'a Contexts<'a>,
    ) -> Self {
        let states = plan.steps.iter().map(|_| StepState::default()).collect();
        Self {
            build,
            sandbox,
            networks: NamespacePool::new(&build.builder.host),
            plan,
            source,
            contexts,
            states,
            imported: Imported::new(),
            allowed_layers: None,
        }
    }

    /// Returns the results of all steps that have one, with the target's last.
    pub(crate) async fn solve(mut self, pace: StepOrder) -> Result<Vec<StepResult>> {
        let all = 0..self.states.len();
        self.perform_all(all.clone().filter(|at| is_known_by_files(self.work(*at))).collect())
            .await?;
        for at in all.clone() {
            self.compute_definition_key(at).await?;
        }
        if pace == StepOrder::Sequential {
            self.allowed_layers = self.build.named_cache_layers().await;
        }
        self.find_hits();
        let missed = self.states.iter().filter(|state| state.hit.is_none() && !state.is_fresh);
        let missed = BTreeSet::from_iter(missed.map(|state| &state.definition_key));
        // An export of all stages would otherwise replace the cache with one that lacks some.
        let exports_all = self.build.job.cache_exports.iter().any(has_all_stages);
        if (self.states[self.plan.target].hit.is_none() || exports_all && !missed.is_empty())
            && self.build.job.attrs.get("no-cache").is_none_or(|stages| !stages.is_empty())
        {
            self.imported = self.build.import_caches(&missed, &self.platform()).await;
            self.find_hits();
        }
        self.empty_cache_mounts();
        let needed = self.needed();
        let performed = match pace {
            StepOrder::Sequential => self.perform_in_order(&needed).await,
            StepOrder::Concurrent => {
                for at in all.filter(|at| !self.states[*at].stack.initialized()) {
                    if needed.contains(&at) {
                        self.vertex(at).announce()
                    } else {
                        self.vertex(at).cached()
                    }
                }
                self.perform_all(needed).await
            }
        };
        self.networks.release().await;
        performed?;
        let known = self.states.iter().filter_map(|state| state.stack.get().or(state.hit.as_ref()));
        let mut results: Vec<StepResult> = known.cloned().collect();
        results.push(self.stack(self.plan.target).await.clone());
        Ok(results)
    }

    fn platform(&self) -> dockerfile::ImagePlatform {
        platform::of_config(&self.plan.image.to_string())
    }

    fn work(&self, at: StepNumber) -> &'a Work {
        &self.plan.steps[at].work
    }

    pub(crate) fn definition_key(&self, at: StepNumber) -> &str {
        &self.states[at].definition_key
    }

    fn vertex(&self, at: StepNumber) -> Vertex {
        match (&self.plan.steps[at].name, self.definition_key(at)) {
            (name, "") => self.build.job.vertex(name),
            (name, definition_key) => {
                self.build.job.progress.vertex(definition_key.to_owned(), name)
            }
        }
    }

    /// Waits until the step is done.
    pub(crate) async fn stack(&self, at: StepNumber) -> &StepResult {
        self.states[at].stack.wait().await
    }

    /// Waits until the step is done, and mounts its layers if it has some.
    pub(crate) async fn tree(&self, at: StepNumber) -> Result<Tree> {
        let snapshot = self.stack(at).await.snapshot.clone();
        let mount = || async {
            if snapshot.layers().is_empty() {
                return Tree::scratch(self.build.runtime());
            }
            let workspace =
                self.build.runtime().mount_workspace(snapshot).await.map_err(BuildError::new)?;
            Ok(Tree::new(workspace.root(), workspace))
        };
        self.states[at].tree.get_or_try_init(mount).await.cloned()
    }

    /// Returns the digest of a source of step `at`. Missing files are reported as that step's
    /// failure.
    async fn digest(&self, at: StepNumber, source: &Selection) -> Result<String> {
        let tree = self.tree(source.step).await?;
        let source = source.clone();
        match blocking(move || selection::digest(&tree, &source)).await {
            Err(failure) => {
                self.vertex(at)
                    .run(async { Err(failure.at(self.source, self.plan.steps[at].lines)) })
                    .await
            }
            digest => digest,
        }
    }

    async fn compute_definition_key(&mut self, at: StepNumber) -> Result<()> {
        let work = self.work(at);
        let mut digests = Vec::new();
        let mut inputs = Vec::new();
        if let Work::Layer { base, change } = work {
            inputs.push(self.definition_key(*base).to_owned());
            for source in change.sources() {
                // Only the selected files count, so that editing another file of the context does
                // not invalidate this step.
                let digest = if is_known_by_files(self.work(source.step)) {
                    Some(self.digest(at, source).await?)
                } else {
                    None
                };
                let source_key = self.definition_key(source.step);
                inputs.push(digest.clone().unwrap_or_else(|| source_key.to_owned()));
                digests.push(digest);
            }
        }
        let is_fresh = self.plan.steps[at].no_cache
            || work.inputs().iter().any(|input| self.states[*input].is_fresh);
        let state = &mut self.states[at];
        state.definition_key = cache_key::definition_key(work, &inputs);
        state.digests = digests;
        state.is_fresh = is_fresh;
        Ok(())
    }

    fn find_hits(&mut self) {
        let mut freshness = cache_key::Freshness::default();
        for (at, step) in self.plan.steps.iter().enumerate() {
            let cached = self.build.cache().find(self.definition_key(at));
            let cached =
                cached.filter(|(stack, _)| !self.states[at].is_fresh && self.is_allowed(stack));
            let stored_ns = cached.as_ref().map(|(_, stored_ns)| *stored_ns);
            let is_usable = freshness.add_step(&step.work.inputs(), stored_ns);
            self.states[at].hit = cached.filter(|_| is_usable).map(|(stack, _)| stack);
        }
    }

    fn is_allowed(&self, cached: &StepResult) -> bool {
        let Some(images) = &self.allowed_layers else { return true };
        let own = cached.snapshot.diff_ids();
        images.iter().any(|layers| layers.len() >= own.len() && layers[..own.len()] == own[..])
            || cached.stamps.last().is_some_and(|top| self.imported.contains_key(&top.content))
    }

    /// As in BuildKit, `--no-cache` also applies to cache mounts.
    fn empty_cache_mounts(&self) {
        for mount in
            self.plan.runs().filter(|(step, _)| step.no_cache).flat_map(|(_, run)| &run.mounts)
        {
            if let MountKind::Cache { id, .. } = &mount.kind {
                self.build.cache().forget_mount(id);
            }
        }
    }

    /// Returns the target, and the inputs of every step that missed the cache.
    fn needed(&self) -> BTreeSet<StepNumber> {
        let mut needed = BTreeSet::from([self.plan.target]);
        for at in (0..self.states.len()).rev() {
            if needed.contains(&at) && self.states[at].hit.is_none() {
                needed.extend(self.work(at).inputs());
            }
        }
        needed
    }

    async fn perform_all(&self, steps: BTreeSet<StepNumber>) -> Result<()> {
        FuturesUnordered::from_iter(steps.into_iter().map(|at| self.perform(at)))
            .try_collect()
            .await
    }

    async fn perform_in_order(&self, needed: &BTreeSet<StepNumber>) -> Result<()> {
        let log = self.build.job.vertex("instructions");
        let total = self.plan.instructions.len();
        for (count, (text, step)) in (1..).zip(&self.plan.instructions) {
            log.log(1, format!("Step {count}/{total} : {text}"));
            log.log(1, "\n");
            let Some(step) = *step else {
                if self.precedes_cached_step(count, needed) {
                    log.log(1, " ---> Using cache\n");
                }
                continue;
            };
            if !needed.contains(&step) && matches!(self.work(step), Work::Layer { .. }) {
                self.vertex(step).cached();
            }
            self.perform_all(needed.range(..=step).copied().collect()).await?;
        }
        if !self.plan.unused_arguments.is_empty() {
            let names = self.plan.unused_arguments.join(" ");
            log.log(1, format!("[Warning] One or more build-args [{names}] were not consumed\n"));
        }
        self.perform_all(needed.clone()).await
    }

    /// An instruction such as ENV has no step. It counts as cached if the next layer is.
    fn precedes_cached_step(&self, next: usize, needed: &BTreeSet<StepNumber>) -> bool {
        let step = self.plan.instructions[next..].iter().find_map(|(_, step)| *step);
        step.filter(|step| matches!(self.work(*step), Work::Layer { .. })).is_some_and(|step| {
            let state = &self.states[step];
            !state.stack.initialized() && (state.hit.is_some() || !needed.contains(&step))
        })
    }

    async fn perform(&self, at: StepNumber) -> Result<()> {
        let state = &self.states[at];
        if !state.stack.initialized() {
            let stack = match &state.hit {
                Some(hit) => {
                    self.vertex(at).cached();
                    hit.clone()
                }
                None => Box::pin(self.make(at))
                    .await
                    .map_err(|failure| failure.at(self.source, self.plan.steps[at].lines))?,
            };
            let _ = state.stack.set(stack);
        }
        Ok(())
    }

    async fn make(&self, at: StepNumber) -> Result<StepResult> {
        let build = self.build;
        let vertex = self.vertex(at);
        let tree = match self.work(at) {
            Work::Scratch => return Ok(StepResult::default()),
            Work::Layer { base, change } => return self.layer(at, *base, change).await,
            Work::Image { request, id, document } => {
                let snapshot =
                    vertex.run(build.image_layers(request, id, document, &vertex)).await?;
                return Ok(StepResult { snapshot, stamps: Vec::new() });
            }
            Work::Context { name, paths } => {
                vertex.run(self.contexts.load(name, paths, &vertex)).await?
            }
            Work::Download { url, name, checksum } => {
                vertex.run(build.download(url, name, checksum, &vertex)).await?
            }
            Work::Git(source) => vertex.run(build.clone_repository(source)).await?,
            Work::Inline { name, content, mode } => {
                let tree = Tree::scratch(build.runtime())?;
                tokio::fs::write(tree.locate(name)?, content).await?;
                set_mode(&tree.locate(name)?, *mode).map(|()| tree)?
            }
        };
        let _ = self.states[at].tree.set(tree);
        Ok(StepResult::default())
    }

    /// Adds one layer to `base`, from the cache if its content key is there.
    async fn layer(
        &self,
        at: StepNumber,
        below: StepNumber,
        change: &Change,
    ) -> Result<StepResult> {
        let base = self.stack(below).await;
        let step = &self.plan.steps[at];
        let cache = self.build.cache();
        let vertex = self.vertex(at);
        let digests = self.source_digests(at, change).await?;
        // A linked layer does not see the layers below it, so they are not part of its key either.
        let is_linked = self.is_linked(below, change).await?;
        let lower = if is_linked { LayerStack::default() } else { base.snapshot.clone() };
        let previous = base.stamps.last().filter(|_| !is_linked);
        let content_key = cache_key::content_key(change, &lower.diff_ids(), previous, &digests);

        // If another build is performing the same step, wait for it and use its result.
        let guard = cache.lock_step(&content_key).await;
        let may_use_cache = !step.no_cache || guard.is_result_new;
        let cached = cache.find(&content_key).map(|(stack, _)| stack);
        let cached = cached.filter(|stack| self.is_allowed(stack));
        let cached = cached.or_else(|| self.imported.get(&content_key).cloned());
        // Overlayfs rejects a stack that has the same directory twice.
        let reusable = cached
            .as_ref()
            .and_then(StepResult::top)
            .filter(|(layer, _)| may_use_cache && !base.snapshot.layers().contains(layer));

        let mut stamps = base.stamps.clone();
        let snapshot = if let Some((layer, stamp)) = reusable {
            vertex.cached();
            stamps.push(stamp);
            let layers = [base.snapshot.layers(), &[layer]].concat();
            self.build.runtime().images().pin(layers).await.map_err(BuildError::new)?
        } else {
            let snapshot = vertex.run(self.change(change, lower, &base.snapshot, &vertex)).await?;
            guard.note_run();
            stamps.push(LayerStamp {
                recipe: self.definition_key(at).to_owned(),
                content: content_key.clone(),
                created_ns: buildkit::now().ns(),
            });
            snapshot
        };
        let stack = StepResult { snapshot, stamps };
        cache.store(&content_key, &stack, &step.name);
        cache.store(self.definition_key(at), &stack, &step.name);
        Ok(stack)
    }

    async fn is_linked(&self, below: StepNumber, change: &Change) -> Result<bool> {
        let copy = match change {
            Change::Copy(copy) if copy.link => copy.clone(),
            _ => return Ok(false),
        };
        let base = self.tree(below).await?;
        let trees = self.source_trees(&copy).await?;
        blocking(move || crate::link::is_harmless(&base, &copy, &trees)).await
    }

    async fn source_trees(&self, copy: &dockerfile::plan::Copy) -> Result<Vec<Tree>> {
        let mut trees = Vec::new();
        for source in &copy.sources {
            trees.push(self.tree(source.step).await?);
        }
        Ok(trees)
    }

    /// Returns the digest of each source, waiting for the steps that produce them.
    async fn source_digests(&self, at: StepNumber, change: &Change) -> Result<Vec<String>> {
        let mut digests = Vec::new();
        for (source, known) in change.sources().into_iter().zip(&self.states[at].digests) {
            digests.push(match known {
                Some(known) => known.clone(),
                None => self.digest(at, source).await?,
            });
        }
        Ok(digests)
    }

    /// Creates a layer on top of `lower`, and appends it to `base`.
    async fn change(
        &self,
        change: &Change,
        lower: LayerStack,
        base: &LayerStack,
        vertex: &Vertex,
    ) -> Result<LayerStack> {
        let runtime = self.build.runtime();
        let write: FileChange = match change.clone() {
            Change::Run(run) => return self.run(&run, lower, vertex).await,
            Change::MakeDir { path, user, epoch } => {
                Box::new(move |into| copy::create_dir(into, &path, &user, epoch))
            }
            Change::MakeVolumes { paths } => Box::new(move |into| {
                for path in &paths {
                    if !into.locate(path)?.exists() {
                        copy::create_dir(into, path, "", None)?;
                    }
                }
                Ok(())
            }),
            Change::Copy(copy) => {
                let trees = self.source_trees(&copy).await?;
                let room_bytes = runtime.images().free_bytes();
                Box::new(move |into| copy::copy(into, &copy, &trees, room_bytes))
            }
        };
        let workspace = runtime.mount_workspace(lower).await.map_err(BuildError::new)?;
        let workspace =
            blocking(move || write(&Tree::new(workspace.root(), ())).map(|()| workspace)).await?;
        runtime.commit_workspace(workspace, base.clone()).await.map_err(BuildError::new)
    }
}

/// Returns `true` for a source without a checksum, which has to be fetched in every build.
fn is_known_by_files(work: &Work) -> bool {
    match work {
        Work::Context { .. } => true,
        Work::Download { checksum, .. } => checksum.is_empty(),
        Work::Git(git) => git.checksum.is_empty(),
        _ => false,
    }
}
