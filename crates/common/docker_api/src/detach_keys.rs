//! Parses Docker's notation for detach keys, for both the daemon and the CLI.

pub const DEFAULT: &str = "ctrl-p,ctrl-q";

/// The bytes that a terminal sends for `text`. An empty text means the default.
///
/// # Errors
/// The first word that is not a key.
pub fn parse(text: &str) -> Result<Vec<u8>, &str> {
    let text = if text.is_empty() { DEFAULT } else { text };
    text.split(',').map(|key| byte(key).ok_or(key)).collect()
}

fn byte(key: &str) -> Option<u8> {
    match (key.as_bytes(), key.strip_prefix("ctrl-").map(str::as_bytes)) {
        ([plain], _) => Some(*plain),
        (_, Some([letter @ (b'a'..=b'z' | b'@' | b'['..=b'_')])) => Some(letter & 0x1f),
        _ => None,
    }
}
