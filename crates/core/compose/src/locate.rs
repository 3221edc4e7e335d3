//! Finds the field of a Compose file that a fault is about.
//!
//! Validation and the daemon name an option of the command line, a label or a path in Docker's
//! JSON. Someone who deploys a file has typed none of these, so the error names the file's field
//! and its position instead. If several values are candidates, the one that the message quotes is
//! chosen. If that is ambiguous, the error points to the enclosing list, never to a guess.

mod options;

use std::collections::BTreeSet;

use types::{Fault, labels};

use crate::fields::{self, FieldEffect, PROJECT};
use crate::node::Origin;
use crate::{ComposeError, DeployTarget, Project, YamlNode, YamlValue};

/// A value of the project, with its path as errors show it.
#[derive(Clone)]
struct Place<'a> {
    path: String,
    /// The value's own key, if the user chose it, as for a label.
    key: &'a str,
    node: &'a YamlNode,
    /// The path ends at a list, because a short syntax has no names for the parts of an item.
    is_in_list: bool,
}

impl Project {
    /// Restates a fault of a service, network, volume, secret or config in the terms of the files.
    /// `kind` and `key` are the object's place in them, such as `services` and `web`.
    #[must_use]
    pub fn locate(&self, kind: &str, key: &str, fault: &Fault) -> ComposeError {
        let object = Place::new(format!("{kind}.{key}"), &self.root[kind][key]);
        let message = fault.message.as_str();
        let found = self.label_places(&object, &fault.field);
        let found = most_quoted(&found, message).or(found.first()).cloned();
        let found = found.or_else(|| object.choose(&patterns(kind, fault), message));

        let restate = |text: &str| replace_options(text, |option| object.field_name(kind, option));
        let message = restate(message);
        let mut error = match &found {
            Some(place) => place.node.error(format!("{}: {message}", place.path)),
            None if fault.field.is_empty() || fault.field.starts_with("--") => {
                object.node.error(format!("{}: {message}", object.path))
            }
            None => object.node.error(format!("{}: {}: {message}", object.path, fault.field)),
        };
        let node = found.as_ref().map_or(object.node, |place| place.node);
        let hint = match found {
            Some(place) if fault.hint.is_empty() => {
                let name = place.path.strip_prefix(&format!("{}.", object.path));
                format!("correct `{}` in the file", name.unwrap_or(&place.path))
            }
            _ => restate(&fault.hint),
        };
        error.hint = node.hide_in(hint);
        error
    }

    /// The places that set a label on an object, on its containers, or on the volumes it mounts.
    fn label_places<'a>(&'a self, object: &Place<'a>, label: &str) -> Vec<Place<'a>> {
        let sources = object.node["volumes"].items().iter().map(|mount| mount["source"].text());
        let volumes =
            sources.map(|key| Place::new(format!("volumes.{key}"), &self.root["volumes"][key]));

        let own = ["deploy.labels", "labels", "volumes.*.volume.labels"];
        let own = own.into_iter().flat_map(|pattern| object.find(pattern));
        let maps = own.chain(volumes.filter_map(|volume| volume.child("labels")));
        maps.filter_map(|map| map.child(label)).collect()
    }
}

impl<'a> Place<'a> {
    fn new(path: String, node: &'a YamlNode) -> Self {
        Self { path, key: "", node, is_in_list: false }
    }

    /// Returns `None` unless a file gives that value.
    fn child(&self, key: &str) -> Option<Self> {
        let node = self.node.get(key).filter(|node| node.origin != Origin::Derived)?;
        let path = if self.is_in_list { self.path.clone() } else { format!("{}.{key}", self.path) };
        Some(Self { path, key: "", node, is_in_list: self.is_in_list })
    }

    fn children(&self) -> Vec<Self> {
        let item = |node| Self { node, is_in_list: true, ..self.clone() };
        let entries = self.node.keys().filter_map(|key| Some(Self { key, ..self.child(key)? }));
        self.node.items().iter().map(item).chain(entries).collect()
    }

    /// The values at a path, in which `*` stands for each item of a list or map.
    fn find(&self, pattern: &str) -> Vec<Self> {
        pattern.split('.').fold(vec![self.clone()], |places, step| match step {
            "*" => places.iter().flat_map(Self::children).collect(),
            key => places.iter().filter_map(|place| place.child(key)).collect(),
        })
    }

    /// The value that the message quotes, or else the first of the fields that the file sets.
    fn choose(&self, patterns: &[String], message: &str) -> Option<Self> {
        let candidates = Vec::from_iter(patterns.iter().flat_map(|pattern| self.find(pattern)));
        if let Some(quoted) = most_quoted(&candidates, message) {
            return Some(quoted.clone());
        }

        let mut fields = patterns.iter().flat_map(|pattern| self.find(field_of(pattern)));
        let field = fields.find(|field| field.node.is_present())?;
        Some(match field.node.items() {
            [only] => Self { node: only, ..field },
            _ => field,
        })
    }

