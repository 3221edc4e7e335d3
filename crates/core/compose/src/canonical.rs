//! Checks one file's tree against the field table, and converts its values to their long, typed
//! forms.
//!
//! Afterwards every value has the type of its form, and every path is absolute.

use crate::error::suggestion;
use crate::fields::{FieldForm, FieldSpec};
use crate::node::{MemoryBudget, Tag};
use crate::{ComposeError, YamlNode, YamlValue, merge, path};

/// The directories that relative paths and `~` are resolved against.
#[derive(Clone, Copy)]
pub(crate) struct BaseDirs<'a> {
    pub(crate) dir: &'a str,
    pub(crate) home: &'a str,
    /// Variables have not been replaced, so a value that has one can't be checked or converted.
    pub(crate) keeps_variables: bool,
}

fn has_field(form: &FieldForm, key: &str) -> bool {
    matches!(form, FieldForm::Object(fields) if fields.iter().any(|field| field.name == key))
}

fn wrong_type(name: &str, form: &FieldForm, node: &YamlNode) -> String {
    let message = format!("{name} must be {}", expected(form, node));

    // An object that is named like one of its own fields is usually a field of the one above it.
    match name.rsplit_once('.').filter(|(_, key)| has_field(form, key)) {
        Some((_, key)) => {
            format!("{message}; if `{key}` belongs to the entry above it, indent it further")
        }
        None => message,
    }
}

