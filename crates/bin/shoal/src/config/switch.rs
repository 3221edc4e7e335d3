//! Reads a switch in the configuration file, with the same words as in labels and flags.

use std::fmt::{self, Formatter};

use serde::de::{Deserializer, Error, Unexpected, Visitor};

pub(super) fn read<'de, D: Deserializer<'de>>(input: D) -> Result<Option<bool>, D::Error> {
    input.deserialize_any(Switch).map(Some)
}

struct Switch;

impl Visitor<'_> for Switch {
    type Value = bool;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(r#"true, false, "on" or "off""#)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<bool, E> {
        Ok(value)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<bool, E> {
        types::parse_switch(text).ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))
    }
}

#[cfg(test)]
mod tests {
    use crate::config::{ConfigFile, metrics_addr};

    #[test]
    fn settings_take_both_pairs_of_words() {
        let web = |value: &str| toml::from_str::<ConfigFile>(value).map(|file| file.web);
        assert_eq!(web(""), Ok(None));
        assert_eq!(web("web = false"), Ok(Some(false)));
        assert_eq!(web("web = 'off'"), Ok(Some(false)));
        assert_eq!(web("web = 'on'"), Ok(Some(true)));
        assert!(web("web = 'no'").unwrap_err().to_string().contains(r#""on" or "off""#));

        assert_eq!(metrics_addr(Some("off"), Some("127.0.0.1:9323")).unwrap(), None);
    }
}
