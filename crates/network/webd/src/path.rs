//! The spellings of a path that rules and rewrites work with.

use std::borrow::Cow;

use http::{StatusCode, Uri};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use crate::request::Rejection;

pub(crate) const AMBIGUOUS: Rejection = (StatusCode::BAD_REQUEST, "the path is ambiguous");
const NOT_IN_PATH: &AsciiSet =
    &CONTROLS.add(b' ').add(b'?').add(b'#').add(b'<').add(b'>').add(b'`');

pub(crate) fn decode(path: &str) -> Cow<'_, str> {
    percent_decode_str(path).decode_utf8_lossy()
}

/// Decodes the characters that clients have to escape, and that mean nothing special to a server.
pub(crate) fn readable(path: &str) -> Cow<'_, str> {
    decode_only(path, |byte| !byte.is_ascii() || b" \"<>^`{|}".contains(&byte))
}

/// Returns the path as Traefik reads it: without needless escapes, dot segments or empty segments.
#[must_use]
pub fn canonical(path: &str) -> String {
    let decoded = decode_only(path, |byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte));
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            name => segments.push(name),
        }
    }

    segments.extend(path.ends_with('/').then_some(""));
    format!("/{}", segments.join("/"))
}

/// The escapes that remain are in upper case.
fn decode_only(path: &str, is_wanted: fn(u8) -> bool) -> Cow<'_, str> {
    let Some((start, escapes)) = path.split_once('%') else { return Cow::Borrowed(path) };
    let mut bytes = start.as_bytes().to_vec();
    for piece in escapes.split('%') {
        let (digits, rest) = piece.split_at_checked(2).unwrap_or(("", piece));
        match u8::from_str_radix(digits, 16) {
            Ok(byte) if is_wanted(byte) => bytes.push(byte),
            _ => bytes.extend(format!("%{digits}").to_ascii_uppercase().bytes()),
        }
        bytes.extend_from_slice(rest.as_bytes());
    }
    Cow::Owned(String::from_utf8_lossy(&bytes).into_owned())
}

/// Replaces the path, and keeps the query.
pub(crate) fn with_path(uri: &Uri, path: &str) -> Result<Uri, Rejection> {
    let mut target = String::from("/");
    target.extend(utf8_percent_encode(path.strip_prefix('/').unwrap_or(path), NOT_IN_PATH));
    target.extend(uri.query().into_iter().flat_map(|query| ["?", query]));
    target.parse().map_err(|_| (StatusCode::BAD_REQUEST, "the path is invalid"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_short_path_has_a_stable_canonical_form() {
        let pieces = ["/", ".", "%2e", "%2f", "%25", "61", "é", ";"];
        for number in 0..8_usize.pow(5) {
            let path: String = (0..5).map(|at| pieces[(number >> (3 * at)) % 8]).collect();
            let clean = canonical(&format!("/{path}"));
            assert_eq!(canonical(&clean), clean, "{path}");
            assert!(!clean.contains("//") && !clean.split('/').any(|it| it == ".."), "{path}");
        }
    }
}
