//! Reads typed values from a group of options, and keeps track of the ones that nobody has read.

use std::str::FromStr;

use ipnet::IpNet;

use super::config::{Options, is_false, is_true, items};
use crate::web::compile_pattern;
use crate::web::names::{parse_header, parse_subnet};

pub(super) struct Reader<'a> {
    pub unread: Options<'a>,
}

impl<'a> Reader<'a> {
    /// Reads the options below `group`.
    pub(super) fn new(options: &Options<'a>, group: &str) -> Self {
        let below = options.iter().filter_map(|(key, value)| {
            Some((key.strip_prefix(group)?.strip_prefix('.')?.to_owned(), *value))
        });
        Self { unread: below.collect() }
    }

    pub(super) fn text(&mut self, key: &str) -> Option<&'a str> {
        self.unread.remove(key).filter(|value| !value.is_empty())
    }

    pub(super) fn required(&mut self, key: &str) -> Result<&'a str, String> {
        self.unread.remove(key).ok_or_else(|| format!("{key} is missing"))
    }

    pub(super) fn flag(&mut self, key: &str) -> Result<bool, String> {
        match self.text(key) {
            Some(value) if is_true(value) => Ok(true),
            Some(value) if !is_false(value) => Err(format!("{key} must be true or false")),
            _ => Ok(false),
        }
    }

    pub(super) fn number<T: FromStr>(&mut self, key: &str) -> Result<Option<T>, String> {
        let parsed = self.text(key).map(str::parse::<T>).transpose();
        parsed.map_err(|_| format!("{key} is not a number in the valid range"))
    }

    pub(super) fn list(&mut self, key: &str) -> Vec<String> {
        items(self.text(key).unwrap_or_default()).map(str::to_owned).collect()
    }

    pub(super) fn subnets(&mut self, key: &str) -> Result<Vec<IpNet>, String> {
        self.list(key).iter().map(|it| parse_subnet(it)).collect()
    }

    pub(super) fn patterns(&mut self, key: &str) -> Result<Vec<String>, String> {
        self.list(key).iter().map(|it| checked_pattern(it)).collect()
    }

    pub(super) fn header_names(&mut self, key: &str) -> Result<Vec<String>, String> {
        self.list(key).iter().map(|it| parse_header(it, "").map(|(name, _)| name)).collect()
    }

    pub(super) fn headers(&mut self, group: &str) -> Result<Vec<(String, String)>, String> {
        let all = Self::new(&self.unread, group).unread;
        let prefix = format!("{group}.");
        self.unread.retain(|key, _| !key.starts_with(&prefix));
        all.iter().map(|(name, value)| parse_header(name, value)).collect()
    }
}

pub(super) fn checked_pattern(text: &str) -> Result<String, String> {
    compile_pattern(text).map(|_| text.to_owned())
}
