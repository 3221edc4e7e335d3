//! Splits a Dockerfile into logical lines, handling parser directives, comments, continuations and
//! heredocs.
//!
//! Heredocs keep their exact bytes, including carriage returns.

use std::collections::BTreeMap;
use std::str::SplitInclusive;

use crate::error::{DockerfileError, LineRange};
use crate::expand::split_words;
use crate::flags::Flags;

/// One instruction with its continuations joined.
#[derive(Clone, Debug)]
pub(crate) struct LogicalLine {
    pub(crate) text: String,
    pub(crate) heredocs: Vec<Heredoc>,
    pub(crate) lines: LineRange,
    /// Comments directly above it, without their `#`.
    pub(crate) comments: Vec<String>,
    pub(crate) has_empty_continuation: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Heredoc {
    pub(crate) name: String,
    pub(crate) content: String,
    /// Its name has no quotes.
    pub(crate) expands: bool,
    strips_tabs: bool,
}

/// The comments at the top of a file that steer the parser.
#[derive(Clone, Debug, Default)]
pub(crate) struct Directives(BTreeMap<String, (String, LineRange)>);

impl Directives {
    pub(crate) fn parse(text: &str) -> Result<Self, DockerfileError> {
        let mut found = BTreeMap::new();
        for (before, line) in (0..).zip(text.lines()) {
            let pair = line.trim().strip_prefix('#').and_then(|rest| rest.split_once('='));
            let Some((name, value)) = pair else { break };
            let name = name.trim().to_lowercase();
            let value = value.trim();
            if value.is_empty() || !["syntax", "escape", "check"].contains(&name.as_str()) {
                break;
            }
            let wrong = |message: String| Err(LineRange::one(before).error(message));
            if found.contains_key(&name) {
                return wrong(format!("only one {name} parser directive can be used"));
            }
            if name == "escape" && value != "`" && value != "\\" {
                return wrong(format!("invalid escape token '{value}' does not match ` or \\"));
            }
            found.insert(name, (value.to_owned(), LineRange::one(before + 1)));
        }
        Ok(Self(found))
    }

    pub(crate) fn get(&self, name: &str) -> Option<(&str, LineRange)> {
        self.0.get(name).map(|(value, lines)| (value.as_str(), *lines))
    }

    pub(crate) fn escape(&self) -> char {
        self.get("escape").and_then(|(value, _)| value.chars().next()).unwrap_or('\\')
    }
}

impl Heredoc {
    /// Reads a word such as `<<-"EOF"`; the content is still empty.
    pub(crate) fn opened_by(word: &str) -> Option<Self> {
        let rest = word.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix("<<")?;
        let written = rest.strip_prefix('-').unwrap_or(rest).trim_start();
        let name = written.replace(['"', '\'', '\\'], "");
        let expands = !written.contains(['"', '\'']);
        let strips_tabs = rest.starts_with('-');
        let is_name = !name.is_empty() && !name.contains('<');
        is_name.then(|| Self { name, content: String::new(), expands, strips_tabs })
    }

    /// The content as a shell would pass it on.
    pub(crate) fn body(&self) -> String {
        self.content.split_inclusive('\n').map(|line| self.unindented(line)).collect()
    }

    fn unindented<'a>(&self, line: &'a str) -> &'a str {
        if self.strips_tabs { line.trim_start_matches('\t') } else { line }
    }
}

/// A command with its heredocs, as it was written.
pub(crate) fn with_heredocs(command: &str, heredocs: &[Heredoc]) -> String {
    let bodies = heredocs.iter().map(|item| format!("\n{}{}", item.content, item.name));
    std::iter::once(command.to_owned()).chain(bodies).collect()
}

/// Joins `<<` to the name behind it, as a shell reads `<< EOF`.
pub(crate) fn join_heredoc_words<'a>(words: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let mut all: Vec<String> = Vec::new();
    for word in words {
        match all.last_mut().filter(|last| matches!(last.as_str(), "<<" | "<<-")) {
            Some(last) => *last = format!("{last} {word}"),
            None => all.push(word.to_owned()),
        }
    }
    all
}

