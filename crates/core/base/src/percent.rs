//! Percent-encoding for URL paths and queries.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// Everything but the unreserved characters of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Encodes `text` for use as a path segment or query value.
#[must_use]
pub fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Decodes `text`. Malformed escapes are kept, and so is the whole text if the result is not UTF-8.
#[must_use]
pub fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8().map_or_else(|_| text.to_owned(), Cow::into_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unreserved_characters_stay_unescaped() {
        assert_eq!(percent_encode("a-_.~ /+%é"), "a-_.~%20%2F%2B%25%C3%A9");
        assert_eq!(percent_decode("a-_.~%20%2f+%25%C3%A9"), "a-_.~ /+%é");
    }

    #[test]
    fn malformed_input_is_returned_unchanged() {
        for text in ["100%", "%2", "%zz", "%20%ff", "%é"] {
            assert_eq!(percent_decode(text), text);
        }
    }
}
