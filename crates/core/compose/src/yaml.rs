//! Parses YAML into a tree, with anchors, merge keys and tags. Plain scalars are typed as Go's
//! parser types them.
//!
//! Depth and size are bounded, however aliases are used.

use std::collections::BTreeMap;

use granit_parser::{Event, Parser, ScalarStyle};

use crate::node::{MemoryBudget, Tag};
use crate::{ComposeError, Location, YamlNode, YamlValue};

/// A list or map that is still being parsed. A map's keys and values alternate in `items`.
struct OpenCollection {
    node: YamlNode,
    anchor: usize,
    items: Vec<YamlNode>,
}

/// The documents of a file.
pub(crate) fn parse(
    path: &str,
    text: &str,
    budget: &mut MemoryBudget,
) -> Result<Vec<YamlNode>, ComposeError> {
    let file = Location::of_file(path);
    let at = |line, column: usize| Location { line, column: column + 1, ..file.clone() };
    let mut documents = Vec::new();
    let mut open = Vec::<OpenCollection>::new();
    let mut anchors = BTreeMap::<usize, YamlNode>::new();
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|error| {
            let marker = error.marker();
            syntax_error(&error.info(), text, at(marker.line(), marker.col()))
        })?;
        let location = at(span.start.line(), span.start.col());
        let is_map = matches!(event, Event::MappingStart { .. });
        let (node, anchor) = match event {
            Event::Scalar { value, style, anchor_id, tag, .. } => {
                let tag = tag.as_ref().map_or("", |tag| tag.suffix());
                let is_key = open.last().is_some_and(OpenCollection::wants_key);
                let is_typed =
                    matches!(style, ScalarStyle::Plain { .. }) && tag != "str" && !is_key;
                let value =
                    if is_typed { parse_plain_scalar(&value) } else { YamlValue::from(&*value) };
                let node = YamlNode { value, location, tag: tag_of(tag), ..YamlNode::default() };
                budget.spend(node.size_estimate(), &node.location)?;
                (node, anchor_id)
            }
            Event::SequenceStart { anchor_id, tag, .. }
            | Event::MappingStart { anchor_id, tag, .. } => {
                check_depth(open.len() + 1, &location)?;
                budget.spend(size_of::<YamlNode>(), &location)?;
                let value = if is_map { YamlValue::Map(BTreeMap::new()) } else { YamlValue::Null };
                let tag = tag.and_then(|tag| tag_of(tag.suffix()));
                let node = YamlNode { value, location, tag, ..YamlNode::default() };
                open.push(OpenCollection { node, anchor: anchor_id, items: Vec::new() });
                continue;
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => match open.pop() {
                Some(last) => last.close()?,
                None => continue,
            },
            Event::Alias { anchor_id, .. } => {
                let node = anchors.get(&anchor_id);
                let node = node.ok_or_else(|| location.error("an anchor cannot contain itself"))?;
                check_depth(open.len() + node.depth(), &location)?;
                budget.spend(node.size_estimate(), &location)?;
                (node.clone(), 0)
            }
            _ => continue,
        };
        if anchor != 0 {
            budget.spend(node.size_estimate(), &node.location)?;
            anchors.insert(anchor, node.clone());
        }
        open.last_mut().map_or(&mut documents, |last| &mut last.items).push(node);
    }
    Ok(documents)
}

impl OpenCollection {
    fn wants_key(&self) -> bool {
        self.node.is_present() && self.items.len().is_multiple_of(2)
    }

