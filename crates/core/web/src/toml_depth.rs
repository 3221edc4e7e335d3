//! Measures how deeply a TOML document is nested, without building it.
//!
//! The `toml` crate limits the depth of inline tables and the length of dotted keys separately. The
//! two multiply to thousands of levels, which overflow the stack.

use toml_parser::Source;
use toml_parser::lexer::TokenKind;

/// Counts the brackets and dots that lead to the deepest value. A table header counts on its own.
pub(crate) fn toml_depth(text: &str) -> usize {
    // The depth just inside each open bracket.
    let mut open = Vec::new();
    let mut depth = 0;
    let mut deepest = 0;
    for token in Source::new(text).lex() {
        match token.kind() {
            TokenKind::Dot => depth += 1,
            TokenKind::LeftCurlyBracket | TokenKind::LeftSquareBracket => {
                depth += 1;
                open.push(depth);
            }
            TokenKind::RightCurlyBracket | TokenKind::RightSquareBracket => {
                depth = open.pop().unwrap_or_default();
            }
            TokenKind::Comma => depth = open.last().copied().unwrap_or_default(),
            TokenKind::Newline if open.is_empty() => depth = 0,
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}
