//! Performs the steps of a plan, unless the cache has them.
//!
//! Owns: both cache keys, and which steps run. A step's *recipe* is its words and the recipes of
//! its inputs, known before anything runs. Its *content* key is its words and what its inputs hold.
//! Does not know: how files are copied or programs run.
//! Invariant: a result is never older than the cached result of one of its inputs.

use std::collections::BTreeSet;
use std::sync::Arc;

use buildkit::{Failure, Vertex};
use dockerfile::plan::{Change, MountKind, Plan, Selection, StepNumber, Work};
use dockerfile::report::Source;
use futures::TryStreamExt;
use futures::stream::FuturesUnordered;
use runtime::build::Snapshot;
use tokio::sync::{OnceCell, SetOnce};

use crate::cache::{Stack, Stamp};
use crate::context::Contexts;
use crate::inline_cache::Imported;
use crate::options::Sandbox;
use crate::run::Networks;
use crate::tree::{Tree, set_mode};
use crate::{Build, Pace, Result, blocking, copy, key_of, selection};

pub(crate) struct Solver<'a> {
    pub(crate) build: Build<'a>,
    pub(crate) sandbox: &'a Sandbox,
    pub(crate) networks: Networks,
    plan: &'a Plan,
    source: &'a Arc<Source>,
    contexts: &'a Contexts<'a>,
    states: Vec<StepState>,
    imported: Imported,
}

#[derive(Default)]
struct StepState {
    recipe: String,
    /// Digests of those of its sources that are plain files.
    digests: Vec<Option<String>>,
    /// It or a step below it must run again.
    is_fresh: bool,
    /// Its result in the cache.
    hit: Option<Stack>,
    /// Set when it is done; empty for plain files.
    stack: SetOnce<Stack>,
    tree: OnceCell<Tree>,
}

type FileChange = Box<dyn FnOnce(&Tree) -> Result<()> + Send>;

impl<'a> Solver<'a> {
    pub(crate) fn new(
        build: Build<'a>,
        plan: &'a Plan,
        source: &'a Arc<Source>,
        sandbox: &'a Sandbox,
        contexts: &'a Contexts<'a>,
    ) -> Self {
        let states = plan.steps.iter().map(|_| StepState::default()).collect();
        Self {
            build,
            sandbox,
            networks: Networks::new(&build.builder.host),
            plan,
            source,
            contexts,
            states,
            imported: Imported::new(),
        }
    }

