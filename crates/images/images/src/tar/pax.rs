//! Parses pax extended header records, which have the form `LENGTH KEY=VALUE\n`.
//!
//! Values may contain any byte, so records are split by their length. A record with an empty value
//! counts as absent, except for extended attributes.

use std::collections::BTreeMap;
use std::io;

use super::sparse::{self, Segment};
use super::{EXTENSION_BYTES_MAX, Time, invalid_data};

#[derive(Clone, Debug, Default)]
pub(super) struct PaxRecords {
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Offsets and lengths. The oldest sparse format repeats these keys.
    sparse_numbers: Vec<u64>,
    bytes: u64,
}

impl PaxRecords {
    /// Adds the records of one header.
    pub(super) fn read(&mut self, mut text: &[u8]) -> io::Result<()> {
        self.bytes += text.len() as u64;
        if self.bytes > EXTENSION_BYTES_MAX {
            return Err(invalid_data(format!(
                "the headers of one entry are larger than {EXTENSION_BYTES_MAX} bytes"
            )));
        }
        while !text.is_empty() && text[0] != 0 {
            let record =
                split_record(&mut text).ok_or_else(|| invalid_data("a pax record is truncated"))?;
            let split = record.iter().position(|byte| *byte == b'=');
            let split = split.ok_or_else(|| invalid_data("a pax record has no value"))?;
            let key = &record[..split];
            let value = &record[split + 1..];
            if matches!(key, b"GNU.sparse.offset" | b"GNU.sparse.numbytes") {
                self.sparse_numbers.push(parse_decimal(value)?);
            } else {
                self.values.insert(key.to_vec(), value.to_vec());
            }
        }
        Ok(())
    }

    /// Fills in missing keys from `global`.
    pub(super) fn with_defaults(mut self, global: &Self) -> Self {
        for (key, value) in &global.values {
            self.values.entry(key.clone()).or_insert_with(|| value.clone());
        }
        self
    }

    pub(super) fn text(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.values.get(key).filter(|value| !value.is_empty()).cloned()
    }

    pub(super) fn number(&self, key: &[u8]) -> io::Result<Option<u64>> {
        self.text(key).map(|value| parse_decimal(&value)).transpose()
    }

    /// Parses fractional seconds, which may be negative.
    pub(super) fn time(&self, key: &[u8]) -> io::Result<Option<Time>> {
        let Some(value) = self.text(key) else { return Ok(None) };
        let (negative, digits) = match value.strip_prefix(b"-") {
            Some(digits) => (true, digits),
            None => (false, value.as_slice()),
        };
        let point = digits.iter().position(|byte| *byte == b'.').unwrap_or(digits.len());
        let seconds = i64::try_from(parse_decimal(&digits[..point])?)
            .map_err(|_| invalid_data("a timestamp is out of range"))?;
        let mut fraction = digits.get(point + 1..).unwrap_or_default().to_vec();
        fraction.resize(9, b'0');
        let nanoseconds = parse_decimal(&fraction)? as u32;
        Ok(Some(match (negative, nanoseconds) {
            (false, nanoseconds) => Time { seconds, nanoseconds },
            (true, 0) => Time { seconds: -seconds, nanoseconds },
            (true, _) => Time { seconds: -seconds - 1, nanoseconds: 1_000_000_000 - nanoseconds },
        }))
    }

    /// Extended attributes by name.
    pub(super) fn attributes(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let attribute = |(key, value): (&Vec<u8>, &Vec<u8>)| {
            Some((key.strip_prefix(ATTRIBUTE)?.to_vec(), value.clone()))
        };
        self.values.iter().filter_map(attribute).collect()
    }

    /// Returns `true` if the content starts with a sparse map, as in format 1.0.
    pub(super) fn has_map_in_content(&self) -> io::Result<bool> {
        let version = (self.number(b"GNU.sparse.major")?, self.number(b"GNU.sparse.minor")?);
        match version {
            (Some(1), Some(0)) => Ok(true),
            (None | Some(0), _) => Ok(false),
            (major, minor) => Err(invalid_data(format!(
                "unsupported sparse file format {}.{}",
                major.unwrap_or(0),
                minor.unwrap_or(0)
            ))),
        }
    }

    /// Returns the sparse map of formats 0.0 and 0.1.
    pub(super) fn sparse_map(&self) -> io::Result<Option<sparse::SparseMap>> {
        let numbers = match self.text(b"GNU.sparse.map") {
            Some(map) => {
                map.split(|byte| *byte == b',').map(parse_decimal).collect::<Result<_, _>>()?
            }
            None => self.sparse_numbers.clone(),
        };
        let Some(length) = self.number(b"GNU.sparse.size")? else { return Ok(None) };
        if numbers.len() % 2 != 0 {
            return Err(invalid_data("a sparse file's map has an odd number of values"));
        }
        let segment = |pair: &[u64]| Segment { offset: pair[0], length: pair[1] };
        Ok(Some(sparse::SparseMap {
            length,
            segments: numbers.chunks_exact(2).map(segment).collect(),
        }))
    }
}

/// Removes the first record from `text`, and returns its `KEY=VALUE`.
fn split_record<'a>(text: &mut &'a [u8]) -> Option<&'a [u8]> {
    let blank = text.iter().take(20).position(|byte| *byte == b' ')?;
    let length = usize::try_from(parse_decimal(&text[..blank]).ok()?).ok()?;
    let record = text.get(blank + 1..length)?.strip_suffix(b"\n")?;
    *text = &text[length..];
    Some(record)
}

pub(super) fn parse_decimal(digits: &[u8]) -> io::Result<u64> {
    let text = std::str::from_utf8(digits).ok().filter(|text| !text.starts_with('+'));
    text.and_then(|text| text.parse().ok()).ok_or_else(|| {
        invalid_data(format!("invalid number {:?}", String::from_utf8_lossy(digits)))
    })
}

const ATTRIBUTE: &[u8] = b"SCHILY.xattr.";
