//! Parses the flags of an instruction, such as `--from=build`. An unknown flag is an error.

use crate::error::suggestion;

#[derive(Debug, Default)]
pub(crate) struct Flags(Vec<(String, Option<String>)>);

impl Flags {
    /// The flags at the beginning of `text`, and the rest.
    pub(crate) fn split(mut text: &str, escape: char) -> (Self, &str) {
        let mut flags = Vec::new();
        while let Some(rest) = text.strip_prefix("--") {
            let mut word = String::new();
            let mut quote = None;
            let mut chars = rest.chars();
            while let Some(c) = chars.next() {
                match (c, quote) {
                    _ if c == escape => word.extend(chars.next()),
                    _ if quote == Some(c) => quote = None,
                    ('"' | '\'', None) => quote = Some(c),
                    (_, None) if c.is_whitespace() => break,
                    _ => word.push(c),
                }
            }
            text = chars.as_str().trim_start();
            match word.split_once('=') {
                Some((name, value)) => flags.push((name.to_owned(), Some(value.to_owned()))),
                None if word.is_empty() => break,
                None => flags.push((word, None)),
            }
        }
        (Self(flags), text)
    }

    pub(crate) fn allow(&self, known: &[&str]) -> Result<(), String> {
        let unknown = self.0.iter().find(|(name, _)| !known.contains(&name.as_str()));
        unknown.map_or(Ok(()), |(name, _)| {
            Err(format!("unknown flag: --{name}{}", suggestion(name, "", known.iter().copied())))
        })
    }

    /// Values of a flag that may be repeated.
    pub(crate) fn list(&self, name: &str) -> Result<Vec<String>, String> {
        let missing = || format!("missing a value on flag: --{name}");
        self.values(name).map(|value| value.clone().ok_or_else(missing)).collect()
    }

    /// Empty when it is not given.
    pub(crate) fn text(&self, name: &str) -> Result<String, String> {
        self.check_once(name)?;
        Ok(self.list(name)?.pop().unwrap_or_default())
    }

    pub(crate) fn get_bool(&self, name: &str) -> Result<Option<bool>, String> {
        self.check_once(name)?;
        let read = |value: &Option<String>| {
            let value = value.as_deref().unwrap_or("true");
            let wrong = |_| format!("expecting boolean value for flag --{name}, not: {value}");
            value.to_lowercase().parse().map_err(wrong)
        };
        self.values(name).next().map(read).transpose()
    }

    fn check_once(&self, name: &str) -> Result<(), String> {
        let twice = self.values(name).nth(1);
        twice.map_or(Ok(()), |_| Err(format!("duplicate flag specified: --{name}")))
    }

    fn values(&self, name: &str) -> impl Iterator<Item = &Option<String>> {
        self.0.iter().filter(move |(given, _)| given == name).map(|(_, value)| value)
    }
}

/// Parses Go's boolean spellings.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text.to_lowercase().as_str() {
        "1" | "t" | "true" => Some(true),
        "0" | "f" | "false" => Some(false),
        _ => None,
    }
}
