//! Rejects templates that are nested too deeply, before the library parses them.
//!
//! `gtmpl-ng` recurses without a limit for each parenthesis and each `else if`, and a stack
//! overflow aborts the process. The scan must find actions, comments and strings where the
//! library's lexer does.

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NestingError {
    #[error("parentheses are nested more than {PARENTHESES_MAX} deep")]
    Parentheses,
    #[error("blocks and their `else` branches are nested more than {BRANCHES_MAX} deep")]
    Branches,
}

/// Checks only the depth. Other mistakes are left to the parser.
///
/// # Errors
/// Names the limit that `text` exceeds.
pub fn check_nesting(text: &str) -> Result<(), NestingError> {
    // The depth outside each open block. One `end` closes a whole chain of `else if`.
    let mut outer = Vec::new();
    let mut depth = 0;
    let mut rest = text;
    while let Some((_, action)) = rest.split_once("{{") {
        let trimmed = action.strip_prefix('-').and_then(|it| it.strip_prefix(SPACES));
        let action = trimmed.unwrap_or(action);
        if let Some(comment) = action.strip_prefix("/*") {
            rest = comment.split_once("*/").unwrap_or_default().1;
            continue;
        }

        let mut words = action.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_');
        match words.next() {
            Some("block" | "define" | "if" | "range" | "with") => {
                outer.push(depth);
                depth += 1;
            }
            Some("else") => depth += 1,
            Some("end") => depth = outer.pop().unwrap_or_default(),
            _ => {}
        }
        if depth > BRANCHES_MAX {
            return Err(NestingError::Branches);
        }
        rest = check_action(action)?;
    }
    Ok(())
}

/// Returns the text after the action.
fn check_action(action: &str) -> Result<&str, NestingError> {
    let mut depth = 0_usize;
    let mut quote = None;
    let mut chars = action.chars();
    while let Some(c) = chars.next() {
        match (quote, c) {
            (Some('"' | '\''), '\\') => {
                // Unlike Go, the lexer takes a run of backslashes for one.
                chars.find(|c| *c != '\\');
            }
            (Some(open), _) if c == open => quote = None,
            (None, '"' | '\'' | '`') => quote = Some(c),
            (None, '(') if depth == PARENTHESES_MAX => return Err(NestingError::Parentheses),
            (None, '(') => depth += 1,
            (None, ')') => depth = depth.saturating_sub(1),
            (None, '}') if chars.as_str().starts_with('}') => break,
            _ => {}
        }
    }
    Ok(chars.as_str())
}

const SPACES: [char; 4] = [' ', '\t', '\r', '\n'];
const PARENTHESES_MAX: usize = 32;
/// The library executes no deeper branch either.
const BRANCHES_MAX: usize = 100;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TemplateContext;

    fn parentheses(depth: usize) -> String {
        format!("{}1{}", "(".repeat(depth), ")".repeat(depth))
    }

    fn chain(branches: usize) -> String {
        ["{{if 0}}", &"{{- else if 1}}x".repeat(branches - 1), "{{end}}"].concat()
    }

    #[test]
    fn the_limits_are_exact_and_blocks_in_a_row_do_not_add_up() {
        let expand = |text: &str| TemplateContext::sample().expand(text);
        let action = |depth| ["{{", &parentheses(depth), "}}"].concat();
        assert_eq!(expand(&action(PARENTHESES_MAX).repeat(2)).as_deref(), Ok("11"));
        assert_eq!(expand(&chain(BRANCHES_MAX).repeat(2)).as_deref(), Ok("xx"));
        assert_eq!(check_nesting(&action(PARENTHESES_MAX + 1)), Err(NestingError::Parentheses));
        assert_eq!(check_nesting(&chain(BRANCHES_MAX + 1)), Err(NestingError::Branches));
    }

    #[test]
    fn text_strings_and_comments_neither_count_nor_hide_anything() {
        let open = "(".repeat(100);
        for harmless in ["@", "{{\"@\"}}", "{{`@`}}", "{{/*@*/}}", "{{- /*@*/ -}}", "{{1}}@"] {
            assert_eq!(check_nesting(&harmless.replace('@', &open)), Ok(()), "{harmless}");
        }
        for before in [
            "\"{{print ",
            "{{/* \" */}}{{print ",
            "{{print \"}}\" ",
            "{{print '\"' ",
            "{{print `\\` ",
            "{{print \"\\\"}}\" ",
            "{{print \"\\\\\"}}\" ",
        ] {
            let text = [before, &parentheses(100), "}}"].concat();
            assert_eq!(check_nesting(&text), Err(NestingError::Parentheses), "{before}");
        }
    }
}
