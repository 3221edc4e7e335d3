//! Generates the command line reference from the CLI's clap definitions: an index, a page for each
//! top-level command, and their entries in the book's table of contents. It also fills in the
//! tables of labels and limits. `--check` fails if any of these is out of date.

mod limits;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, bail};

use crate::{Mode, cargo, output_of, write_or_check};

pub(crate) fn run(root: &Path, mode: Mode) -> Result<()> {
    update_limits(root, mode)?;
    update(&root.join("docs"), &generate(root, &[])?, mode)?;
    for page in LABEL_PAGES {
        write_or_check(&root.join(page), &generate(root, &[page])?, mode)?;
    }
    Ok(())
}

fn update_limits(root: &Path, mode: Mode) -> Result<()> {
    let path = root.join(LIMITS_PAGE);
    let page =
        std::fs::read_to_string(&path).with_context(|| format!("cannot read {LIMITS_PAGE}"))?;
    let filled = limits::fill(&root.join("crates"), &page)
        .with_context(|| format!("cannot generate {LIMITS_PAGE}"))?;
    write_or_check(&path, &filled, mode)
}

fn generate(root: &Path, arguments: &[&str]) -> Result<String> {
    // Without `--package`, cargo selects the default members, whose features every build shares.
    let mut command = cargo();
    command.args(["run", "--quiet", "--example", "reference"]).args(arguments).current_dir(root);
    output_of(&mut command).context("the reference cannot be generated")
}

/// The text of each top-level command's page, by the command's name.
type Pages = BTreeMap<String, String>;

fn update(docs: &Path, text: &str, mode: Mode) -> Result<()> {
    let (index, pages) = split(text);
    let dir = docs.join("reference/cli");
    write_or_check(&docs.join("reference/cli.md"), &index, mode)?;
    for (name, page) in &pages {
        write_or_check(&dir.join(format!("{name}.md")), page, mode)?;
    }
    remove_stale_pages(&dir, &pages, mode)?;

    let path = docs.join("SUMMARY.md");
    let summary = std::fs::read_to_string(&path)
        .with_context(|| format!("cannot read {}", path.display()))?;
    write_or_check(&path, &with_entries(&summary, &pages)?, mode)
}

/// Returns the index and the pages. In `text`, each command comes before its subcommands.
fn split(text: &str) -> (String, Pages) {
    let mut sections = text.split(HEADING);
    let index = link_commands(sections.next().unwrap_or_default(), text, "cli/");
    let mut pages = Pages::new();
    for section in sections {
        let name = section.split_whitespace().next().unwrap_or_default();
        let page = pages.entry(name.to_owned()).or_default();
        let heading = if page.is_empty() { TITLE } else { HEADING };
        page.push_str(heading);
        page.push_str(&link_commands(section, text, ""));
    }
    (index, pages)
}

/// Links each row of a table of commands to that command's section, on a page in `dir`.
fn link_commands(section: &str, text: &str, dir: &str) -> String {
    let link = |line: &str| {
        let (command, rest) = line.strip_prefix("| `shoal ")?.split_once('`')?;
        let target = match command.split_once(' ') {
            None => format!("{command}.md"),
            Some(_) if text.contains(&format!("{HEADING}{command}\n")) => {
                format!("#shoal-{}", command.replace(' ', "-"))
            }
            // Most commands for containers are only described at the top level.
            Some((_, name)) => format!("{name}.md"),
        };
        Some(format!("| [`shoal {command}`]({dir}{target}){rest}"))
    };
    let lines = section.split_inclusive('\n');
    lines.map(|line| link(line).unwrap_or_else(|| line.to_owned())).collect()
}

fn remove_stale_pages(dir: &Path, pages: &Pages, mode: Mode) -> Result<()> {
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".md"));
        if name.is_none_or(|name| pages.contains_key(name)) {
            continue;
        }

        if mode == Mode::Check {
            bail!("{} describes no command: run the same command without --check", path.display());
        }
        std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        println!("removed {}", path.display());
    }
    Ok(())
}

/// Replaces the entries that are nested below the index in the table of contents.
fn with_entries(summary: &str, pages: &Pages) -> Result<String> {
    let (before, after) =
        summary.split_once(INDEX_LINK).context("SUMMARY.md has no entry for reference/cli.md")?;
    let entries: Vec<String> =
        pages.keys().map(|name| format!("  - [shoal {name}](reference/cli/{name}.md)\n")).collect();
    let rest: String =
        after.split_inclusive('\n').skip_while(|line| line.starts_with("  - ")).collect();
    Ok(format!("{before}{INDEX_LINK}{}{rest}", entries.concat()))
}

const LABEL_PAGES: [&str; 2] = ["docs/reference/labels.md", "docs/contributing/internal-labels.md"];
const LIMITS_PAGE: &str = "docs/reference/limits.md";
const HEADING: &str = "\n## shoal ";
const TITLE: &str = "<!-- Generated by `cargo xtask docs`. Do not edit. -->\n\n# shoal ";
const INDEX_LINK: &str = "(reference/cli.md)\n";

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "## shoal\n| `shoal run` |\n\n## shoal run\n\n## shoal container\n\
                        | `shoal container ls` |\n| `shoal container run` |\n\n\
                        ## shoal container ls\n";

    #[test]
    fn tables_link_to_the_section_of_each_command() {
        let (index, pages) = split(TEXT);

        assert_eq!(index, "## shoal\n| [`shoal run`](cli/run.md) |\n");
        assert_eq!(pages["run"], format!("{TITLE}run\n"));
        for part in ["ls`](#shoal-container-ls)", "run`](run.md)", "\n## shoal container ls\n"] {
            assert!(pages["container"].contains(part), "{part}");
        }
    }

    #[test]
    fn a_removed_command_loses_its_page_and_its_entry() {
        let docs = tempfile::tempdir().unwrap();
        let summary = docs.path().join("SUMMARY.md");
        let stale = docs.path().join("reference/cli/old.md");
        std::fs::write(&summary, "- [CLI](reference/cli.md)\n- [A](a.md)\n").unwrap();
        update(docs.path(), &format!("{TEXT}{HEADING}old\n"), Mode::Write).unwrap();

        update(docs.path(), TEXT, Mode::Check).unwrap_err();
        assert!(stale.exists());

        update(docs.path(), TEXT, Mode::Write).unwrap();
        update(docs.path(), TEXT, Mode::Check).unwrap();
        assert!(!stale.exists());
        assert_eq!(
            std::fs::read_to_string(summary).unwrap(),
            "- [CLI](reference/cli.md)\n  - [shoal container](reference/cli/container.md)\n  \
             - [shoal run](reference/cli/run.md)\n- [A](a.md)\n"
        );
    }
}
