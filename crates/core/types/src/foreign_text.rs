//! Classifies failures whose wording Docker or the C library defines.
//!
//! Plugins, hooks and helper programs report nothing but text, and Docker defines the exit code of
//! a failed `run` by the system error in the message. Such text is classified once, where it
//! enters a typed error.

use crate::FaultCause;

/// `true` if another program's output has the C library's text for a full disk.
#[must_use]
pub fn reports_full_disk(output: &str) -> bool {
    output.contains("No space left on device")
}

/// Finds the file error in a message, by the rule of Docker's CLI. The text may be anywhere,
/// because plugins and hooks wrap it in their own ways.
#[must_use]
pub fn file_error(message: &str) -> FaultCause {
    let found = FILE_ERRORS.iter().find(|(text, _)| message.contains(text));
    found.map_or(FaultCause::Other, |(_, cause)| *cause)
}

const FILE_ERRORS: [(&str, FaultCause); 4] = [
    ("executable file not found", FaultCause::FileNotFound),
    ("no such file or directory", FaultCause::FileNotFound),
    ("permission denied", FaultCause::FileNotAccessible),
    ("is a directory", FaultCause::FileNotAccessible),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_errors_are_found_as_dockers_cli_finds_them() {
        for (message, cause) in [
            (r#"exec: "x": executable file not found in $PATH"#, FaultCause::FileNotFound),
            ("stat /permission denied: no such file or directory", FaultCause::FileNotFound),
            ("mount failed (permission denied)", FaultCause::FileNotAccessible),
            ("/x is a directory", FaultCause::FileNotAccessible),
            ("exec /x: exec format error", FaultCause::Other),
        ] {
            assert_eq!(file_error(message), cause, "{message}");
        }
    }
}