    fn close(self) -> Result<(YamlNode, usize), ComposeError> {
        let Self { mut node, anchor, items } = self;
        let YamlValue::Map(map) = &mut node.value else {
            return Ok((YamlNode { value: YamlValue::List(items), ..node }, anchor));
        };
        let mut items = items.into_iter();
        let mut merged = Vec::new();
        while let (Some(key), Some(value)) = (items.next(), items.next()) {
            let name = key.scalar().ok_or_else(|| key.error("a key must be a string"))?;
            let value = YamlNode { location: key.location.clone(), ..value };
            if name == "<<" {
                merged.extend(if let YamlValue::List(all) = value.value {
                    all
                } else {
                    vec![value]
                });
            } else if let Some(first) = map.insert(name.clone(), value) {
                let line = first.location.line;
                return Err(
                    key.error(format!("duplicate key `{name}`: first defined on line {line}"))
                );
            }
        }
        for source in merged {
            let YamlValue::Map(source) = source.value else {
                return Err(source.error("`<<` takes a mapping, or a list of mappings"));
            };
            for (key, value) in source {
                map.entry(key).or_insert(value);
            }
        }
        Ok((node, anchor))
    }
}

fn check_depth(depth: usize, place: &Location) -> Result<(), ComposeError> {
    match depth {
        ..=DEPTH_MAX => Ok(()),
        _ => Err(place.error(format!("values are nested more than {DEPTH_MAX} deep"))),
    }
}

fn tag_of(name: &str) -> Option<Tag> {
    match name {
        "reset" => Some(Tag::Reset),
        "override" => Some(Tag::Override),
        _ => None,
    }
}

fn parse_plain_scalar(text: &str) -> YamlValue {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => YamlValue::Null,
        "true" | "True" | "TRUE" => YamlValue::Bool(true),
        "false" | "False" | "FALSE" => YamlValue::Bool(false),
        _ => number(text).unwrap_or_else(|| text.into()),
    }
}

/// A leading zero means octal, as in YAML 1.1.
fn number(text: &str) -> Option<YamlValue> {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    if !unsigned.starts_with(|first: char| first.is_ascii_digit() || first == '.') {
        return None;
    }
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let digits = unsigned.replace('_', "").to_ascii_lowercase();
    let radixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)].into_iter();
    let mut radixes = radixes.filter_map(|(mark, radix)| Some((digits.strip_prefix(mark)?, radix)));
    let (rest, radix) = radixes.find(|_| digits != "0").unwrap_or((&digits, 10));
    match u64::from_str_radix(rest, radix).ok().filter(|_| !rest.starts_with('+')) {
        Some(whole) => Some(YamlValue::Int(sign * i64::try_from(whole).ok()?)),
        None => {
            let number = digits.parse::<f64>().ok().filter(|number| number.is_finite())?;
            Some(YamlValue::Float(sign as f64 * number))
        }
    }
}

const DEPTH_MAX: usize = 100;

/// Adds advice to a syntax error, for the most common mistakes.
fn syntax_error(problem: &str, text: &str, at: Location) -> ComposeError {
    // The parser reports a tab after a plain value at the start of that value.
    let mut lines = text.lines().zip(1..).skip(at.line.saturating_sub(1));
    let current = lines.clone().next().map_or("", |(line, _)| line);
    let is_tab = problem.contains("tab") || tab_column(current).is_some();
    let tab = lines.find_map(|(line, number)| Some((number, tab_column(line)?)));
    if let Some((line, column)) = tab.filter(|_| is_tab) {
        let at = if line == at.line { at } else { Location { line, column, ..at } };
        return at.error(format!("{problem}: indent with spaces"));
    }

    let current = current.split(" #").next().unwrap_or_default();
    if current.matches(": ").count() > 1 && !current.contains(['{', '"', '\'']) {
        return at.error(format!("{problem}: quote a value that contains a colon"));
    }
    let hint = "in this line and the one above, check the indentation, that each key is followed \
                by a colon and a space, and that quotes and brackets are closed";
    ComposeError { hint: hint.to_owned(), ..at.error(problem) }
}

/// The column of the first tab in a line's indentation.
fn tab_column(line: &str) -> Option<usize> {
    let rest = line.trim_start_matches(' ');
    rest.starts_with('\t').then(|| line.len() - rest.len() + 1)
}
