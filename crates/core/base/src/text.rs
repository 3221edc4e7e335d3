//! Decodes text files by their byte order mark and unifies their line ends, so that a file reads
//! the same whichever editor saved it.

use encoding_rs::UTF_8;

/// The file is neither UTF-8 nor UTF-16.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("is not text: save it as UTF-8")]
pub struct EncodingError;

/// A carriage return is either a line end or part of a value, and a guess could lose a variable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("has a carriage return inside line {line}: save it with only LF or CRLF line ends")]
pub struct LineEndError {
    pub line: usize,
}

/// Reads a text input: any encoding that editors save, and any line ends, which become LF. In a
/// file with LF line ends, a CR inside a line stays.
///
/// # Errors
/// The bytes aren't text.
pub fn decode_text(bytes: &[u8]) -> Result<String, EncodingError> {
    decode_verbatim(bytes).map(|text| unify_line_ends(&text))
}

/// Like [`decode_text`], for a file that can't contain NUL. That character means UTF-32, or UTF-16
/// without a byte order mark, and parsers would take it for the end of the file.
///
/// # Errors
/// The file isn't such a text.
pub fn decode_document(bytes: &[u8]) -> Result<String, EncodingError> {
    decode_text(bytes).ok().filter(|text| !text.contains('\0')).ok_or(EncodingError)
}

/// Like [`decode_text`], for files that Docker never rejects: old Dockerfiles and CA bundles have
/// comments in Latin-1. CRLF stays, because a heredoc copies its line ends into the image.
#[must_use]
pub fn decode_lossy(bytes: &[u8]) -> String {
    let text = UTF_8.decode(bytes).0;
    if has_lf_line_ends(&text) { text.into_owned() } else { unify_line_ends(&text) }
}

/// Only decodes, for a value in which every character counts, such as a password.
///
/// # Errors
/// The bytes aren't text.
pub fn decode_verbatim(bytes: &[u8]) -> Result<String, EncodingError> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    if is_malformed { Err(EncodingError) } else { Ok(text.into_owned()) }
}

/// Converts CRLF and CR line ends to LF, for a format in which a CR has no other meaning.
///
/// # Errors
/// The text has LF line ends, and a CR inside a line.
pub fn with_unix_line_ends(text: &str) -> Result<String, LineEndError> {
    let text = unify_line_ends(text);
    match text.split('\n').position(|line| line.contains('\r')) {
        Some(index) => Err(LineEndError { line: index + 1 }),
        None => Ok(text),
    }
}

fn unify_line_ends(text: &str) -> String {
    if !has_lf_line_ends(text) {
        return text.replace("\r\n", "\n").replace('\r', "\n");
    }
    Vec::from_iter(text.split('\n').map(|line| line.trim_matches('\r'))).join("\n")
}

/// Tools that only know LF, such as SOPS, append one to a file with CR line ends.
fn has_lf_line_ends(text: &str) -> bool {
    text.trim_end().contains('\n')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_reads_the_same_however_it_was_saved() {
        let text = "GRÖSSE=1\r\n";
        let wide = |mark: [u8; 2], write: fn(u16) -> [u8; 2]| {
            mark.into_iter().chain(text.encode_utf16().flat_map(write)).collect::<Vec<u8>>()
        };
        for saved in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            wide([0xff, 0xfe], u16::to_le_bytes),
            wide([0xfe, 0xff], u16::to_be_bytes),
        ] {
            assert_eq!(decode_text(&saved), Ok("GRÖSSE=1\n".to_owned()));
            assert_eq!(decode_verbatim(&saved), Ok(text.to_owned()));
        }
        for wrong in [&b"a\xffb"[..], b"\xff\xfea", b"\xfe\xff\xd8\x00"] {
            assert_eq!(decode_text(wrong), Err(EncodingError));
        }
    }

    #[test]
    fn a_build_file_with_lf_line_ends_keeps_every_carriage_return() {
        for text in ["FROM a\nRUN echo a\rb\n", "FROM a\r\nCOPY <<E /a\r\nb\r\nE\r\n"] {
            assert_eq!(decode_lossy(text.as_bytes()), text);
        }
        assert_eq!(decode_lossy(b"# \xe4\rFROM a\r"), "# \u{fffd}\nFROM a\n");
    }

    #[test]
    fn a_wide_encoding_that_cannot_be_recognized_is_rejected() {
        for wrong in [&b"A\0=\0"[..], b"\0A\0=", b"\xff\xfe\0\0A\0\0\0"] {
            assert_eq!(decode_document(wrong), Err(EncodingError));
        }
    }

    #[test]
    fn generated_lines_survive_every_line_end() {
        let mut random = crate::IdGenerator::new(1);
        for _ in 0..500 {
            let count = 1 + random.random_below(5);
            let mut line = |_| ["# note", "A=1", "B= "][random.random_below(3) as usize];
            let lines: Vec<&str> = (0..count).map(&mut line).collect();
            for end in ["\n", "\r\n", "\r"] {
                let saved = lines.join(end) + end;
                let expected = lines.join("\n") + "\n";
                assert_eq!(with_unix_line_ends(&saved).as_ref(), Ok(&expected), "{end:?}");
                assert_eq!(decode_text(saved.as_bytes()), Ok(expected), "{end:?}");
                assert_eq!(Vec::from_iter(decode_lossy(saved.as_bytes()).lines()), lines);
            }
        }
        assert_eq!(with_unix_line_ends("A=1\n# note\rB=2\n"), Err(LineEndError { line: 2 }));
    }
}
