//! The schema of Compose fields: each field's form, merge rule, and effect on a container and on a
//! service.
//!
//! The rows are in `table`. A field without a row is rejected, and supporting a new field means
//! adding a row.

mod table;

pub use table::{PROJECT, SERVICE};

use crate::node::Budget;
use crate::{Error, Node, Target, Value};

/// The top-level parts that services refer to, and that have a name outside the project.
pub const RESOURCES: [&str; 4] = ["networks", "volumes", "secrets", "configs"];

#[derive(Clone, Copy)]
pub struct Field {
    pub name: &'static str,
    pub form: Form,
    pub(crate) merge: Merge,
    pub(crate) output: Output,
    pub(crate) is_required: bool,
    container: Effect,
    service: Effect,
}

#[derive(Clone, Copy)]
pub enum Form {
    Text,
    Word(&'static [&'static str]),
    /// A path on the host, relative to the project's directory.
    Path,
    /// A path on the host, or a URL.
    Context,
    /// A path in the container.
    Target,
    Flag,
    Int,
    Float,
    Bytes,
    Duration,
    Mode,
    List(&'static Form),
    /// A map with user-defined keys.
    Map(&'static Form),
    Object(&'static [Field]),
    /// An object, or the value of this one of its fields alone.
    Main(&'static str, &'static Form),
    IntOr(&'static Form),
    /// A function that writes a short form out, and the long form.
    Short(fn(&mut Node) -> Result<(), Error>, &'static Form),
    /// A short form that can stand for very many items, and pays for them before it creates them.
    Many(fn(&mut Node, &mut Budget) -> Result<(), Error>, &'static Form),
}

/// How a later file changes a value.
#[derive(Clone, Copy)]
pub(crate) enum Merge {
    /// Maps are merged, lists appended, scalars replaced.
    Deep,
    Replace,
    /// Merged if both agree on this field, else replaced.
    IfSame(&'static str),
    /// A list in which an item replaces the one with the same key.
    Unique(fn(&Node) -> String),
    /// A list in which an item is merged into the one with the same key.
    Join(fn(&Node) -> String),
}

/// When a field appears in the resolved model.
#[derive(Clone, Copy)]
pub(crate) enum Output {
    IfSet,
    /// Also zero and `false`.
    IfGiven,
    IfFalse,
    Always,
    Never,
    Sorted,
    /// Always, under another key.
    As(&'static str),
}

/// What a field does for a container, or for a service of a stack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The value goes as it is to this path of Docker's JSON.
    Copied(&'static str),
    /// Code translates it, or a command obeys it.
    Translated,
    /// It has nothing to act on here, as `deploy.placement` on one host: one file serves both.
    Unused,
    /// Carries the reason and a workaround.
    Refused(&'static str),
}

impl Form {
    #[must_use]
    pub fn long(&self) -> &Self {
        match self {
            Self::Main(_, long)
            | Self::IntOr(long)
            | Self::Short(_, long)
            | Self::Many(_, long) => long.long(),
            form => form,
        }
    }

    /// The rows of an object, or of the objects in a list or map.
    #[must_use]
    pub fn fields(&self) -> &'static [Field] {
        match self.long() {
            Self::Object(fields) => fields,
            Self::List(inner) | Self::Map(inner) => inner.fields(),
            _ => &[],
        }
    }

    #[must_use]
    pub fn field(&self, name: &str) -> Option<&'static Field> {
        self.fields().iter().find(|field| field.name == name)
    }
}

const fn row(name: &'static str, form: Form) -> Field {
    let (container, service) = (Effect::Translated, Effect::Translated);
    let (merge, output) = (Merge::Deep, Output::IfSet);
    Field { name, form, merge, output, is_required: false, container, service }
}

impl Field {
    #[must_use]
    pub const fn effect(&self, target: Target) -> Effect {
        match target {
            Target::Containers => self.container,
            Target::Stack => self.service,
        }
    }

    const fn merge(self, merge: Merge) -> Self {
        Self { merge, ..self }
    }

    const fn output(self, output: Output) -> Self {
        Self { output, ..self }
    }

    const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    const fn both(self, effect: Effect) -> Self {
        self.to(effect, effect)
    }

    const fn to(self, container: Effect, service: Effect) -> Self {
        Self { container, service, ..self }
    }
}

/// Calls `each` for all rows of all objects below `node`: with the field's path, and the object.
pub fn visit(node: &Node, form: &Form, path: &str, each: &mut dyn FnMut(&str, &Field, &Node)) {
    let below = |key: &str| if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") };
    match form.long() {
        Form::List(form) => node.items().iter().for_each(|one| visit(one, form, path, each)),
        Form::Map(form) => {
            node.entries().for_each(|(key, one)| visit(one, form, &below(key), each))
        }
        Form::Object(fields) if matches!(node.value, Value::Map(_)) => {
            for field in *fields {
                let path = below(field.name);
                each(&path, field, node);
                visit(&node[field.name], &field.form, &path, each);
            }
        }
        _ => {}
    }
}

/// Docker's JSON of the fields of an object that are [`Effect::Copied`], also of objects within it.
/// Objects in lists and maps are left to the caller.
#[must_use]
pub fn copied(node: &Node, fields: &[Field], target: Target) -> serde_json::Value {
    fn add(node: &Node, fields: &[Field], target: Target, json: &mut serde_json::Value) {
        for field in fields.iter().filter(|field| node[field.name].is_given()) {
            match (field.effect(target), field.form.long()) {
                (Effect::Copied(path), _) => {
                    let slot = path.split('.').fold(&mut *json, |json, key| &mut json[key]);
                    *slot = node[field.name].to_json();
                }
                (Effect::Translated, Form::Object(inner)) => {
                    add(&node[field.name], inner, target, json)
                }
                _ => {}
            }
        }
    }
    let mut json = serde_json::json!({});
    add(node, fields, target, &mut json);
    json
}
