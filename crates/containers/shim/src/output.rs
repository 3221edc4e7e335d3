//! Reads a process's output from a pipe, or from the master side of a terminal.

use std::io::{self, Read};

/// Reads like [`Read::read`], but returns 0 at the end of a terminal's output too.
///
/// A terminal fails with `EIO` once its last user has closed it. Linux looks for output first and
/// checks for that close afterwards, so it misses whatever a process writes in between before it
/// exits. A second read starts after the close, and therefore finds all of the output.
pub fn read_output(source: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    for _ in 0..2 {
        match source.read(buffer) {
            Err(error) if error.raw_os_error() == Some(libc::EIO) => {}
            result => return result,
        }
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Returns each text in turn, and fails with `EIO` for `None` and at the end.
    struct Terminal(VecDeque<Option<&'static str>>);

    impl Read for Terminal {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            match self.0.pop_front().flatten() {
                Some(text) => text.as_bytes().read(buffer),
                None => Err(io::Error::from_raw_os_error(libc::EIO)),
            }
        }
    }

    #[test]
    fn output_that_races_with_the_close_of_a_terminal_is_read() {
        let mut terminal = Terminal([Some("one "), None, Some("two "), Some("three")].into());
        let mut buffer = [0; 16];
        let mut output = Vec::new();
        while let count @ 1.. = read_output(&mut terminal, &mut buffer).unwrap() {
            output.extend_from_slice(&buffer[..count]);
        }
        assert_eq!(output, b"one two three");
    }
}