impl BaseDirs<'_> {
    /// `name` is the field's path, for errors. `budget` pays for what the conversion adds.
    pub(crate) fn convert(
        self,
        node: &mut YamlNode,
        form: &FieldForm,
        name: &str,
        budget: &mut MemoryBudget,
    ) -> Result<(), ComposeError> {
        if node.tag == Some(Tag::Reset) {
            node.value = YamlValue::Null;
        }
        let named = |error: ComposeError| ComposeError {
            message: format!("{name}: {}", error.message),
            ..error
        };
        if self.is_unresolved(node, form) {
            return Ok(());
        }
        match (form, &mut node.value) {
            (_, YamlValue::Null) => Ok(()),
            (FieldForm::Short(expand, long), _) => {
                let before = node.size_estimate();
                expand(node).map_err(named)?;
                budget.spend(node.size_estimate().saturating_sub(before), &node.location)?;
                self.convert(node, long, name, budget)
            }
            (FieldForm::Many(expand, long), _) => {
                let mut unresolved = Vec::new();
                if let YamlValue::List(items) = &mut node.value {
                    unresolved.extend(items.extract_if(.., |item| self.is_unresolved(item, form)));
                }
                expand(node, budget).map_err(named)?;
                if let YamlValue::List(items) = &mut node.value {
                    items.append(&mut unresolved);
                }
                self.convert(node, long, name, budget)
            }
            (
                FieldForm::Main(_, long) | FieldForm::IntOr(long),
                YamlValue::Map(_) | YamlValue::List(_),
            ) => self.convert(node, long, name, budget),
            (FieldForm::Main(key, long), scalar) => {
                let scalar = std::mem::take(scalar);
                node.set(key, scalar);
                self.convert(node, long, name, budget)
            }
            (FieldForm::List(item), YamlValue::List(items)) => {
                items.retain(|entry| entry.tag != Some(Tag::Reset));
                items.iter_mut().try_for_each(|entry| match entry.is_present() {
                    true => self.convert(entry, item, name, budget),
                    false => Err(named(entry.error("an item is empty"))),
                })
            }
            (FieldForm::Map(inner), YamlValue::Map(map)) => {
                (map.iter_mut()).try_for_each(|(key, entry)| {
                    self.convert(entry, inner, &format!("{name}.{key}"), budget)
                })
            }
            (FieldForm::Object(fields), YamlValue::Map(_)) => {
                self.object(node, fields, name, budget)
            }
            _ => {
                let wrong = || node.error(wrong_type(name, form, node));
                let before = node.text().len();
                node.value = self.scalar(node, form).ok_or_else(wrong)?;
                budget.spend(node.text().len().saturating_sub(before), &node.location)
            }
        }
    }

    fn is_unresolved(self, node: &YamlNode, form: &FieldForm) -> bool {
        self.keeps_variables
            && match form {
                FieldForm::Main(..) => false,
                FieldForm::Path | FieldForm::Context => node.text().starts_with('$'),
                _ => node.text().contains('$'),
            }
    }

    fn object(
        self,
        node: &mut YamlNode,
        fields: &[FieldSpec],
        name: &str,
        budget: &mut MemoryBudget,
    ) -> Result<(), ComposeError> {
        let is_bind = node["type"].text() == "bind";
        for (key, item) in node.map_mut().iter_mut().filter(|(key, _)| !key.starts_with("x-")) {
            let name = if name.is_empty() { key.clone() } else { format!("{name}.{key}") };
            let Some(field) = fields.iter().find(|field| field.name == key) else {
                let hint = match fields.iter().find(|field| has_field(&field.form, key)) {
                    Some(parent) => format!("; move it into `{}`", parent.name),
                    None if name == *key && item.get("image").is_some() => {
                        "; move it into `services`".to_owned()
                    }
                    None => suggestion(key, fields.iter().map(|field| field.name)),
                };
                return Err(item.error(format!("unknown field {name}{hint}")));
            };
            let is_source = is_bind && key == "source";
            if is_source && !item.text().starts_with(['/', '~']) {
                item.origin = crate::node::Origin::RelativePath;
            }
            let form = if is_source { &FieldForm::Path } else { &field.form };
            self.convert(item, form, &name, budget)?;
            merge::remove_duplicates(item, field.merge);
        }
        Ok(())
    }

    fn scalar(self, node: &YamlNode, form: &FieldForm) -> Option<YamlValue> {
        let text = node.scalar()?;
        let duration = || {
            let millis = i64::try_from(types::parse_duration(&text).ok()?.0).ok()?;
            millis.checked_mul(1_000_000)
        };
        Some(match form {
            FieldForm::Text => text.into(),
            FieldForm::Word(words) => words.contains(&text.as_str()).then_some(text)?.into(),
            FieldForm::Context if is_remote(&text) => text.into(),
            FieldForm::Path | FieldForm::Context => self.absolute(&text).into(),
            FieldForm::Target if text.is_empty() => text.into(),
            FieldForm::Target => path::clean(&text).into(),
            FieldForm::Flag => match text.to_lowercase().as_str() {
                "true" | "y" | "yes" | "on" => true.into(),
                "false" | "n" | "no" | "off" => false.into(),
                _ => return None,
            },
            FieldForm::Int | FieldForm::IntOr(_) => YamlValue::Int(text.parse().ok()?),
            FieldForm::Float => {
                YamlValue::Float(text.parse().ok().filter(|n: &f64| n.is_finite())?)
            }
            FieldForm::Bytes if text == "-1" => YamlValue::Int(-1),
            FieldForm::Bytes => YamlValue::Int(types::parse_size(&text)?.try_into().ok()?),
            FieldForm::Duration => YamlValue::Int(duration()?),
            FieldForm::Mode if matches!(node.value, YamlValue::Int(0..)) => node.value.clone(),
            FieldForm::Mode => YamlValue::Int(u32::from_str_radix(&text, 8).ok()?.into()),
            _ => return None,
        })
    }

    fn absolute(self, text: &str) -> String {
        let is_of_windows = text.starts_with("\\\\")
            || matches!(text.as_bytes(), [b'A'..=b'Z' | b'a'..=b'z', b':', b'/' | b'\\', ..]);
        match text.strip_prefix('~') {
            _ if text.is_empty() || is_of_windows => text.to_owned(),
            Some(rest) if !self.home.is_empty() => path::clean(&format!("{}/{rest}", self.home)),
            _ => path::join(self.dir, text),
        }
    }
}

fn is_remote(context: &str) -> bool {
    context.contains("://")
        || ["git@", "github.com/", "service:"].iter().any(|mark| context.starts_with(mark))
}

fn expected(form: &FieldForm, node: &YamlNode) -> String {
    let text = match form {
        FieldForm::Word(words) => {
            let hint = suggestion(node.text(), words.iter().copied());
            return format!("one of {}{hint}", words.join(", "));
        }
        FieldForm::Text | FieldForm::Path | FieldForm::Context | FieldForm::Target => "a string",
        FieldForm::Flag => "true or false",
        FieldForm::Int | FieldForm::IntOr(_) => "a whole number",
        FieldForm::Float => "a number",
        FieldForm::Bytes => "a size, such as 512m",
        FieldForm::Duration => "a duration of at least 1ms, such as 1m30s",
        FieldForm::Mode => "a file mode, such as 0440",
        FieldForm::List(_) => "a list: put `- ` before each item, or write [a, b]",
        FieldForm::Map(_)
        | FieldForm::Object(_)
        | FieldForm::Main(..)
        | FieldForm::Short(..)
        | FieldForm::Many(..) => "a mapping",
    };
    text.to_owned()
}
