//! `compose watch`: changed files go into running containers.
//!
//! Owns: noticing changes, and the actions of `develop.watch`. Does not know: builds.
//! Invariant: changes are found by comparing two scans, so none is lost while a sync goes on, and
//! shared folders of virtual machines, which have no inotify, work too.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use compose::Node;
use compose::container::InlineFile;
use serde_json::json;

use super::Services;
use super::context::{Container, Context, Opener};
use super::start::process;
use super::up::Create;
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

pub(super) async fn run(at: Opener<'_>, args: &Watch) -> Result<(), CliError> {
    let create = Create::of(args.services.names.clone());
    let mut context = create.load(at)?;
    check(&context)?;
    if !args.no_up {
        create.perform(&context).await?;
        context.start().await?;
    }
    context.board = at.plain_board();
    watch(&context).await
}

fn rules<'a>(context: &'a Context<'_>) -> impl Iterator<Item = (&'a String, &'a Node)> {
    context.chosen.iter().flat_map(|name| {
        context.service(name)["develop"]["watch"].items().iter().map(move |rule| (name, rule))
    })
}

pub(super) fn check(context: &Context<'_>) -> Result<(), CliError> {
    if let Some((_, rule)) = rules(context).find(|(_, rule)| rule["action"].text() == "rebuild") {
        return Err(rule["action"]
            .error("this version builds no images: write sync+restart")
            .into());
    }
    rules(context)
        .next()
        .map(drop)
        .ok_or_else(|| CliError::failed("no service has `develop.watch`"))
}

/// Goes on until it is interrupted.
pub(super) async fn watch(context: &Context<'_>) -> Result<(), CliError> {
    let first = |rule: &Node| if rule["initial_sync"].is_set() { Scan::new() } else { scan(rule) };
    let mut known: Vec<Scan> = rules(context).map(|(_, rule)| first(rule)).collect();
    context.board.done("watch", "Enabled");
    loop {
        let begun = Instant::now();
        let scans: Vec<Scan> = rules(context).map(|(_, rule)| scan(rule)).collect();
        // A large tree takes at most a tenth of a core.
        let pause = SCAN_PERIOD.max(begun.elapsed() * 10);
        for ((service, rule), (old, new)) in rules(context).zip(known.iter().zip(&scans)) {
            let replicas = if old == new { Vec::new() } else { context.replicas(service).await? };
            for one in &replicas {
                // The next change may mend what this one broke.
                if let Err(error) = act(context, one, rule, (old, new)).await {
                    context.board.warn(&error.message);
                }
            }
        }
        known = scans;
        tokio::time::sleep(pause).await;
    }
}

async fn act(
    context: &Context<'_>,
    one: &Container,
    rule: &Node,
    scans: (&Scan, &Scan),
) -> Result<(), CliError> {
    for step in rule["action"].text().split('+') {
        match step {
            "sync" => {
                let synced = sync(context, one, rule, scans);
                context.board.step(&one.line(), ("Syncing", "Synced"), synced).await?;
            }
            "exec" => context.exec(one, "exec", process(&rule["exec"])).await?,
            _ => context.restart_container(one, None).await?,
        }
    }
    Ok(())
}

async fn sync(
    context: &Context<'_>,
    one: &Container,
    rule: &Node,
    (old, new): (&Scan, &Scan),
) -> Result<(), CliError> {
    let inside = |file: &PathBuf| compose::path::join(rule["target"].text(), &relative(rule, file));
    let gone: Vec<String> =
        old.keys().filter(|file| !new.contains_key(*file)).map(inside).collect();
    for files in gone.chunks(REMOVED_AT_A_TIME) {
        let words = ["rm", "-f", "--"].into_iter().chain(files.iter().map(String::as_str));
        context.exec(one, "rm", json!({ "Cmd": words.collect::<Vec<_>>() })).await?;
    }
    for (file, (_, size, mode)) in new.iter().filter(|(file, facts)| old.get(*file) != Some(facts))
    {
        match (*size <= FILE_BYTES_MAX).then(|| std::fs::read(file)) {
            Some(Ok(content)) => {
                let file = InlineFile { path: inside(file), content, owner: (0, 0), mode: *mode };
                context.put_files(&one.path("/archive?path=/&copyUIDGID=1"), &[file]).await?;
            }
            Some(Err(error)) => context.board.warn(&format!("{}: {error}", file.display())),
            None => context.board.warn(&format!("{}: too large; use cp", file.display())),
        }
    }
    Ok(())
}

