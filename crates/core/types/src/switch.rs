//! The words that turn something on or off, in labels, flags and settings alike.

/// Turns off anything that can be turned off, except where the value is the name of a secret, a
/// config, a runtime or a site.
pub const OFF: &str = "off";

/// Parses `true`, `false`, `on` or `off`.
#[must_use]
pub fn parse_switch(text: &str) -> Option<bool> {
    match text {
        "true" | "on" => Some(true),
        "false" | OFF => Some(false),
        _ => None,
    }
}
