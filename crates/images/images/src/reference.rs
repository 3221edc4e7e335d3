//! Decides whether a reference that a user wrote is an image's name, its ID, or possibly both.
//!
//! A full ID is never treated as a name.

use registry::parse_image_name;
use types::ImageName;

use crate::error::ImageError;

/// An image reference: a name, or an ID prefix that could also be a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ParsedReference {
    /// The `sha256:…` of a configuration, or a prefix of at least [`SHORT_ID_MIN`] digits. A prefix
    /// can also be a name.
    IdOrName {
        id_prefix: String,
        name: Option<ImageName>,
    },
    Name(ImageName),
}

/// Parses a name or an ID.
pub(crate) fn parse_reference(text: &str) -> Result<ParsedReference, ImageError> {
    let hex = text.strip_prefix("sha256:").unwrap_or(text);
    let is_hex = !hex.is_empty() && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    if is_hex && (SHORT_ID_MIN..=64).contains(&hex.len()) {
        let name = if hex.len() == text.len() { parse_image_name(text).ok() } else { None };
        return Ok(ParsedReference::IdOrName { id_prefix: format!("sha256:{hex}"), name });
    }
    Ok(ParsedReference::Name(parse_image_name(text)?))
}

/// Shorter hexadecimal strings are treated as names.
const SHORT_ID_MIN: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_may_be_short() {
        let wanted = parse_reference("deadbeef").unwrap();
        assert!(matches!(wanted, ParsedReference::IdOrName { id_prefix, name: Some(_) }
            if id_prefix == "sha256:deadbeef"));
        assert!(matches!(parse_reference("abc").unwrap(), ParsedReference::Name(_)));
        let full = format!("sha256:{}", "0".repeat(64));
        assert!(matches!(
            parse_reference(&full).unwrap(),
            ParsedReference::IdOrName { name: None, .. }
        ));
    }
}