fn relative(rule: &Node, file: &Path) -> String {
    file.strip_prefix(rule["path"].text()).unwrap_or(file).to_string_lossy().into_owned()
}

fn scan(rule: &Node) -> Scan {
    let (mut all, mut open) = (Scan::new(), vec![PathBuf::from(rule["path"].text())]);
    while let Some(path) = open.pop() {
        let name = relative(rule, &path);
        let is_ignored = rule["ignore"].texts().chain(NEVER).any(|pattern| matches(pattern, &name));
        let Some(meta) = path.metadata().ok().filter(|_| name.is_empty() || !is_ignored) else {
            continue;
        };
        let is_included = !rule["include"].is_set()
            || rule["include"].texts().any(|pattern| matches(pattern, &name));
        if meta.is_dir() && (name.is_empty() || !path.is_symlink()) {
            open.extend(path.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()));
        } else if meta.is_file() && is_included {
            all.insert(path, ((meta.ctime(), meta.ctime_nsec()), meta.len(), meta.mode() & 0o777));
        }
    }
    all
}

/// `true` if a pattern with `*`, `**` and `?` means the path, or a folder above it.
fn matches(pattern: &str, path: &str) -> bool {
    let pattern = compose::path::clean(pattern.trim_start_matches('/'));
    let (mut rest, path) = (pattern.as_bytes(), path.as_bytes());
    // The lengths of the path's beginnings that the pattern has matched so far.
    let mut ends: Vec<bool> = (0..=path.len()).map(|at| at == 0).collect();
    while !rest.is_empty() {
        let length = [&b"**/"[..], b"**"]
            .iter()
            .find(|mark| rest.starts_with(mark))
            .map_or(1, |mark| mark.len());
        let (old, token) = (ends.clone(), &rest[..length]);
        ends[0] &= token[0] == b'*';
        for (at, byte) in path.iter().enumerate() {
            ends[at + 1] = match token {
                b"**/" => old[at + 1] || (*byte == b'/' && old[..=at].contains(&true)),
                b"**" | b"*" => old[at + 1] || (ends[at] && (length == 2 || *byte != b'/')),
                b"?" => old[at] && *byte != b'/',
                _ => old[at] && token[0] == *byte,
            };
        }
        rest = &rest[length..];
    }
    (0..=path.len()).any(|at| ends[at] && path.get(at).is_none_or(|byte| *byte == b'/'))
}

/// Version control, and the temporary files of editors.
const NEVER: [&str; 5] = ["**/.git", "**/.idea", "**/*~", "**/.*.sw?", "**/.#*"];
const SCAN_PERIOD: Duration = Duration::from_millis(300);
const REMOVED_AT_A_TIME: usize = 100;
/// A file is held in memory on its way.
const FILE_BYTES_MAX: u64 = 256 << 20;

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn patterns_mean_files_and_folders() {
        for (pattern, yes, no) in [
            ("node_modules/", "node_modules/a/b", "node_modules2"),
            ("*.py", "a.py", "lib/a.py"),
            ("**/*.py", "a.py", "a.pyc"),
            ("**/tmp", "a/b/tmp/c", "a/mytmp"),
            ("./a?c/**", "abc/d/e", "a/c/d"),
        ] {
            assert!(matches(pattern, yes) && !matches(pattern, no), "{pattern}");
        }
    }
}
