//! Decodes text files by their byte order mark and unifies their line ends, so that a file reads
//! the same whichever editor saved it.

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

/// Decodes a text file and strips its byte order mark.
///
/// # Errors
/// When it is something else.
pub fn decode_text(bytes: &[u8]) -> Result<String, EncodingError> {
    let wide = |bytes: &[u8], read: fn([u8; 2]) -> u16| {
        let (units, rest) = bytes.as_chunks::<2>();
        let text = String::from_utf16(&units.iter().map(|unit| read(*unit)).collect::<Vec<_>>());
        text.ok().filter(|_| rest.is_empty()).ok_or(EncodingError)
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => wide(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => wide(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
            std::str::from_utf8(rest).map(str::to_owned).map_err(|_| EncodingError)
        }
    }
}

/// Like [`decode_text`], for a file that can't contain NUL. That character means UTF-32, or UTF-16
/// without a byte order mark, and parsers would take it for the end of the file.
///
/// # Errors
/// The file isn't such a text.
pub fn decode_document(bytes: &[u8]) -> Result<String, EncodingError> {
    decode_text(bytes).ok().filter(|text| !text.contains('\0')).ok_or(EncodingError)
}

/// Converts CRLF and CR line ends to LF.
///
/// # Errors
/// The text has LF line ends, and a CR inside a line.
pub fn with_unix_line_ends(text: &str) -> Result<String, LineEndError> {
    // Tools that only know LF, such as SOPS, append one to a file with CR line ends.
    if !text.trim_end().contains('\n') {
        return Ok(text.replace("\r\n", "\n").replace('\r', "\n"));
    }

    let lines: Vec<&str> = text.split('\n').map(|line| line.trim_matches('\r')).collect();
    match lines.iter().position(|line| line.contains('\r')) {
        Some(index) => Err(LineEndError { line: index + 1 }),
        None => Ok(lines.join("\n")),
    }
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
            assert_eq!(decode_text(&saved), Ok(text.to_owned()));
        }
        for wrong in [&b"a\xffb"[..], b"\xff\xfea", b"\xfe\xff\xd8\x00"] {
            assert_eq!(decode_text(wrong), Err(EncodingError));
        }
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
                let text = with_unix_line_ends(&(lines.join(end) + end));
                assert_eq!(text, Ok(lines.join("\n") + "\n"), "{end:?}");
            }
        }
        assert_eq!(with_unix_line_ends("A=1\n# note\rB=2\n"), Err(LineEndError { line: 2 }));
    }
}
