//! Parses pax extended header records, which have the form `LENGTH KEY=VALUE\n`.
//!
//! Values may contain any byte, so records are split by their length. A record with an empty value
//! counts as absent, except for extended attributes.

use std::collections::BTreeMap;
use std::io;

use super::sparse::Segment;
use super::{Time, invalid_data};

#[derive(Clone, Debug, Default)]
pub(super) struct PaxRecords {
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Offsets and lengths. The oldest sparse format repeats these keys.
    sparse_numbers: Vec<u64>,
}

/// Where a sparse file's map is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MapLocation {
    /// In the pax header, as in formats 0.0 and 0.1.
    Records,
    /// At the start of the content, as in format 1.0.
    Content,
}

impl PaxRecords {
    /// Parses the records of one header.
    pub(super) fn parse(mut text: &[u8]) -> io::Result<Self> {
        let mut records = Self::default();
        while !text.is_empty() && text[0] != 0 {
            let record =
                split_record(&mut text).ok_or_else(|| invalid_data("a pax record is truncated"))?;
            let split = record.iter().position(|byte| *byte == b'=');
            let split = split.ok_or_else(|| invalid_data("a pax record has no value"))?;
            let key = &record[..split];
            let value = &record[split + 1..];
            if matches!(key, b"GNU.sparse.offset" | b"GNU.sparse.numbytes") {
                records.sparse_numbers.push(parse_decimal(value)?);
            } else {
                records.values.insert(key.to_vec(), value.to_vec());
            }
        }
        Ok(records)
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

    /// Returns `None` unless the file is sparse. An unknown format means an ordinary file.
    pub(super) fn map_location(&self) -> Option<MapLocation> {
        let major = self.text(b"GNU.sparse.major");
        let minor = self.text(b"GNU.sparse.minor");
        let has_map = !self.sparse_numbers.is_empty() || self.text(b"GNU.sparse.map").is_some();
        match (major.as_deref(), minor.as_deref()) {
            (Some(b"1"), Some(b"0")) => Some(MapLocation::Content),
            (Some(b"0"), Some(b"0" | b"1")) => Some(MapLocation::Records),
            (None, None) if has_map => Some(MapLocation::Records),
            _ => None,
        }
    }

    /// Returns the length of a sparse file, including its holes.
    pub(super) fn sparse_length(&self) -> io::Result<Option<u64>> {
        let length = self.text(b"GNU.sparse.size").or(self.text(b"GNU.sparse.realsize"));
        length.map(|digits| parse_decimal(&digits)).transpose()
    }

    /// Returns the sparse map of formats 0.0 and 0.1.
    pub(super) fn segments(&self) -> io::Result<Vec<Segment>> {
        let numbers = match self.text(b"GNU.sparse.map") {
            Some(map) if self.sparse_numbers.is_empty() => {
                map.split(|byte| *byte == b',').map(parse_decimal).collect::<Result<_, _>>()?
            }
            _ => self.sparse_numbers.clone(),
        };
        if numbers.len() % 2 != 0 {
            return Err(invalid_data("a sparse file's map has an odd number of values"));
        }

        let segment = |&[offset, length]: &[u64; 2]| Segment { offset, length };
        Ok(numbers.as_chunks().0.iter().map(segment).collect())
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
    let text = std::str::from_utf8(digits).ok();
    text.and_then(|text| text.parse().ok()).ok_or_else(|| {
        invalid_data(format!("invalid number {:?}", String::from_utf8_lossy(digits)))
    })
}

const ATTRIBUTE: &[u8] = b"SCHILY.xattr.";
