//! Decodes text files by their byte order mark, so that files saved by Windows editors can be read.

/// The file is neither UTF-8 nor UTF-16.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("is not text: save it as UTF-8")]
pub struct EncodingError;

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
}
