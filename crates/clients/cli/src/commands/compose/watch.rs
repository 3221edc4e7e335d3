//! `compose watch`: syncs changed files into running containers, or rebuilds them.
//!
//! Changes are found by comparing scans. That loses none during a sync, and works on shared VM
//! directories, which lack inotify.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use compose::YamlNode;
use compose::container::InlineFile;
use dockerfile::{IgnorePatterns, parse_ignore_file};
use serde_json::json;

use super::Services;
use super::context::{ComposeContext, Container, ProjectLoader};
use super::converge::Policy;
use super::start::process;
use super::up::Create;
use crate::build::Overrides;
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(super) struct Watch {
    /// Do not start the services first
    #[arg(long)]
    no_up: bool,
    #[command(flatten)]
    services: Services,
}

/// Time of the last change, size and mode of each file.
type Scan = BTreeMap<PathBuf, ((i64, i64), u64, u32)>;

pub(super) async fn run(at: ProjectLoader<'_>, args: &Watch) -> Result<(), CliError> {
    if at.source.dry_run {
        return Err(CliError::usage("--dry-run", "watch does not support it: use it with `up`"));
    }
    let mut create = Create::of(args.services.names.clone());
    let mut context = create.load(at)?;
    check(&context)?;
    // Files may have changed while nobody watched.
    create.policy.images.build = true;
    if args.no_up {
        // A rebuild creates containers too.
        context.check_stacks().await?;
    } else {
        create.perform(&context).await?;
        context.start().await?;
    }
    context.board = at.plain_board();
    watch(&context, &create.policy).await
}

fn rules<'a>(context: &'a ComposeContext<'_>) -> impl Iterator<Item = (&'a String, &'a YamlNode)> {
    context.selected.iter().flat_map(|name| {
        context.service(name)["develop"]["watch"].items().iter().map(move |rule| (name, rule))
    })
}

pub(super) fn check(context: &ComposeContext<'_>) -> Result<(), CliError> {
    for (name, rule) in rules(context) {
        if is_rebuild(rule) && !context.service(name)["build"].is_present() {
            return Err(rule["action"].error("rebuild needs a service with `build`").into());
        }
    }
    rules(context)
        .next()
        .map(drop)
        .ok_or_else(|| CliError::failed("no service has `develop.watch`"))
}

/// Runs until it is interrupted.
pub(super) async fn watch(context: &ComposeContext<'_>, policy: &Policy) -> Result<(), CliError> {
    let filter = |(name, rule)| Filter::new(&context.service(String::as_str(name))["build"], rule);
    let filters: Vec<Filter<'_>> = rules(context).map(filter).collect::<Result<_, _>>()?;
    let first = |item: &Filter<'_>| {
        if item.rule["initial_sync"].is_set() { Scan::new() } else { item.scan() }
    };
    let mut known: Vec<Scan> = filters.iter().map(first).collect();
    // The next change may fix what this one broke.
    let warn = |error: CliError| context.board.warn(&error.message);
    context.board.done("watch", "Enabled");
    loop {
        let started = Instant::now();
        let scans: Vec<Scan> = filters.iter().map(Filter::scan).collect();
        // A large tree takes at most a tenth of a core.
        let pause = SCAN_PERIOD.max(started.elapsed() * 10);
        let changed =
            rules(context).zip(known.iter().zip(&scans)).filter(|(_, (old, new))| old != new);
        let (mut builds, others): (Vec<_>, Vec<_>) =
            changed.partition(|((_, rule), _)| is_rebuild(rule));
        builds.dedup_by_key(|((service, _), _)| *service);
        for ((service, _), _) in builds {
            rebuild(&context.for_service(service), policy).await.unwrap_or_else(warn);
        }
        for ((service, rule), scans) in others {
            for item in &context.replicas(service).await? {
                apply_rule(context, item, rule, scans).await.unwrap_or_else(warn);
            }
        }
        known = scans;
        tokio::time::sleep(pause).await;
    }
}

fn is_rebuild(rule: &YamlNode) -> bool {
    rule["action"].text() == "rebuild"
}

/// If the build fails, the old containers keep running.
async fn rebuild(context: &ComposeContext<'_>, policy: &Policy) -> Result<(), CliError> {
    let old = context.containers().await?;
    context.build(context.buildable().collect(), &Overrides::default()).await?;
    let mut replacing = Policy::default();
    replacing.scale = policy.scale.clone();
    replacing.timeout = policy.timeout;
    context.converge(&replacing, &[]).await?;
    context.start().await?;
    // Each saved file would leave an image behind. One that is still in use is refused, and stays.
    for path in old.iter().map(|item| format!("/images/{}", item.0.image_id)) {
        let image = context.find(&format!("{path}/json")).await?;
        if image.is_some_and(|image| image["RepoTags"][0].is_null()) {
            let _ = context.delete(&path).await;
        }
    }
    Ok(())
}

async fn apply_rule(
    context: &ComposeContext<'_>,
    item: &Container,
    rule: &YamlNode,
    scans: (&Scan, &Scan),
) -> Result<(), CliError> {
    for step in rule["action"].text().split('+') {
        match step {
            "sync" => {
                let synced = sync(context, item, rule, scans);
                context.board.step(&item.progress_label(), ("Syncing", "Synced"), synced).await?;
            }
            "exec" => context.exec(item, "exec", process(&rule["exec"])).await?,
            _ => context.restart_container(item, None).await?,
        }
    }
    Ok(())
}

