//! Parses query strings and Docker's `filters` parameter. An unknown filter is an error.

use std::collections::BTreeMap;

use base::Timestamp;
pub(crate) use base::percent::percent_decode;
pub use base::percent::percent_encode;
use serde_json::Value;
use types::{ErrorCode, Fault, Labels};

use crate::limits::FILTER_VALUES_MAX;

/// The parameters of a query, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query(Vec<(String, String)>);

impl Query {
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter(|pair| !pair.is_empty());
        let pair = |pair: &str| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (percent_decode(&name.replace('+', " ")), percent_decode(&value.replace('+', " ")))
        };
        Self(pairs.map(pair).collect())
    }

    /// Returns the first value of a parameter, or the empty string.
    #[must_use]
    pub fn get(&self, name: &str) -> &str {
        let found = self.0.iter().find(|(known, _)| known == name);
        found.map_or("", |(_, value)| value)
    }

    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// Parses a boolean leniently, as Docker does: everything but a few words is true.
    #[must_use]
    pub fn flag(&self, name: &str) -> bool {
        let value = self.get(name).trim().to_ascii_lowercase();
        !matches!(value.as_str(), "" | "0" | "no" | "false" | "none")
    }

    /// Parses a boolean strictly, as Docker does for some parameters.
    ///
    /// # Errors
    /// Names the parameter.
    pub fn strict_flag(&self, name: &str) -> Result<bool, Fault> {
        match self.get(name) {
            "" | "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
            other => {
                let message = format!("invalid value for {name}: \"{other}\": use true or false");
                Err(Fault::new(ErrorCode::Invalid, message))
            }
        }
    }

    /// A number that may be missing.
    ///
    /// # Errors
    /// Names the parameter.
    pub fn number<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, Fault> {
        match self.get(name) {
            "" => Ok(None),
            text => text.parse().map(Some).map_err(|_| {
                let message = format!(
                    "invalid value for {name}: \"{text}\" is not a number in the allowed range"
                );
                Fault::new(ErrorCode::Invalid, message)
            }),
        }
    }

    /// The version that an update was made from.
    ///
    /// # Errors
    /// Docker's words, with `what` is updated.
    pub fn version(&self, what: &str) -> Result<u64, Fault> {
        let text = self.get("version");
        text.parse().map_err(|_| {
            let message = format!(
                "invalid {what} version '{text}': strconv.ParseUint: parsing \"{text}\": invalid \
                 syntax"
            );
            Fault::new(ErrorCode::Invalid, message)
        })
    }

    /// Parses the filters. Fails on a key that is not in `known`.
    pub fn filters(&self, known: &[&str]) -> Result<Filters, Fault> {
        let filters = Filters::parse(self.get("filters"))?;
        match filters.0.keys().find(|key| !known.contains(&key.as_str())) {
            Some(key) => {
                let fault = Fault::new(ErrorCode::Invalid, format!("invalid filter '{key}'"));
                Err(fault.hint(format!("valid filters: {}", known.join(", "))))
            }
            None => Ok(filters),
        }
    }
}

/// Filter values by key. An object must match every key, and any of each key's values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filters(BTreeMap<String, Vec<String>>);

impl Filters {
    /// Both of Docker's grammars: `{"name":{"a":true}}` and `{"name":["a"]}`.
    fn parse(text: &str) -> Result<Self, Fault> {
        let invalid = || {
            Fault::new(ErrorCode::Invalid, "invalid filter")
                .hint("use JSON such as {\"name\":[\"web\"]}")
        };
        if text.is_empty() {
            return Ok(Self::default());
        }
        let read: BTreeMap<String, Value> = serde_json::from_str(text).map_err(|_| invalid())?;
        let mut filters = BTreeMap::new();
        for (key, values) in read {
            let values: Vec<String> = match values {
                Value::Null => Vec::new(),
                Value::Object(set) => {
                    let chosen = set.into_iter().filter(|(_, on)| *on != Value::Bool(false));
                    chosen.map(|(value, _)| value).collect()
                }
                Value::Array(list) => {
                    let text = |value| match value {
                        Value::String(text) => Ok(text),
                        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
                        _ => Err(invalid()),
                    };
                    list.into_iter().map(text).collect::<Result<_, _>>()?
                }
                _ => return Err(invalid()),
            };
            if values.len() > FILTER_VALUES_MAX {
                let message = format!("invalid filter '{key}': at most {FILTER_VALUES_MAX} values");
                return Err(Fault::new(ErrorCode::Invalid, message));
            }
            if !values.is_empty() {
                filters.insert(key, values);
            }
        }
        Ok(Self(filters))
    }

    #[must_use]
    pub fn values(&self, key: &str) -> &[String] {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }

    /// `true` if `fits` holds for a value of `key`, or if there is none.
    pub fn any(&self, key: &str, fits: impl Fn(&str) -> bool) -> bool {
        let values = self.values(key);
        values.is_empty() || values.iter().any(|value| fits(value))
    }

    /// `true` if `text` begins with one of the values, or if there are none.
    #[must_use]
    pub fn prefix(&self, key: &str, text: &str) -> bool {
        self.any(key, |value| text.starts_with(value))
    }

    /// `true` if `text` is one of the values, or if there are none.
    #[must_use]
    pub fn exact(&self, key: &str, text: &str) -> bool {
        self.any(key, |value| value == text)
    }

