//! Checks that relative links in Markdown files, and mentions of pages under `docs/` in any other
//! file, lead to a file and a heading that exist. Links to other sites aren't followed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::{Finding, relative};

pub(super) fn check(root: &Path) -> Result<Vec<Finding>> {
    let mut files = Vec::new();
    collect_files(root, root, &mut files)?;
    let mut findings = Vec::new();
    for file in &files {
        // Binary files contain no links.
        let Ok(text) = std::fs::read_to_string(file) else { continue };
        let is_markdown = file.extension().is_some_and(|extension| extension == "md");
        let base = if is_markdown { file.parent().unwrap_or(root) } else { root };
        let targets = if is_markdown { markdown_links(&text) } else { page_mentions(&text) };
        for (line, target) in targets {
            if let Some(problem) = problem_with(target, file, base) {
                let message = format!("broken link `{target}`: {problem}");
                findings.push(Finding::at(relative(root, file), line, message));
            }
        }
    }
    Ok(findings)
}

pub(super) fn collect_files(root: &Path, dir: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    let entries =
        std::fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))?;
    for entry in entries {
        let entry = entry?;
        let path = entry.path();
        let is_output = ["target", "node_modules", ".git"].iter().any(|name| path.ends_with(name));
        if is_output || EXCLUDED.iter().any(|name| relative(root, &path) == Path::new(name)) {
            continue;
        }
        let kind = entry.file_type()?;
        if kind.is_dir() {
            collect_files(root, &path, files)?;
        } else if kind.is_file() {
            files.push(path);
        }
    }
    Ok(())
}

fn problem_with(target: &str, source: &Path, base: &Path) -> Option<&'static str> {
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    let file = if path.is_empty() { source.to_path_buf() } else { base.join(path) };
    if !file.exists() {
        return Some("the file doesn't exist");
    }
    if anchor.is_empty() {
        return None;
    }
    let text = std::fs::read_to_string(&file).unwrap_or_default();
    (!anchors(&text).contains(anchor)).then_some("the page has no such heading")
}

/// The lines outside code blocks, with their numbers.
fn prose_lines(text: &str) -> Vec<(usize, &str)> {
    let mut in_code = false;
    let mut lines = Vec::new();
    for (index, line) in text.lines().enumerate() {
        if line.trim_start().starts_with("```") {
            in_code = !in_code;
        } else if !in_code {
            lines.push((index + 1, line));
        }
    }
    lines
}

fn markdown_links(text: &str) -> Vec<(usize, &str)> {
    let mut links = Vec::new();
    for (number, line) in prose_lines(text) {
        // Every second part is inline code.
        let prose = line.split('`').step_by(2);
        let starts = prose.flat_map(|part| part.split("](").skip(1));
        let targets = starts.filter_map(|rest| rest.split([')', ' ']).next());
        links.extend(targets.filter(|target| !target.contains(':')).map(|target| (number, target)));
    }
    links
}

fn page_mentions(text: &str) -> Vec<(usize, &str)> {
    let is_separator = |symbol: char| !symbol.is_ascii_alphanumeric() && !"/-_.#".contains(symbol);
    let mut mentions = Vec::new();
    for (index, line) in text.lines().enumerate().filter(|(_, line)| line.contains("docs/")) {
        for word in line.split(is_separator).map(|word| word.trim_end_matches('.')) {
            let path = word.split('#').next().unwrap_or(word);
            let is_page = Path::new(path).extension().is_some_and(|extension| extension == "md");
            if is_page && path.starts_with("docs/") {
                mentions.push((index + 1, word));
            }
        }
    }
    mentions
}

/// The anchors that GitHub and GitLab generate for a page's headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for (_, line) in prose_lines(text).into_iter().filter(|(_, line)| line.starts_with('#')) {
        let mut slug = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        slug.retain(|symbol| symbol.is_alphanumeric() || symbol == '-' || symbol == '_');
        let mut anchor = slug.clone();
        let mut repeats = 0;
        while anchors.contains(&anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
        anchors.insert(anchor);
    }
    anchors
}

/// Test data that mentions made-up pages, and the fuzzer's generated inputs.
const EXCLUDED: [&str; 5] = [
    "crates/core/dockerfile/tests",
    "crates/xtask/src/tidy/links.rs",
    "fuzz/corpus",
    "tests/compat/builds/applications",
    "tests/compat/builds/dockerfiles",
];

#[cfg(test)]
mod tests {
    use super::*;

    fn broken_links(name: &str, text: &str) -> Vec<usize> {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("docs")).unwrap();
        let page = "# Don't `stop`, now\n\n## Twice\n\n## Twice\n\n```sh\n# Comment\n```\n";
        std::fs::write(root.path().join("docs/page.md"), page).unwrap();
        std::fs::write(root.path().join(name), text).unwrap();
        check(root.path()).unwrap().iter().map(|finding| finding.line).collect()
    }

    #[test]
    fn links_to_existing_files_and_headings_pass() {
        let text = "# Top\n[a](page.md#dont-stop-now) [`b`](../docs/page.md#twice-1) [c](#top)\n\
                    [d](https://example.com/none.md) `[e](none.md)`\n```\n[f](none.md)\n```\n";
        assert_eq!(broken_links("docs/other.md", text), Vec::<usize>::new());
    }

    #[test]
    fn links_to_missing_files_and_headings_are_found() {
        let text = "[a](none.md)\n[`b`](page.md#twice-2)\n[c](page.md#comment)\n![d](#none)\n";
        assert_eq!(broken_links("docs/other.md", text), [1, 2, 3, 4]);
    }

    #[test]
    fn pages_that_code_mentions_must_exist() {
        let text = "// See docs/page.md#twice.\n// See docs/none.md.\n\"docs/page.md#none\"\n";
        assert_eq!(broken_links("main.rs", text), [2, 3]);
    }
}
