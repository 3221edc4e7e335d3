//! Checks one file's tree against the field table, and converts its values to their long, typed
//! forms.
//!
//! Afterwards every value has the type of its form, and every path is absolute.

use crate::error::suggestion;
use crate::fields::{Field, Form};
use crate::node::{Budget, Tag};
use crate::{Error, Node, Value, merge, path};

/// The directories that relative paths and `~` are resolved against.
#[derive(Clone, Copy)]
pub(crate) struct Folders<'a> {
    pub(crate) dir: &'a str,
    pub(crate) home: &'a str,
}

impl Folders<'_> {
    /// `name` is the field's path, for errors. `budget` pays for what the conversion adds.
    pub(crate) fn convert(
        self,
        node: &mut Node,
        form: &Form,
        name: &str,
        budget: &mut Budget,
    ) -> Result<(), Error> {
        if node.tag == Some(Tag::Reset) {
            node.value = Value::Null;
        }
        let named = |error: Error| Error { message: format!("{name}: {}", error.message), ..error };
        match (form, &mut node.value) {
            (_, Value::Null) => Ok(()),
            (Form::Short(expand, long), _) => {
                let before = node.weight();
                expand(node).map_err(named)?;
                budget.spend(node.weight().saturating_sub(before), &node.place)?;
                self.convert(node, long, name, budget)
            }
            (Form::Many(expand, long), _) => {
                expand(node, budget).map_err(named)?;
                self.convert(node, long, name, budget)
            }
            (Form::Main(_, long) | Form::IntOr(long), Value::Map(_) | Value::List(_)) => {
                self.convert(node, long, name, budget)
            }
            (Form::Main(key, long), scalar) => {
                let scalar = std::mem::take(scalar);
                node.set(key, scalar);
                self.convert(node, long, name, budget)
            }
            (Form::List(item), Value::List(items)) => {
                items.retain(|one| one.tag != Some(Tag::Reset));
                items.iter_mut().try_for_each(|one| match one.is_given() {
                    true => self.convert(one, item, name, budget),
                    false => Err(named(one.error("an item is empty"))),
                })
            }
            (Form::Map(inner), Value::Map(map)) => (map.iter_mut()).try_for_each(|(key, one)| {
                self.convert(one, inner, &format!("{name}.{key}"), budget)
            }),
            (Form::Object(fields), Value::Map(_)) => self.object(node, fields, name, budget),
            _ => {
                let wrong = || node.error(format!("{name} must be {}", expected(form, node)));
                let before = node.text().len();
                node.value = self.scalar(node, form).ok_or_else(wrong)?;
                budget.spend(node.text().len().saturating_sub(before), &node.place)
            }
        }
    }

    fn object(
        self,
        node: &mut Node,
        fields: &[Field],
        name: &str,
        budget: &mut Budget,
    ) -> Result<(), Error> {
        let is_bind = node["type"].text() == "bind";
        for (key, one) in node.map_mut().iter_mut().filter(|(key, _)| !key.starts_with("x-")) {
            let name = if name.is_empty() { key.clone() } else { format!("{name}.{key}") };
            let Some(field) = fields.iter().find(|field| field.name == key) else {
                let hint = suggestion(key, fields.iter().map(|field| field.name));
                return Err(one.error(format!("unknown field {name}{hint}")));
            };
            let form = if is_bind && key == "source" { &Form::Path } else { &field.form };
            self.convert(one, form, &name, budget)?;
            merge::remove_repeats(one, field.merge);
        }
        Ok(())
    }

    fn scalar(self, node: &Node, form: &Form) -> Option<Value> {
        let text = node.scalar()?;
        let duration = || {
            let millis = i64::try_from(types::parse_duration(&text).ok()?.0).ok()?;
            millis.checked_mul(1_000_000)
        };
        Some(match form {
            Form::Text => text.into(),
            Form::Word(words) => words.contains(&text.as_str()).then_some(text)?.into(),
            Form::Context if is_remote(&text) => text.into(),
            Form::Path | Form::Context => self.absolute(&text).into(),
            Form::Target if text.is_empty() => text.into(),
            Form::Target => path::clean(&text).into(),
            Form::Flag => match text.to_lowercase().as_str() {
                "true" | "y" | "yes" | "on" => true.into(),
                "false" | "n" | "no" | "off" => false.into(),
                _ => return None,
            },
            Form::Int | Form::IntOr(_) => Value::Int(text.parse().ok()?),
            Form::Float => Value::Float(text.parse().ok().filter(|n: &f64| n.is_finite())?),
            Form::Bytes if text == "-1" => Value::Int(-1),
            Form::Bytes => Value::Int(types::parse_size(&text)?.try_into().ok()?),
            Form::Duration => Value::Int(duration()?),
            Form::Mode if matches!(node.value, Value::Int(0..)) => node.value.clone(),
            Form::Mode => Value::Int(u32::from_str_radix(&text, 8).ok()?.into()),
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

fn expected(form: &Form, node: &Node) -> String {
    let text = match form {
        Form::Word(words) => {
            let hint = suggestion(node.text(), words.iter().copied());
            return format!("one of {}{hint}", words.join(", "));
        }
        Form::Text | Form::Path | Form::Context | Form::Target => "a text",
        Form::Flag => "true or false",
        Form::Int | Form::IntOr(_) => "a whole number",
        Form::Float => "a number",
        Form::Bytes => "a size, such as 512m",
        Form::Duration => "a duration of at least 1ms, such as 1m30s",
        Form::Mode => "a file mode, such as 0440",
        Form::List(_) => "a list",
        Form::Map(_) | Form::Object(_) | Form::Main(..) | Form::Short(..) | Form::Many(..) => {
            "a mapping"
        }
    };
    text.to_owned()
}