pub(crate) fn first_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(|c: char| c.is_ascii_whitespace()).unwrap_or((text, ""));
    (word, rest.trim())
}

pub(crate) fn split(
    text: &str,
    directives: &Directives,
) -> Result<Vec<LogicalLine>, DockerfileError> {
    let mut reader =
        Reader { rest: text.split_inclusive('\n'), number: 0, escape: directives.escape() };
    let mut all = Vec::new();
    let mut comments = Vec::new();
    while let Some(line) = reader.next()? {
        match line.trim().strip_prefix('#') {
            Some(_) if reader.number as usize <= directives.0.len() => {}
            Some(comment) if !comment.is_empty() => comments.push(comment.trim().to_owned()),
            None if !line.trim().is_empty() => {
                all.push(reader.instruction(line, std::mem::take(&mut comments))?);
            }
            _ => comments.clear(),
        }
        if all.len() > INSTRUCTIONS_MAX {
            return Err(
                format!("the Dockerfile has more than {INSTRUCTIONS_MAX} instructions").into()
            );
        }
    }
    all.retain(|line| !line.text.is_empty());
    Ok(all)
}

struct Reader<'a> {
    rest: SplitInclusive<'a, char>,
    /// The number of the last line read.
    number: u32,
    escape: char,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<Option<&'a str>, DockerfileError> {
        let line = self.rest.next();
        if line.is_some_and(|line| line.len() > LINE_BYTES_MAX) {
            let message =
                format!("dockerfile line greater than max allowed size of {LINE_BYTES_MAX}");
            return Err(LineRange::one(self.number).error(message));
        }
        self.number += u32::from(line.is_some());
        Ok(line)
    }

    fn instruction(
        &mut self,
        line: &str,
        comments: Vec<String>,
    ) -> Result<LogicalLine, DockerfileError> {
        let first = self.number;
        let mut text = String::new();
        let mut has_empty_continuation = false;
        let mut goes_on = self.append(&mut text, line);
        while goes_on && let Some(line) = self.next()? {
            match line.trim() {
                "" => has_empty_continuation = true,
                comment if comment.starts_with('#') => {}
                _ => goes_on = self.append(&mut text, line),
            }
        }
        let text = text.trim().to_owned();
        let mut heredocs = opened_heredocs(&text, self.escape);
        for heredoc in &mut heredocs {
            loop {
                let open = LineRange { first, last: self.number };
                let line = self.next()?.ok_or_else(|| open.error("unterminated heredoc"))?;
                if heredoc.unindented(line).trim_end_matches(['\r', '\n']) == heredoc.name {
                    break;
                }
                heredoc.content.push_str(line);
            }
        }
        let lines = LineRange { first, last: self.number };
        Ok(LogicalLine { text, heredocs, lines, comments, has_empty_continuation })
    }

    /// Returns `true` if the next line continues this one.
    fn append(&self, text: &mut String, line: &str) -> bool {
        let line = line.trim_end_matches(['\r', '\n']);
        let cut = line.trim_end_matches([' ', '\t']).strip_suffix(self.escape);
        let cut = cut.filter(|cut| !cut.ends_with(self.escape));
        text.push_str(cut.unwrap_or(line));
        cut.is_some()
    }
}

fn opened_heredocs(text: &str, escape: char) -> Vec<Heredoc> {
    let (keyword, rest) = match first_word(text) {
        (keyword, rest) if keyword.eq_ignore_ascii_case("ONBUILD") => first_word(rest),
        plain => plain,
    };
    if !["RUN", "COPY", "ADD"].iter().any(|known| known.eq_ignore_ascii_case(keyword)) {
        return Vec::new();
    }
    let words = join_heredoc_words(split_words(Flags::split(rest, escape).1, '\\'));
    words.iter().filter_map(|word| Heredoc::opened_by(word)).collect()
}

/// BuildKit's limit.
const LINE_BYTES_MAX: usize = 65_535;
const INSTRUCTIONS_MAX: usize = 10_000;
