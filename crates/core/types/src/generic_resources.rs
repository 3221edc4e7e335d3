//! User-defined node resources such as GPUs or licences, in the syntax of Docker's
//! `node-generic-resources`.
//!
//! Each kind is either a list of names or a plain count.

use std::collections::BTreeMap;

use crate::ResourceClaims;

/// Generic resources of one node, by kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GenericResources {
    /// The count of every kind, including named ones.
    pub counts: BTreeMap<String, u64>,
    pub named: ResourceClaims,
}

impl GenericResources {
    /// Parses `gpu=UUID` for named resources and `ssd=4` for counted ones.
    ///
    /// # Errors
    /// Says which entry is wrong, and what would be right.
    pub fn parse(entries: &[String]) -> Result<Self, String> {
        let mut found = Self::default();
        for entry in entries {
            let wrong = |reason: &str| format!("`{entry}`: {reason}: use gpu=UUID or ssd=4");
            let (kind, value) = entry.split_once('=').ok_or_else(|| wrong("has no value"))?;
            if kind.is_empty() || value.is_empty() {
                return Err(wrong("has no kind or no value"));
            }
            let known = found.counts.contains_key(kind);
            let named = found.named.contains_key(kind);
            match value.parse::<u64>() {
                Ok(_) if known => return Err(wrong("this kind is already listed")),
                Ok(count) => drop(found.counts.insert(kind.to_owned(), count)),
                Err(_) if known && !named => {
                    return Err(wrong("this kind is already listed with a count"));
                }
                Err(_) => {
                    let names = found.named.entry(kind.to_owned()).or_default();
                    if names.iter().any(|name| name == value) {
                        return Err(wrong("is listed twice"));
                    }
                    names.push(value.to_owned());
                    found.counts.insert(kind.to_owned(), names.len() as u64);
                }
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(entries: &[&str]) -> Result<GenericResources, String> {
        GenericResources::parse(&entries.iter().map(|item| (*item).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn kinds_have_names_or_a_number() {
        let found = parse(&["gpu=a", "gpu=b", "ssd=4"]).unwrap();
        assert_eq!(found.counts, [("gpu".to_owned(), 2), ("ssd".to_owned(), 4)].into());
        assert_eq!(found.named, [("gpu".to_owned(), vec!["a".to_owned(), "b".to_owned()])].into());
        for wrong in
            [&["gpu"][..], &["=a"], &["gpu=a", "gpu=a"], &["gpu=a", "gpu=2"], &["gpu=2", "gpu=a"]]
        {
            assert!(parse(wrong).unwrap_err().contains("use gpu=UUID"), "{wrong:?}");
        }
    }
}