    /// The `key` or `key=value` pairs of a filter. An empty value matches anything.
    #[must_use]
    pub fn pairs(&self, key: &str) -> Labels {
        let pair = |text: &String| {
            let (key, value) = text.split_once('=').unwrap_or((text, ""));
            (key.to_owned(), value.to_owned())
        };
        self.values(key).iter().map(pair).collect()
    }

    /// `true` if `labels` have all labels that the filter wants, written `key` or `key=value`.
    #[must_use]
    pub fn labels(&self, key: &str, labels: &Labels) -> bool {
        self.values(key).iter().all(|wanted| has_label(labels, wanted))
    }

    /// Parses a boolean filter.
    ///
    /// # Errors
    /// Names the filter.
    pub fn flag(&self, key: &str) -> Result<Option<bool>, Fault> {
        match self.values(key) {
            [] => Ok(None),
            [item] if ["1", "true"].contains(&item.as_str()) => Ok(Some(true)),
            [item] if ["0", "false"].contains(&item.as_str()) => Ok(Some(false)),
            values => {
                let message = format!("invalid filter '{key}={}'", values.join(" "));
                Err(Fault::new(ErrorCode::Invalid, message))
            }
        }
    }
}

/// Parses a time as Docker's clients write it: Unix seconds with a fraction, RFC 3339, or a
/// duration before now. Returns milliseconds, or zero if it is absent.
///
/// # Errors
/// Names the parameter.
pub fn time_param(query: &Query, name: &str, now: Timestamp) -> Result<u64, Fault> {
    let text = query.get(name);
    let invalid = || {
        let message = format!("invalid value for {name}: \"{text}\" is not a valid time");
        Fault::new(ErrorCode::Invalid, message).hint("use a Unix timestamp or an RFC 3339 time")
    };
    types::parse_time(text, now).map(|at| at.0).ok_or_else(invalid)
}

/// Like [`time_param`], for the `until` filter, which may only be given once.
///
/// # Errors
/// There are several, or it is no time.
pub fn until_filter(filters: &Filters, now: Timestamp) -> Result<Option<Timestamp>, Fault> {
    match filters.values("until") {
        [] => Ok(None),
        [text] => match types::parse_time(text, now) {
            Some(at) => Ok(Some(at)),
            None => Err(Fault::new(ErrorCode::Invalid, format!("invalid filter 'until={text}'"))),
        },
        _ => Err(Fault::new(ErrorCode::Invalid, "more than one until filter specified")),
    }
}

fn has_label(labels: &Labels, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|found| found == value),
        None => labels.contains_key(wanted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filters(text: &str) -> Result<Filters, Fault> {
        let escaped: String = text.bytes().map(|byte| format!("%{byte:02x}")).collect();
        Query::parse(&format!("a=1&filters={escaped}")).filters(&["name", "label", "dangling"])
    }

    #[test]
    fn both_grammars_mean_the_same() {
        let new = filters(r#"{"name":{"a":true,"b":true},"label":{"x=1":true}}"#).unwrap();
        let old = filters(r#"{"name":["a","b"],"label":["x=1"]}"#).unwrap();
        assert_eq!(new, old);
        assert!(new.prefix("name", "bee") && !new.prefix("name", "cow"));
        let labels = |value: &str| Labels::from([("x".into(), value.into())]);
        assert!(new.labels("label", &labels("1")) && !new.labels("label", &labels("2")));
        assert!(filters("").unwrap().exact("name", "anything"));
    }

    #[test]
    fn invalid_filters_are_explained() {
        assert_eq!(filters(r#"{"nam":["a"]}"#).unwrap_err().message, "invalid filter 'nam'");
        for text in ["x", "[]", r#"{"name":1}"#, r#"{"name":[{}]}"#] {
            assert_eq!(filters(text).unwrap_err().message, "invalid filter", "{text}");
        }
        let maybe = filters(r#"{"dangling":["maybe"]}"#).unwrap().flag("dangling");
        assert_eq!(maybe.unwrap_err().message, "invalid filter 'dangling=maybe'");
    }

    #[test]
    fn times_are_parsed_as_docker_parses_them() {
        let now = Timestamp(10_000_000);
        for (text, at) in [
            ("", Some(0)),
            ("1.5", Some(1_500)),
            ("1970-01-01T00:00:02Z", Some(2_000)),
            ("1h30m", Some(10_000_000 - 5_400_000)),
            ("1.5s", Some(10_000_000 - 1_500)),
            ("500h", Some(0)),
            ("1970-01-02", Some(86_400_000)),
            ("-62135596800.000000000", Some(0)),
            ("soon", None),
            ("5", Some(5_000)),
            ("5x", None),
            ("NaN", None),
        ] {
            assert_eq!(types::parse_time(text, now), at.map(Timestamp), "{text}");
        }
    }

    #[test]
    fn a_query_is_read_as_docker_reads_it() {
        let query = Query::parse("force=1&v=False&x&name=a%2Fb+c&bad=%zz&version=-1&t=yes");
        assert!(query.flag("force") && !query.flag("v") && !query.flag("x") && query.flag("t"));
        assert_eq!((query.get("name"), query.get("bad")), ("a/b c", "%zz"));
        assert!(query.strict_flag("t").is_err() && query.number::<u64>("version").is_err());
        let version = query.version("service").unwrap_err().message;
        assert!(version.starts_with("invalid service version '-1': strconv.ParseUint"));
    }
}
