//! Reports a misspelt key of the configuration file with the key that was probably meant. serde's
//! own error would list all of them instead.

use std::collections::BTreeMap;
use std::fmt::Display;

use serde::de::value::MapDeserializer;
use serde::de::{DeserializeOwned, IgnoredAny};

/// Fails if a top-level key is close to a field of `T`. Other mistakes are left to the real parser.
pub(super) fn check<T: DeserializeOwned>(text: &str) -> anyhow::Result<()> {
    let keys: BTreeMap<String, IgnoredAny> = toml::from_str(text).unwrap_or_default();
    for key in keys.keys() {
        let probe = MapDeserializer::new(std::iter::once((key.as_str(), ())));
        if let Err(Probe::Unknown(known)) = T::deserialize(probe)
            && let Some(meant) = cli::closest_name(key, known.iter().copied())
        {
            anyhow::bail!("unknown field `{key}`; did you mean `{meant}`?");
        }
    }
    Ok(())
}

/// An error that keeps the names which serde expects.
#[derive(Debug)]
enum Probe {
    Unknown(&'static [&'static str]),
    Other,
}

impl Display for Probe {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{self:?}")
    }
}

impl std::error::Error for Probe {}

impl serde::de::Error for Probe {
    fn custom<M: Display>(_: M) -> Self {
        Self::Other
    }

    fn unknown_field(_: &str, expected: &'static [&'static str]) -> Self {
        Self::Unknown(expected)
    }
}
