//! Plans COPY and ADD: classifies each source and resolves the destination.

use base::path::clean;

use super::{Planner, StageState};
use crate::budget::ITEM_STEPS;
use crate::error::{DockerfileError, LineRange};
use crate::expand::ExpandStyle;
use crate::instruction::{CopyArgs, Instruction};
use crate::lint::LintRule;
use crate::plan::{Change, Copy, Selection, Work};
use crate::remote::redacted;
use crate::{Chmod, GitSource, has_wildcard, is_url};

impl Planner<'_> {
    /// Returns the arguments for the history, too.
    pub(super) fn copy(
        &mut self,
        state: &mut StageState,
        Instruction { keyword, line, .. }: &Instruction,
        written: &CopyArgs,
    ) -> Result<(String, Change), DockerfileError> {
        let mut args = written.clone();
        let texts = [&mut args.chown, &mut args.chmod, &mut args.checksum, &mut args.destination];
        for text in texts.into_iter().chain(&mut args.sources) {
            *text = state.scope.expand(text)?;
        }
        let chmod = (!args.chmod.is_empty()).then(|| Chmod::parse(&args.chmod)).transpose()?;
        if !args.checksum.is_empty() && args.sources.len() != 1 {
            return Err("checksum can't be specified for multiple sources".into());
        }
        let mut shown = Vec::from_iter(args.parents.then(|| "--parents".to_owned()));
        for (flag, value) in [("chown", &args.chown), ("chmod", &args.chmod)] {
            shown.extend((!value.is_empty()).then(|| format!("--{flag}={value}")));
        }
        let mut sources = Vec::new();
        let exclude_steps: usize = args.exclude.iter().map(|item| ITEM_STEPS + item.len()).sum();
        for source in &args.sources {
            self.budget.spend(ITEM_STEPS + exclude_steps)?;
            let selection = match remote(source, &args)? {
                Some(_) if keyword == "COPY" => {
                    let kind = if is_url(source) { "URL" } else { "git ref" };
                    return Err(format!("source can't be a {kind} for COPY").into());
                }
                Some((work, path)) => {
                    let step = self.add(redacted(source), Some(line.lines), work);
                    Selection { unpack: args.unpack == Some(true), ..self.select(step, &path) }
                }
                None => Selection {
                    unpack: args.unpack.unwrap_or(keyword == "ADD"),
                    ..self.local(state, (keyword, line.lines), source, &args)?
                },
            };
            sources.push(Selection { exclude: args.exclude.clone(), ..selection });
            shown.push(redacted(source));
        }
        for heredoc in &line.heredocs {
            let body = heredoc.body();
            let content = if heredoc.expands {
                state.scope.expand_as(&body, ExpandStyle::Heredoc)?
            } else {
                body
            };
            let name = file_name(&heredoc.name);
            let step = self.add(
                String::new(),
                Some(line.lines),
                Work::Inline { name: name.clone(), content, mode: 0o644 },
            );
            sources.push(self.select(step, &name));
            shown.push(format!("<<{}", heredoc.name));
        }
        let is_directory = matches!(args.destination.rsplit('/').next(), Some("" | "."));
        let destination =
            state.scope.absolute(&args.destination) + if is_directory { "/" } else { "" };
        shown.push(args.destination);
        // As in BuildKit, --chmod turns --link off.
        let link = args.link && chmod.is_none();
        let copy = Copy { sources, destination, chown: args.chown, chmod, link };
        Ok((shown.join(" "), Change::Copy(copy)))
    }

    fn local(
        &mut self,
        state: &StageState,
        (keyword, lines): (&str, LineRange),
        source: &str,
        args: &CopyArgs,
    ) -> Result<Selection, DockerfileError> {
        let step = self.source(&args.from, state, lines)?;
        let mut selection = self.select(step, source);
        let relative = &selection.path[1..];
        if args.from.is_empty() && !has_wildcard(relative) && self.is_ignored(relative) {
            let verb = if keyword == "ADD" { "Add" } else { "Copy" };
            let message =
                format!("Attempting to {verb} file {source:?} that is excluded by .dockerignore");
            self.checks.warn(LintRule::CopyIgnoredFile, lines, message);
        }
        if args.parents {
            let (root, pattern) = source.split_once("/./").unwrap_or(("", source));
            selection.path = clean(&format!("/{root}"));
            selection.include =
                Some(clean(&format!("/{pattern}"))[1..].to_owned()).filter(|rest| !rest.is_empty());
        }
        selection.wildcards = has_wildcard(&selection.path);
        Ok(selection)
    }

    fn is_ignored(&mut self, path: &str) -> bool {
        if path.is_empty() {
            return self.facts.ignored.excludes_everything();
        }
        if self.ignore_steps_left == 0 {
            return false;
        }
        let steps = self.facts.ignored.match_steps(path.len()).min(self.ignore_steps_left);
        self.ignore_steps_left -= steps;
        self.budget.record(steps);
        self.ignore_steps_left > 0 && self.facts.ignored.excludes_tree(path)
    }
}

/// The step that fetches a source, and the path of its result.
fn remote(source: &str, args: &CopyArgs) -> Result<Option<(Work, String)>, String> {
    let checksum = args.checksum.clone();
    if let Some(mut git) = GitSource::parse(source)? {
        git.keep_git_dir |= args.keep_git_dir;
        git.checksum = if checksum.is_empty() { git.checksum } else { checksum };
        return Ok(Some((Work::Git(git), "/".into())));
    }
    if !is_url(source) {
        return if checksum.is_empty() {
            Ok(None)
        } else {
            Err("checksum requires HTTP(S) or Git sources".into())
        };
    }
    let is_digest = |hex: &str| hex.len() == 64 && hex.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !checksum.is_empty() && !checksum.strip_prefix("sha256:").is_some_and(is_digest) {
        return Err(format!(
            "invalid checksum {checksum:?}: use sha256: and 64 hexadecimal digits"
        ));
    }
    let address = source.split(['?', '#']).next().unwrap_or_default();
    let name = file_name(&base::percent::percent_decode(
        address.splitn(4, '/').nth(3).unwrap_or_default(),
    ));
    Ok(Some((Work::Download { url: source.to_owned(), name: name.clone(), checksum }, name)))
}

/// The last component of a path, which is safe to create in a directory.
pub(super) fn file_name(path: &str) -> String {
    let path = clean(&format!("/{path}"));
    path.rsplit('/').next().filter(|name| !name.is_empty()).unwrap_or("__unnamed__").to_owned()
}
