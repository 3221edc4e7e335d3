//! Chooses the log lines that a diagnosis quotes.
//!
//! The choice only affects which evidence comes first. The cause and the next step never depend on
//! what a process has printed.

pub(super) struct LogExcerpt {
    /// The line that most likely says why the process exited.
    pub decisive: Option<String>,
    /// The lines next to it, or else the last ones.
    pub context: Vec<String>,
}

/// `has_cause` is `false` if the process was stopped from outside, so that no line is decisive.
pub(super) fn excerpt(lines: &[String], has_cause: bool) -> LogExcerpt {
    let mut lines = Vec::from_iter(lines.iter().map(|line| plain(line)));
    lines.retain(|line| line.chars().any(char::is_alphanumeric));

    let position = decisive_position(&lines).filter(|_| has_cause);
    let after = position.map(|at| lines.split_off(at + 1)).unwrap_or_default();
    let decisive = position.and_then(|_| lines.pop()).map(|line| line.trim().to_owned());
    // Lines from both sides would hide that one is missing between them.
    let mut context = after;
    if context.is_empty() {
        let last_lines = lines.len().saturating_sub(CONTEXT_LINES_MAX);
        let first = decisive.as_deref().and_then(|line| first_error(&lines, line));
        context = lines.split_off(first.map_or(last_lines, |at| at.min(last_lines)));
    }
    context.truncate(CONTEXT_LINES_MAX);
    LogExcerpt { decisive, context }
}

/// A tool's last error may only say that it has given up. For example, `pgbench` prints the cause,
/// then its statistics, and then `pgbench: error: Run was aborted`.
fn first_error(lines: &[String], last: &str) -> Option<usize> {
    let (tool, _) = last.split_once(": error: ")?;
    let prefix = format!("{tool}: error: ");
    lines.iter().position(|line| line.starts_with(&prefix))
}

/// An error is often followed by an indented stack trace, a usage text or a farewell.
fn decisive_position(lines: &[String]) -> Option<usize> {
    let lines = Vec::from_iter(lines.iter().map(|line| line.to_lowercase()));
    // A usage text comes after the error, unless another line is marked as one.
    let usage = lines.iter().rposition(|line| line.starts_with("usage:"));
    let usage = usage.filter(|&at| at > 0 && !lines[at..].iter().any(|it| it.contains("error: ")));
    let lines = &lines[..usage.unwrap_or(lines.len())];

    let outer = || lines.iter().enumerate().rev().filter(|(_, line)| !line.starts_with(' '));
    let is_error = |line: &str| ERROR_WORDS.iter().any(|word| line.contains(word));
    // A process may have recovered from an error long before it exited.
    let error = outer().take(OUTER_LINES_MAX).find(|(_, line)| is_error(line));
    error.or_else(|| outer().next()).map(|(at, _)| at).or(lines.len().checked_sub(1))
}

/// Removes colors and other control characters, and shortens the line.
fn plain(line: &str) -> String {
    let mut parts = line.split("\x1b[");
    let first = parts.next().unwrap_or_default();
    let is_final = |c: char| c.is_ascii_alphabetic();
    let rest = parts.map(|part| part.split_once(is_final).map_or(part, |(_, text)| text));
    let text = String::from_iter([first].into_iter().chain(rest)).replace(char::is_control, " ");

    let text = text.trim_end();
    match text.char_indices().nth(LINE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

const CONTEXT_LINES_MAX: usize = 5;
/// Enough for the function names in the stack trace of a Go panic, which aren't indented.
const OUTER_LINES_MAX: usize = 10;
const LINE_CHARS_MAX: usize = 300;
const ERROR_WORDS: [&str; 22] = [
    "error",
    "fatal",
    "panic:",
    "panicked",
    "exception",
    "emerg",
    "failed",
    "failure",
    "must be",
    "cannot",
    "can't",
    "could not",
    "unable",
    "denied",
    "refused",
    "not found",
    "no such",
    "not set",
    "missing",
    "invalid",
    "unknown",
    "required",
];

#[cfg(test)]
mod tests {
    use super::*;

    fn of(log: &str) -> LogExcerpt {
        excerpt(&Vec::from_iter(log.lines().map(str::to_owned)), true)
    }

    #[test]
    fn the_error_is_found_among_traces_and_farewells() {
        for (log, expected) in [
            ("starting\nDB_URL is empty\n\n", "DB_URL is empty"),
            ("Traceback:\n  File \"a.py\"\n    raise error\nKeyError: 'DB'", "KeyError: 'DB'"),
            ("Error: no module x\n    at load (a.js)\n}\n\nNode.js v22", "Error: no module x"),
            ("panic: nil map\n\ngoroutine 1:\nmain.main()\n\t/a.go:3", "panic: nil map"),
            ("\x1b[1;31mFATAL\x1b[0m no\x07key\r\nbye", "FATAL no key"),
            ("bad flag -x\nUsage: app\nErrors go to stderr.", "bad flag -x"),
            ("up\nusage: app\napp: error: no -x", "app: error: no -x"),
            ("  only indented", "only indented"),
        ] {
            assert_eq!(of(log).decisive.as_deref(), Some(expected));
        }
        assert_eq!(of("\n---\n").decisive, None);
    }

    #[test]
    fn a_tools_first_error_is_quoted_beside_its_last() {
        let found =
            of(&format!("db: error: no table\n{}db: error: aborted", "total: 0\n".repeat(9)));
        assert_eq!(found.decisive.as_deref(), Some("db: error: aborted"));
        assert_eq!(found.context[0], "db: error: no table");
    }

    #[test]
    fn any_log_gives_a_short_and_printable_excerpt_without_repeats() {
        let parts = ["\x1b[", "\x1b", "31m", "é", "\t", " ", "error", "\r", "\n", &"x".repeat(200)];
        let mut ids = base::IdGenerator::new(110);
        for _ in 0..500 {
            let bytes = [ids.generate().to_bytes(), ids.generate().to_bytes()].concat();
            let log = String::from_iter(bytes.iter().map(|it| parts[usize::from(*it) % 10]));
            let LogExcerpt { decisive, context } = of(&log);

            assert!(context.len() <= CONTEXT_LINES_MAX, "{log:?}");
            assert!(decisive.iter().chain(&context).count() <= log.lines().count(), "{log:?}");
            for line in decisive.iter().chain(&context) {
                assert!(!line.contains(char::is_control), "{log:?}");
                assert!(line.chars().count() <= LINE_CHARS_MAX + 1, "{log:?}");
            }
        }
    }
}
