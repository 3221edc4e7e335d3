//! The regular expression of a log search.
//!
//! Most lines never have to be decoded, because the files can be searched for the start of a match
//! as they are. For example, `error "(a|b)` needs a line with `error \"a` or `error \"b`.

use regex::bytes::{Regex, RegexBuilder};
use regex_syntax::hir::literal::Extractor;
use types::Fault;

const PATTERN_BYTES_MAX: usize = 1_024;
const COMPILED_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Debug)]
pub struct LogPattern {
    text: Regex,
    /// Matches in the encoded form of every line that `text` matches.
    encoded: Option<Regex>,
}

impl LogPattern {
    /// # Errors
    /// Says what is wrong with the pattern.
    pub fn new(pattern: &str) -> Result<Self, Fault> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(Fault::invalid(
                "grep",
                format!("may have at most {PATTERN_BYTES_MAX} bytes"),
            ));
        }
        let text = compile(pattern).map_err(|error| {
            let error = error.to_string();
            let reason = error.rsplit("error: ").next().unwrap_or_default();
            Fault::invalid("grep", format!("is no valid regular expression: {reason}"))
                .hint(r"to search for a character such as ( or [, put \ before it")
        })?;
        Ok(Self { text, encoded: encoded_starts(pattern) })
    }

    pub(crate) fn matches(&self, line: &[u8]) -> bool {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        self.text.is_match(line.strip_suffix(b"\r").unwrap_or(line))
    }

    /// Returns an offset in the first encoded line from `start` on that may match.
    pub(crate) fn candidate(&self, block: &[u8], start: usize) -> usize {
        let find = |encoded: &Regex| encoded.find_at(block, start).map(|found| found.start());
        self.encoded.as_ref().map_or(start, |encoded| find(encoded).unwrap_or(usize::MAX))
    }
}

fn compile(pattern: &str) -> Result<Regex, regex::Error> {
    RegexBuilder::new(pattern).unicode(false).size_limit(COMPILED_BYTES_MAX).build()
}

fn encoded_starts(pattern: &str) -> Option<Regex> {
    let mut parser = regex_syntax::ParserBuilder::new().unicode(false).utf8(false).build();
    let starts = Extractor::new().extract(&parser.parse(pattern).ok()?);
    let encode = |literal: &regex_syntax::hir::literal::Literal| {
        let mut encoded = Vec::new();
        shim::logfile::escape(&mut encoded, literal.as_bytes());
        String::from_iter(encoded.iter().map(|byte| format!("\\x{byte:02x}")))
    };
    compile(&Vec::from_iter(starts.literals()?.iter().map(encode)).join("|")).ok()
}