    /// What the file calls an option, preferring a field that it sets.
    fn field_name(&self, kind: &str, option: &str) -> Option<String> {
        let label = labels::all().find(|label| label.flag == option);
        if let Some(label) = label {
            return Some(format!("the label {}", label.name));
        }

        let mut names = options::fields(kind, option).map(field_of);
        let set = names.clone().find(|name| !self.find(name).is_empty());
        set.or(names.next()).map(|name| format!("`{name}`"))
    }
}

/// The paths of the fields that a fault may be about.
fn patterns(kind: &str, fault: &Fault) -> Vec<String> {
    let named = match fault.field.as_str() {
        "" => Vec::from_iter(words(&fault.message).filter(|word| word.starts_with("--")).take(1)),
        field => field.split(" or ").collect(),
    };
    let listed = named.iter().flat_map(|name| options::fields(kind, name));
    let listed = Vec::from_iter(listed.map(str::to_owned));
    if !listed.is_empty() || fault.field.is_empty() {
        return listed;
    }

    let mut copied = Vec::new();
    if let Some(row) = PROJECT.field(kind) {
        add_copied(row.form.fields(), "", &fault.field, &mut copied);
    }
    copied
}

/// Adds the fields that the schema copies to this path of Docker's JSON. Either path may lack its
/// start, because the schema's paths begin at the enclosing item.
fn add_copied(rows: &[fields::FieldSpec], prefix: &str, json_path: &str, found: &mut Vec<String>) {
    let ends_with = |long: &str, short: &str| format!(".{long}").ends_with(&format!(".{short}"));
    for row in rows {
        let path = format!("{prefix}{}", row.name);
        let is_copied = [DeployTarget::Stack, DeployTarget::Containers].into_iter().any(|target| {
            matches!(row.effect(target), FieldEffect::Copied(to)
                if ends_with(json_path, to) || ends_with(to, json_path))
        });
        let is_object = matches!(row.form.long(), fields::FieldForm::Object(_));
        let step = if is_object { "." } else { ".*." };
        add_copied(row.form.fields(), &format!("{path}{step}"), json_path, found);
        found.extend(is_copied.then_some(path));
    }
}

fn field_of(pattern: &str) -> &str {
    pattern.split(".*").next().unwrap_or(pattern)
}

/// The place of which the message repeats more than of any other. Text in quotes goes first,
/// because the rest may list the valid values.
fn most_quoted<'a, 'b>(places: &'b [Place<'a>], message: &str) -> Option<&'b Place<'a>> {
    let in_quotes = quotations(message).flat_map(words).collect();
    let all = words(message).collect();
    let score = |place: &Place<'_>| {
        [&in_quotes, &all].map(|it| quoted_length(place.key, it) + quoted_in(place.node, it))
    };

    let best = places.iter().map(score).max().filter(|best| *best != [0, 0])?;
    let is_best = |score: [usize; 2]| score == best || best[0] > 0 && score[0] == best[0];
    let mut winners = places.iter().filter(|place| is_best(score(place)));
    winners.next().filter(|_| winners.next().is_none())
}

fn quotations(message: &str) -> impl Iterator<Item = &str> {
    let marks = message.match_indices(['`', '\'', '"']);
    let opening = marks.filter(|(at, _)| *at == 0 || message[..*at].ends_with(' '));
    opening.filter_map(|(at, mark)| Some(message[at + 1..].split_once(mark)?.0))
}

fn quoted_in(node: &YamlNode, quoted: &BTreeSet<&str>) -> usize {
    match &node.value {
        YamlValue::List(items) => items.iter().map(|item| quoted_in(item, quoted)).sum(),
        YamlValue::Map(map) => map.values().map(|item| quoted_in(item, quoted)).sum(),
        _ => quoted_length(&node.scalar().unwrap_or_default(), quoted),
    }
}

fn quoted_length(text: &str, quoted: &BTreeSet<&str>) -> usize {
    words(text).filter(|word| quoted.contains(word)).map(str::len).sum()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|it: char| !it.is_alphanumeric() && !"._-".contains(it)).filter(|it| !it.is_empty())
}

/// Replaces each option that has a name in the file. Quoted text is a command or the user's value,
/// and stays.
fn replace_options(text: &str, name_of: impl Fn(&str) -> Option<String>) -> String {
    let mut result = String::new();
    let mut is_quoted = false;
    for piece in text.split_inclusive(' ') {
        let option = piece.trim_end_matches([' ', ',', ';', ':', '.']);
        match (!is_quoted && option.starts_with("--")).then(|| name_of(option)).flatten() {
            Some(name) => result.extend([name.as_str(), &piece[option.len()..]]),
            None => result += piece,
        }
        is_quoted ^= piece.matches(['`', '"']).count() % 2 == 1;
    }
    result
}
