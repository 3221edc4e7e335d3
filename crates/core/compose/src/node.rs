//! The tree of values in a Compose file, each with its position.
//!
//! Reading never fails: a missing field reads as empty, zero or `false`.

use std::collections::BTreeMap;
use std::ops::Index;

use crate::{Error, Location};

#[derive(Clone, Debug, Default)]
pub struct Node {
    pub value: Value,
    /// For a map's value, the position of its key.
    pub place: Location,
    pub(crate) tag: Option<Tag>,
}

/// In a project, sizes are `Int` bytes and durations `Int` nanoseconds.
#[derive(Clone, Debug, Default)]
pub enum Value {
    #[default]
    Null,
    Flag(bool),
    Int(i64),
    Float(f64),
    Text(String),
    List(Vec<Node>),
    Map(BTreeMap<String, Node>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tag {
    Reset,
    Override,
}

static ABSENT: Node =
    Node { value: Value::Null, place: Location { file: None, line: 0, column: 0 }, tag: None };

impl Index<&str> for Node {
    type Output = Self;

    fn index(&self, key: &str) -> &Self {
        self.get(key).unwrap_or(&ABSENT)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<bool> for Value {
    fn from(flag: bool) -> Self {
        Self::Flag(flag)
    }
}

impl Node {
    pub fn get(&self, key: &str) -> Option<&Self> {
        if let Value::Map(map) = &self.value { map.get(key) } else { None }
    }

    pub fn is_given(&self) -> bool {
        !matches!(self.value, Value::Null)
    }

    /// `true` unless it is absent, empty, zero or `false`.
    pub fn is_set(&self) -> bool {
        match &self.value {
            Value::Null => false,
            Value::Flag(flag) => *flag,
            Value::Int(_) | Value::Float(_) => self.float() != 0.0,
            Value::Text(text) => !text.is_empty(),
            Value::List(items) => !items.is_empty(),
            Value::Map(map) => !map.is_empty(),
        }
    }

    pub fn text(&self) -> &str {
        if let Value::Text(text) = &self.value { text } else { "" }
    }

    pub fn int(&self) -> i64 {
        if let Value::Int(number) = self.value { number } else { 0 }
    }

    pub fn float(&self) -> f64 {
        if let Value::Float(number) = self.value { number } else { self.int() as f64 }
    }

    pub fn items(&self) -> &[Self] {
        if let Value::List(items) = &self.value { items } else { &[] }
    }

    pub fn texts(&self) -> impl Iterator<Item = &str> {
        self.items().iter().map(Self::text)
    }

    /// Sorted by key.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &Self)> {
        let map = if let Value::Map(map) = &self.value { Some(map) } else { None };
        map.into_iter().flatten().map(|(key, node)| (key.as_str(), node))
    }

    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.entries().map(|(key, _)| key)
    }

    pub fn error(&self, message: impl Into<String>) -> Error {
        self.place.error(message)
    }

    /// Returns another value with the same position.
    #[must_use]
    pub fn with(&self, value: impl Into<Value>) -> Self {
        Self { value: value.into(), place: self.place.clone(), tag: None }
    }

    /// The value under a key, added if it is not there. Anything but a map becomes one.
    pub fn entry(&mut self, key: &str) -> &mut Self {
        let absent = self.with(Value::Null);
        self.map_mut().entry(key.to_owned()).or_insert(absent)
    }

    pub fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.entry(key).value = value.into();
    }

    pub fn remove(&mut self, key: &str) -> Self {
        let found = if let Value::Map(map) = &mut self.value { map.remove(key) } else { None };
        found.unwrap_or_default()
    }

    /// Sets a key unless it is present.
    pub(crate) fn fill(&mut self, key: &str, value: impl Into<Value>) {
        if !self[key].is_given() {
            self.set(key, value);
        }
    }

    pub(crate) fn map_mut(&mut self) -> &mut BTreeMap<String, Self> {
        if !matches!(self.value, Value::Map(_)) {
            self.value = Value::Map(BTreeMap::new());
        }
        let Value::Map(map) = &mut self.value else { unreachable!("it was made a map above") };
        map
    }

    /// The items of a list, or the values of a map.
    pub fn children_mut(&mut self) -> Box<dyn Iterator<Item = &mut Self> + '_> {
        match &mut self.value {
            Value::List(items) => Box::new(items.iter_mut()),
            Value::Map(map) => Box::new(map.values_mut()),
            _ => Box::new(std::iter::empty()),
        }
    }

    /// A scalar as Go prints it, which is what Compose puts into variables and labels.
    pub(crate) fn scalar(&self) -> Option<String> {
        match &self.value {
            Value::Text(text) => Some(text.clone()),
            Value::Flag(flag) => Some(flag.to_string()),
            Value::Int(number) => Some(number.to_string()),
            Value::Float(number) => {
                let scientific = format!("{number:e}");
                let (digits, exponent) = scientific.split_once('e')?;
                match exponent.parse::<i32>().ok()? {
                    -4..6 => Some(number.to_string()),
                    exponent => Some(format!("{digits}e{exponent:+03}")),
                }
            }
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }

    /// Estimates its size in memory, in bytes.
    pub(crate) fn weight(&self) -> usize {
        let entries = self.entries().map(|(key, node)| key.len() + node.weight());
        let below: usize = self.items().iter().map(Self::weight).chain(entries).sum();
        size_of::<Self>() + self.text().len() + below
    }

    pub(crate) fn depth(&self) -> usize {
        let children = self.items().iter().chain(self.entries().map(|(_, node)| node));
        1 + children.map(Self::depth).max().unwrap_or(0)
    }
}

/// The memory that a project may still use. Aliases, variables, `extends` and `include` all copy,
/// so a short file could otherwise expand without limit.
#[derive(Clone)]
pub struct Budget(usize);

impl Budget {
    pub(crate) const fn new() -> Self {
        Self(BUDGET_MIB << 20)
    }

    pub(crate) fn spend(&mut self, bytes: usize, place: &Location) -> Result<(), Error> {
        let refuse = || place.error(format!("the project expands to more than {BUDGET_MIB} MiB"));
        self.0 = self.0.checked_sub(bytes).ok_or_else(refuse)?;
        Ok(())
    }
}

const BUDGET_MIB: usize = 64;
