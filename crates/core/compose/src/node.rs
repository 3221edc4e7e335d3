//! The tree of values in a Compose file, each with its position.
//!
//! Reading never fails: a missing field reads as empty, zero or `false`.

use std::collections::BTreeMap;
use std::ops::Index;

use crate::{ComposeError, Location};

#[derive(Clone, Debug, Default)]
pub struct YamlNode {
    pub value: YamlValue,
    /// For a map's value, the position of its key.
    pub location: Location,
    pub(crate) tag: Option<Tag>,
    pub(crate) origin: Origin,
}

/// How a value depends on the project's name or directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    #[default]
    Literal,
    /// A file gives the value, and refers to `COMPOSE_PROJECT_NAME` in it.
    NameVariable,
    /// The value is the default, which contains the project's name.
    Derived,
    /// A file gives a bind mount's source as a relative path.
    RelativePath,
}

/// In a project, sizes are `Int` bytes and durations `Int` nanoseconds.
#[derive(Clone, Debug, Default)]
pub enum YamlValue {
    #[default]
    Null,
    Bool(bool),
    Int(i64),
    Float(f64),
    Text(String),
    List(Vec<YamlNode>),
    Map(BTreeMap<String, YamlNode>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tag {
    Reset,
    Override,
}

static ABSENT: YamlNode = YamlNode {
    value: YamlValue::Null,
    location: Location { file: None, line: 0, column: 0, template: None },
    tag: None,
    origin: Origin::Literal,
};

impl Index<&str> for YamlNode {
    type Output = Self;

    fn index(&self, key: &str) -> &Self {
        self.get(key).unwrap_or(&ABSENT)
    }
}

impl From<&str> for YamlValue {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for YamlValue {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<bool> for YamlValue {
    fn from(flag: bool) -> Self {
        Self::Bool(flag)
    }
}

impl YamlNode {
    pub fn get(&self, key: &str) -> Option<&Self> {
        if let YamlValue::Map(map) = &self.value { map.get(key) } else { None }
    }

    pub fn is_present(&self) -> bool {
        !matches!(self.value, YamlValue::Null)
    }

    /// `true` unless it is absent, empty, zero or `false`.
    pub fn is_set(&self) -> bool {
        match &self.value {
            YamlValue::Null => false,
            YamlValue::Bool(flag) => *flag,
            YamlValue::Int(_) | YamlValue::Float(_) => self.float() != 0.0,
            YamlValue::Text(text) => !text.is_empty(),
            YamlValue::List(items) => !items.is_empty(),
            YamlValue::Map(map) => !map.is_empty(),
        }
    }

    pub fn text(&self) -> &str {
        if let YamlValue::Text(text) = &self.value { text } else { "" }
    }

    pub fn int(&self) -> i64 {
        if let YamlValue::Int(number) = self.value { number } else { 0 }
    }

    pub fn float(&self) -> f64 {
        if let YamlValue::Float(number) = self.value { number } else { self.int() as f64 }
    }

    pub fn items(&self) -> &[Self] {
        if let YamlValue::List(items) = &self.value { items } else { &[] }
    }

    pub fn texts(&self) -> impl Iterator<Item = &str> {
        self.items().iter().map(Self::text)
    }

    /// Sorted by key.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &Self)> {
        let map = if let YamlValue::Map(map) = &self.value { Some(map) } else { None };
        map.into_iter().flatten().map(|(key, node)| (key.as_str(), node))
    }

    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.entries().map(|(key, _)| key)
    }

    pub fn error(&self, message: impl Into<String>) -> ComposeError {
        ComposeError { message: self.hide_in(message.into()), ..self.location.error("") }
    }

    /// Returns another value with the same position.
    #[must_use]
    pub fn with_value(&self, value: impl Into<YamlValue>) -> Self {
        Self { value: value.into(), location: self.location.clone(), ..Self::default() }
    }

    /// The value under a key, added if it is not there. Anything but a map becomes one.
    pub fn entry(&mut self, key: &str) -> &mut Self {
        let absent = self.with_value(YamlValue::Null);
        self.map_mut().entry(key.to_owned()).or_insert(absent)
    }

    pub fn set(&mut self, key: &str, value: impl Into<YamlValue>) {
        self.entry(key).value = value.into();
    }

    pub fn remove(&mut self, key: &str) -> Self {
        let found = if let YamlValue::Map(map) = &mut self.value { map.remove(key) } else { None };
        found.unwrap_or_default()
    }

    /// Sets a key unless it is present.
    pub(crate) fn set_default(&mut self, key: &str, value: impl Into<YamlValue>) {
        if !self[key].is_present() {
            self.set(key, value);
        }
    }

    /// Sets a key to a name that contains the project's, unless the key is present.
    pub fn set_derived(&mut self, key: &str, name: &str) {
        if !self[key].is_present() {
            self.set(key, name);
            self.entry(key).origin = Origin::Derived;
        }
    }

    /// `true` if the value would be different in a project of another name.
    pub fn follows_project_name(&self) -> bool {
        matches!(self.origin, Origin::NameVariable | Origin::Derived)
    }

    /// Removes all derived values, which then follow the name of the project that loads the result.
    pub fn remove_derived(&mut self) {
        if let YamlValue::Map(map) = &mut self.value {
            map.retain(|_, node| node.origin != Origin::Derived);
        }
        self.children_mut().for_each(Self::remove_derived);
    }

    pub(crate) fn map_mut(&mut self) -> &mut BTreeMap<String, Self> {
        if !matches!(self.value, YamlValue::Map(_)) {
            self.value = YamlValue::Map(BTreeMap::new());
        }
        let YamlValue::Map(map) = &mut self.value else { unreachable!("it was made a map above") };
        map
    }

    /// The items of a list, or the values of a map.
    pub fn children_mut(&mut self) -> Box<dyn Iterator<Item = &mut Self> + '_> {
        match &mut self.value {
            YamlValue::List(items) => Box::new(items.iter_mut()),
            YamlValue::Map(map) => Box::new(map.values_mut()),
            _ => Box::new(std::iter::empty()),
        }
    }

    /// A scalar as Go prints it, which is what Compose puts into variables and labels.
    pub(crate) fn scalar(&self) -> Option<String> {
        match &self.value {
            YamlValue::Text(text) => Some(text.clone()),
            YamlValue::Bool(flag) => Some(flag.to_string()),
            YamlValue::Int(number) => Some(number.to_string()),
            YamlValue::Float(number) => {
                let scientific = format!("{number:e}");
                let (digits, exponent) = scientific.split_once('e')?;
                match exponent.parse::<i32>().ok()? {
                    -4..6 => Some(number.to_string()),
                    exponent => Some(format!("{digits}e{exponent:+03}")),
                }
            }
            YamlValue::Null | YamlValue::List(_) | YamlValue::Map(_) => None,
        }
    }

    /// Estimates its size in memory, in bytes.
    pub(crate) fn size_estimate(&self) -> usize {
        let entries = self.entries().map(|(key, node)| key.len() + node.size_estimate());
        let below: usize = self.items().iter().map(Self::size_estimate).chain(entries).sum();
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
pub struct MemoryBudget(usize);

impl MemoryBudget {
    pub(crate) const fn new() -> Self {
        Self(BUDGET_MIB << 20)
    }

    pub(crate) fn spend(&mut self, bytes: usize, place: &Location) -> Result<(), ComposeError> {
        let refuse = || place.error(format!("the project expands to more than {BUDGET_MIB} MiB"));
        self.0 = self.0.checked_sub(bytes).ok_or_else(refuse)?;
        Ok(())
    }
}

const BUDGET_MIB: usize = 64;
