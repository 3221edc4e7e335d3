//! The schema of Compose fields: each field's form, merge rule, and effect on a container and on a
//! service.
//!
//! The rows are in `table`. A field without a row is rejected, and supporting a new field means
//! adding a row.

mod table;

pub use table::{PROJECT, SERVICE};

use crate::node::MemoryBudget;
use crate::{ComposeError, DeployTarget, YamlNode, YamlValue};

/// The top-level parts that services refer to, and that have a name outside the project.
pub const RESOURCES: [&str; 4] = ["networks", "volumes", "secrets", "configs"];

#[derive(Clone, Copy)]
pub struct FieldSpec {
    pub name: &'static str,
    pub form: FieldForm,
    pub(crate) merge: MergeRule,
    pub(crate) output: OutputRule,
    pub(crate) is_required: bool,
    container: FieldEffect,
    service: FieldEffect,
}

#[derive(Clone, Copy)]
pub enum FieldForm {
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
    List(&'static FieldForm),
    /// A map with user-defined keys.
    Map(&'static FieldForm),
    Object(&'static [FieldSpec]),
    /// An object, or the value of this one of its fields alone.
    Main(&'static str, &'static FieldForm),
    IntOr(&'static FieldForm),
    /// A function that writes a short form out, and the long form.
    Short(fn(&mut YamlNode) -> Result<(), ComposeError>, &'static FieldForm),
    /// A short form that may expand to very many items. They count against the budget before they
    /// are created.
    Many(fn(&mut YamlNode, &mut MemoryBudget) -> Result<(), ComposeError>, &'static FieldForm),
}

/// How a later file changes a value.
#[derive(Clone, Copy)]
pub(crate) enum MergeRule {
    /// Maps are merged, lists appended, scalars replaced.
    Deep,
    Replace,
    /// Merged if both agree on this field, else replaced.
    IfSame(&'static str),
    /// A list in which an item replaces the one with the same key.
    Unique(fn(&YamlNode) -> String),
    /// A list in which an item is merged into the one with the same key.
    Join(fn(&YamlNode) -> String),
}

/// When a field appears in the resolved model.
#[derive(Clone, Copy)]
pub(crate) enum OutputRule {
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
pub enum FieldEffect {
    /// The value goes as it is to this path of Docker's JSON.
    Copied(&'static str),
    /// Code translates it, or a command obeys it.
    Translated,
    /// It has nothing to act on here, as `deploy.placement` on one host: one file serves both.
    Unused,
    /// It is harmless to leave out, so it only gives a warning with this text.
    Ignored(&'static str),
    /// Leaving it out would be unsafe or change the result. Carries the reason and a workaround.
    Unsupported(&'static str),
}

impl FieldForm {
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
    pub fn fields(&self) -> &'static [FieldSpec] {
        match self.long() {
            Self::Object(fields) => fields,
            Self::List(inner) | Self::Map(inner) => inner.fields(),
            _ => &[],
        }
    }

    #[must_use]
    pub fn field(&self, name: &str) -> Option<&'static FieldSpec> {
        self.fields().iter().find(|field| field.name == name)
    }
}

const fn row(name: &'static str, form: FieldForm) -> FieldSpec {
    let container = FieldEffect::Translated;
    let service = FieldEffect::Translated;
    let merge = MergeRule::Deep;
    let output = OutputRule::IfSet;
    FieldSpec { name, form, merge, output, is_required: false, container, service }
}

impl FieldSpec {
    #[must_use]
    pub const fn effect(&self, target: DeployTarget) -> FieldEffect {
        match target {
            DeployTarget::Containers => self.container,
            DeployTarget::Stack => self.service,
        }
    }

    const fn merge(self, merge: MergeRule) -> Self {
        Self { merge, ..self }
    }

    const fn output(self, output: OutputRule) -> Self {
        Self { output, ..self }
    }

    const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    const fn both(self, effect: FieldEffect) -> Self {
        self.to(effect, effect)
    }

    const fn to(self, container: FieldEffect, service: FieldEffect) -> Self {
        Self { container, service, ..self }
    }
}

/// Calls `each` for all rows of all objects below `node`: with the field's path, and the object.
pub fn visit(
    node: &YamlNode,
    form: &FieldForm,
    path: &str,
    each: &mut dyn FnMut(&str, &FieldSpec, &YamlNode),
) {
    let below = |key: &str| if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") };
    match form.long() {
        FieldForm::List(form) => node.items().iter().for_each(|item| visit(item, form, path, each)),
        FieldForm::Map(form) => {
            node.entries().for_each(|(key, item)| visit(item, form, &below(key), each))
        }
        FieldForm::Object(fields) if matches!(node.value, YamlValue::Map(_)) => {
            for field in *fields {
                let path = below(field.name);
                each(&path, field, node);
                visit(&node[field.name], &field.form, &path, each);
            }
        }
        _ => {}
    }
}

/// Docker's JSON of the fields of an object that are [`FieldEffect::Copied`], also of objects
/// within it. Objects in lists and maps are left to the caller.
#[must_use]
pub fn copied(node: &YamlNode, fields: &[FieldSpec], target: DeployTarget) -> serde_json::Value {
    fn add(
        node: &YamlNode,
        fields: &[FieldSpec],
        target: DeployTarget,
        json: &mut serde_json::Value,
    ) {
        for field in fields.iter().filter(|field| node[field.name].is_present()) {
            match (field.effect(target), field.form.long()) {
                (FieldEffect::Copied(path), _) => {
                    let slot = path.split('.').fold(&mut *json, |json, key| &mut json[key]);
                    *slot = node[field.name].to_json();
                }
                (FieldEffect::Translated, FieldForm::Object(inner)) => {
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