    pub(crate) async fn solve(mut self, pace: Pace) -> Result<Stack> {
        let all = 0..self.states.len();
        self.perform_all(all.clone().filter(|at| is_known_by_files(self.work(*at))).collect())
            .await?;
        for at in all.clone() {
            self.compute_recipe(at).await?;
        }
        self.find_hits();
        let missed = self.states.iter().filter(|state| state.hit.is_none() && !state.is_fresh);
        let missed = BTreeSet::from_iter(missed.map(|state| &state.recipe));
        if self.states[self.plan.target].hit.is_none()
            && self.build.job.attrs.get("no-cache").is_none_or(|stages| !stages.is_empty())
        {
            self.imported = self.build.import_caches(&missed).await;
            self.find_hits();
        }
        self.empty_cache_mounts();
        let needed = self.needed();
        let performed = match pace {
            Pace::InOrder => self.perform_in_order(&needed).await,
            Pace::SideBySide => {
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
        Ok(self.stack(self.plan.target).await.clone())
    }

    fn work(&self, at: StepNumber) -> &'a Work {
        &self.plan.steps[at].work
    }

    pub(crate) fn recipe(&self, at: StepNumber) -> &str {
        &self.states[at].recipe
    }

    fn vertex(&self, at: StepNumber) -> Vertex {
        match (&self.plan.steps[at].name, self.recipe(at)) {
            (name, "") => self.build.job.vertex(name),
            (name, recipe) => self.build.job.progress.vertex(recipe.to_owned(), name),
        }
    }

    /// Waits until the step is done.
    pub(crate) async fn stack(&self, at: StepNumber) -> &Stack {
        self.states[at].stack.wait().await
    }

    /// Waits until the step is done, and mounts its layers if it has some.
    pub(crate) async fn tree(&self, at: StepNumber) -> Result<Tree> {
        let snapshot = self.stack(at).await.snapshot.clone();
        let mount = || async {
            if snapshot.layers().is_empty() {
                return Tree::scratch(self.build.runtime());
            }
            let workspace = self.build.runtime().mount(snapshot).await.map_err(Failure::new)?;
            Ok(Tree::new(workspace.root(), workspace))
        };
        self.states[at].tree.get_or_try_init(mount).await.cloned()
    }

    /// The digest of a source of step `at`, whose failure it is if the files are not there.
    async fn digest(&self, at: StepNumber, source: &Selection) -> Result<String> {
        let (tree, source) = (self.tree(source.step).await?, source.clone());
        match blocking(move || selection::digest(&tree, &source)).await {
            Err(failure) => {
                self.vertex(at)
                    .run(async { Err(failure.at(self.source, self.plan.steps[at].lines)) })
                    .await
            }
            digest => digest,
        }
    }

    async fn compute_recipe(&mut self, at: StepNumber) -> Result<()> {
        let (work, mut digests, mut parts) = (self.work(at), Vec::new(), Vec::new());
        if let Work::Layer { base, change } = work {
            parts.push(self.recipe(*base).to_owned());
            for source in change.sources() {
                let digest = if is_known_by_files(self.work(source.step)) {
                    Some(self.digest(at, source).await?)
                } else {
                    None
                };
                parts.push(digest.clone().unwrap_or_else(|| self.recipe(source.step).to_owned()));
                digests.push(digest);
            }
        }
        let is_fresh = self.plan.steps[at].no_cache
            || work.inputs().iter().any(|input| self.states[*input].is_fresh);
        let state = &mut self.states[at];
        (state.recipe, state.digests, state.is_fresh) =
            (key_of(&("recipe", work, parts)), digests, is_fresh);
        Ok(())
    }

    fn find_hits(&mut self) {
        // For each step, the latest time at which it or a step below it was stored.
        let mut latest_ns = Vec::new();
        for (step, state) in self.plan.steps.iter().zip(&mut self.states) {
            let below_ns =
                step.work.inputs().iter().map(|input| latest_ns[*input]).max().unwrap_or(0);
            let found = self
                .build
                .cache()
                .find(&state.recipe)
                .filter(|(_, stored_ns)| !state.is_fresh && *stored_ns >= below_ns);
            latest_ns.push(found.as_ref().map_or(below_ns, |(_, stored_ns)| *stored_ns));
            state.hit = found.map(|(stack, _)| stack);
        }
    }

    /// `--no-cache` is meant for cache mounts too, as with BuildKit.
    fn empty_cache_mounts(&self) {
        for mount in
            self.plan.runs().filter(|(step, _)| step.no_cache).flat_map(|(_, run)| &run.mounts)
        {
            if let MountKind::Cache { id, .. } = &mount.kind {
                self.build.cache().forget_mount(id);
            }
        }
    }

    /// The target, and all that a step without a hit needs.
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
        let (log, total) = (self.build.job.vertex("instructions"), self.plan.instructions.len());
        for (count, (text, step)) in (1..).zip(&self.plan.instructions) {
            log.log(1, format!("Step {count}/{total} : {text}"));
            log.log(1, "\n");
            let Some(step) = *step else { continue };
            if !needed.contains(&step) && matches!(self.work(step), Work::Layer { .. }) {
                self.vertex(step).cached();
            }
            self.perform_all(needed.range(..=step).copied().collect()).await?;
        }
        self.perform_all(needed.clone()).await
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

    async fn make(&self, at: StepNumber) -> Result<Stack> {
        let (build, vertex) = (self.build, self.vertex(at));
        let tree = match self.work(at) {
            Work::Scratch => return Ok(Stack::default()),
            Work::Layer { base, change } => {
                return self.layer(at, self.stack(*base).await, change).await;
            }
            Work::Image { reference, id } => {
                let snapshot = vertex.run(build.image_layers(reference, id, &vertex)).await?;
                return Ok(Stack { snapshot, stamps: Vec::new() });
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
        Ok(Stack::default())
    }

    async fn layer(&self, at: StepNumber, base: &Stack, change: &Change) -> Result<Stack> {
        let (step, state, cache) = (&self.plan.steps[at], &self.states[at], self.build.cache());
        let mut digests = Vec::new();
        for (source, known) in change.sources().into_iter().zip(&state.digests) {
            digests.push(if let Some(known) = known {
                known.clone()
            } else {
                self.digest(at, source).await?
            });
        }
        let is_linked = matches!(change, Change::Copy(copy) if copy.link);
        let lower = if is_linked { Snapshot::default() } else { base.snapshot.clone() };
        // A step that writes nothing still counts: it may have filled a cache mount.
        let before = base
            .stamps
            .last()
            .filter(|_| !is_linked)
            .map(|stamp| (&stamp.content, stamp.created_ns));
        let content = key_of(&("content", change, lower.diff_ids(), before, digests));
        let turn = cache.turn(&content).await;
        let found = cache.find(&content).map(|(stack, _)| stack);
        let found = found.or_else(|| self.imported.get(&content).cloned());
        // Overlayfs takes no directory twice.
        let fits = |(layer, _): &(_, Stamp)| {
            (!step.no_cache || turn.is_result_new) && !base.snapshot.layers().contains(layer)
        };
        let vertex = self.vertex(at);
        let (snapshot, stamp) = if let Some((layer, stamp)) =
            found.as_ref().and_then(Stack::top).filter(fits)
        {
            vertex.cached();
            (
                self.build
                    .runtime()
                    .images()
                    .pin([base.snapshot.layers(), &[layer]].concat())
                    .await
                    .map_err(Failure::new)?,
                stamp,
            )
        } else {
            let snapshot = vertex.run(self.change(change, lower, &base.snapshot, &vertex)).await?;
            turn.note_run();
            (
                snapshot,
                Stamp {
                    recipe: state.recipe.clone(),
                    content: content.clone(),
                    created_ns: buildkit::now().ns(),
                },
            )
        };
        let stack = Stack { snapshot, stamps: [base.stamps.clone(), vec![stamp]].concat() };
        [&content, &state.recipe].iter().for_each(|key| cache.store(key, &stack, &step.name));
        Ok(stack)
    }

    /// Makes a layer on `lower`, and puts it on `base`.
    async fn change(
        &self,
        change: &Change,
        lower: Snapshot,
        base: &Snapshot,
        vertex: &Vertex,
    ) -> Result<Snapshot> {
        let (runtime, mut trees) = (self.build.runtime(), Vec::new());
        let write: FileChange = match change.clone() {
            Change::Run(run) => return self.run(&run, lower, vertex).await,
            Change::MakeDir { path, user } => {
                Box::new(move |into| copy::make_dir(into, &path, &user))
            }
            Change::Copy(copy) => {
                for source in &copy.sources {
                    trees.push(self.tree(source.step).await?);
                }
                let room_bytes = runtime.images().free_bytes();
                Box::new(move |into| copy::copy(into, &copy, &trees, room_bytes))
            }
        };
        let workspace = runtime.mount(lower).await.map_err(Failure::new)?;
        let workspace =
            blocking(move || write(&Tree::new(workspace.root(), ())).map(|()| workspace)).await?;
        runtime.seal(workspace, base.clone()).await.map_err(Failure::new)
    }
}

/// `true` if its words do not say what it holds, so that it is fetched at every build.
fn is_known_by_files(work: &Work) -> bool {
    match work {
        Work::Context { .. } => true,
        Work::Download { checksum, .. } => checksum.is_empty(),
        Work::Git(git) => git.checksum.is_empty(),
        _ => false,
    }
}