async fn sync(
    context: &ComposeContext<'_>,
    item: &Container,
    rule: &YamlNode,
    (old, new): (&Scan, &Scan),
) -> Result<(), CliError> {
    let inside = |file: &PathBuf| compose::path::join(rule["target"].text(), &relative(rule, file));
    let gone: Vec<String> =
        old.keys().filter(|file| !new.contains_key(*file)).map(inside).collect();
    for files in gone.chunks(REMOVE_BATCH_SIZE) {
        let words = ["rm", "-f", "--"].into_iter().chain(files.iter().map(String::as_str));
        context.exec(item, "rm", json!({ "Cmd": words.collect::<Vec<_>>() })).await?;
    }
    for (file, (_, size, mode)) in new.iter().filter(|(file, facts)| old.get(*file) != Some(facts))
    {
        match (*size <= FILE_BYTES_MAX).then(|| std::fs::read(file)) {
            Some(Ok(content)) => {
                let file = InlineFile { path: inside(file), content, owner: (0, 0), mode: *mode };
                context.put_files(&item.path("/archive?path=/&copyUIDGID=1"), &[file]).await?;
            }
            Some(Err(error)) => context.board.warn(&format!("{}: {error}", file.display())),
            None => context
                .board
                .warn(&format!("{}: too large to sync; use `shoal compose cp`", file.display())),
        }
    }
    Ok(())
}

fn relative(rule: &YamlNode, file: &Path) -> String {
    file.strip_prefix(rule["path"].text()).unwrap_or(file).to_string_lossy().into_owned()
}

/// The files that a rule is about.
struct Filter<'a> {
    rule: &'a YamlNode,
    ignored: IgnorePatterns,
    included: IgnorePatterns,
    /// The build's context, and the patterns of its ignore file.
    context: (&'a Path, IgnorePatterns),
}

impl<'a> Filter<'a> {
    fn new(build: &'a YamlNode, rule: &'a YamlNode) -> Result<Self, compose::ComposeError> {
        let dir = Path::new(build["context"].text());
        let names = [build["dockerfile"].text(), ""].map(|name| format!("{name}.dockerignore"));
        let mut files = names.iter().filter(|_| build.is_present()).map(|name| dir.join(name));
        let file = files.find_map(|path| std::fs::read(path).ok()).unwrap_or_default();
        let file = base::decode_lossy(&file);
        Ok(Self {
            rule,
            ignored: patterns(rule["ignore"].texts().chain(ALWAYS_IGNORED), &rule["ignore"])?,
            included: patterns(rule["include"].texts(), &rule["include"])?,
            context: (dir, patterns(file.lines(), build)?),
        })
    }

    fn scan(&self) -> Scan {
        let mut all = Scan::new();
        let mut open = vec![PathBuf::from(self.rule["path"].text())];
        while let Some(path) = open.pop() {
            let (name, Ok(meta)) = (relative(self.rule, &path), path.metadata()) else { continue };
            let fits = if meta.is_dir() {
                IgnorePatterns::excludes_tree
            } else {
                IgnorePatterns::excludes
            };
            let in_context = path.strip_prefix(self.context.0).map(Path::to_string_lossy);
            let is_ignored = fits(&self.ignored, &name)
                || in_context.is_ok_and(|name| fits(&self.context.1, &name));
            if is_ignored && !name.is_empty() {
                continue;
            }
            let is_included = !self.rule["include"].is_set() || self.included.excludes(&name);
            if meta.is_dir() && (name.is_empty() || !path.is_symlink()) {
                open.extend(
                    path.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()),
                );
            } else if meta.is_file() && is_included {
                all.insert(
                    path,
                    ((meta.ctime(), meta.ctime_nsec()), meta.len(), meta.mode() & 0o777),
                );
            }
        }
        all
    }
}

fn patterns<'a>(
    lines: impl Iterator<Item = &'a str>,
    place: &YamlNode,
) -> Result<IgnorePatterns, compose::ComposeError> {
    let file = lines.collect::<Vec<_>>().join("\n");
    IgnorePatterns::new(&parse_ignore_file(file.as_bytes())).map_err(|reason| place.error(reason))
}

/// Version control, and the temporary files of editors.
const ALWAYS_IGNORED: [&str; 5] = ["**/.git", "**/.idea", "**/*~", "**/.*.sw?", "**/.#*"];
const SCAN_PERIOD: Duration = Duration::from_millis(300);
const REMOVE_BATCH_SIZE: usize = 100;
/// A file is held in memory on its way.
const FILE_BYTES_MAX: u64 = 256 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_files_and_directories() {
        for (pattern, yes, no) in [
            ("node_modules/", "node_modules/a/b", "node_modules2"),
            ("*.py", "a.py", "lib/a.py"),
            ("**/*.py", "a.py", "a.pyc"),
            ("**/tmp", "a/b/tmp/c", "a/mytmp"),
            ("./a?c/**", "abc/d/e", "a/c/d"),
        ] {
            let all = patterns(pattern.lines(), &YamlNode::default()).unwrap();
            assert!(all.excludes(yes) && !all.excludes(no), "{pattern}");
        }
    }
}
