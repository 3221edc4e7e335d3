//! Decides whether a reference that a user wrote is an image's name, its ID, or possibly both.
//!
//! A full ID is never treated as a name.

use interfaces::runtime::RuntimeError;
use registry::parse_name;
use types::ImageName;

/// An image reference: a name, or an ID prefix that could also be a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReferenceMeaning {
    /// `sha256:…` of a configuration, or at least [`SHORT_ID_MIN`] of its first digits; these may
    /// also be a name.
    IdOrName {
        id_prefix: String,
        name: Option<ImageName>,
    },
    Name(ImageName),
}

/// Parses a name or an ID.
pub(crate) fn parse_wanted(text: &str) -> Result<ReferenceMeaning, RuntimeError> {
    let hex = text.strip_prefix("sha256:").unwrap_or(text);
    let is_hex = !hex.is_empty() && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    if is_hex && (SHORT_ID_MIN..=64).contains(&hex.len()) {
        let name = if hex.len() == text.len() { parse_name(text).ok() } else { None };
        return Ok(ReferenceMeaning::IdOrName { id_prefix: format!("sha256:{hex}"), name });
    }
    parse_name(text).map(ReferenceMeaning::Name)
}

/// Shorter hexadecimal strings are treated as names.
const SHORT_ID_MIN: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_may_be_short() {
        let wanted = parse_wanted("deadbeef").unwrap();
        assert!(matches!(wanted, ReferenceMeaning::IdOrName { id_prefix, name: Some(_) }
            if id_prefix == "sha256:deadbeef"));
        assert!(matches!(parse_wanted("abc").unwrap(), ReferenceMeaning::Name(_)));
        let full = format!("sha256:{}", "0".repeat(64));
        assert!(matches!(
            parse_wanted(&full).unwrap(),
            ReferenceMeaning::IdOrName { name: None, .. }
        ));
    }
}
