//! Reads the `null`s in JSON that Go programs write.
//!
//! Go writes an empty list or map as `null`, and reads `null` as a field's zero value. These
//! functions work field by field, so that serde still rejects a field that is repeated.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};

pub(crate) fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    input: D,
) -> Result<T, D::Error> {
    Option::deserialize(input).map(Option::unwrap_or_default)
}

/// Reads a map of strings, in which the values may be `null` too.
pub(crate) fn string_map<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    let map: BTreeMap<String, Option<String>> = or_default(input)?;
    Ok(map.into_iter().map(|(key, value)| (key, value.unwrap_or_default())).collect())
}

/// Reads an optional struct that is defined elsewhere, and treats its `null` fields as absent.
pub(crate) fn without_nulls<'de, D: Deserializer<'de>, T: serde::de::DeserializeOwned>(
    input: D,
) -> Result<Option<T>, D::Error> {
    let Some(mut fields) = Option::<serde_json::Map<_, _>>::deserialize(input)? else {
        return Ok(None);
    };
    fields.retain(|_, value| !value.is_null());
    serde_json::from_value(fields.into()).map(Some).map_err(serde::de::Error::custom)
}
