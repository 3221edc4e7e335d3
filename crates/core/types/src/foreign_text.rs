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

/// Finds the file error in a message of the form `operation path: error`.
#[must_use]
pub fn file_error(message: &str) -> FaultCause {
    // Users choose the paths and commands, which are quoted or come before the error.
    let mut clauses = message.rsplit(": ");
    let found = clauses.find_map(|clause| {
        let is_stated = |text: &str| {
            let rest = clause.strip_prefix(text);
            rest.is_some_and(|rest| !rest.starts_with(['"', '`', '\'']))
        };
        FILE_ERRORS.iter().find(|(text, _)| is_stated(text))
    });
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
    fn a_file_name_does_not_pass_for_the_error() {
        for (message, cause) in [
            (r#"exec: "x": executable file not found in $PATH"#, FaultCause::FileNotFound),
            ("stat /permission denied: no such file or directory", FaultCause::FileNotFound),
            ("exec /: no such file or directory: permission denied", FaultCause::FileNotAccessible),
            ("exec /no such file or directory: exec format error", FaultCause::Other),
            ("`a: permission denied` is not a valid name", FaultCause::Other),
        ] {
            assert_eq!(file_error(message), cause, "{message}");
        }
    }
}
