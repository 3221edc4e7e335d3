//! What a command would change.

use serde::{Deserialize, Serialize};

/// In front of a request's path, this has the leader try the request on a copy of its state. It is
/// no header or parameter, because an earlier release would ignore those and make the change.
pub const PREVIEW_ROOT: &str = "/shoal/preview";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Preview {
    pub changes: Vec<PlannedChange>,
    pub warnings: Vec<String>,
}

/// One object that would change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PlannedChange {
    pub action: PlannedAction,
    pub kind: String,
    pub name: String,
    /// Only for a new service.
    pub image: Option<String>,
    pub differences: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PlannedAction {
    Create,
    #[default]
    Update,
    Remove,
}

impl PlannedChange {
    #[must_use]
    pub fn new(action: PlannedAction, kind: &str, name: &str, differences: Vec<String>) -> Self {
        Self { action, kind: kind.to_owned(), name: name.to_owned(), image: None, differences }
    }

    /// A line for the object, and an indented one for each difference.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        let sign = match self.action {
            PlannedAction::Create => '+',
            PlannedAction::Update => '~',
            PlannedAction::Remove => '-',
        };
        let image = self.image.as_ref().map(|image| format!(" ({image})")).unwrap_or_default();
        let head = format!("{sign} {} {}{image}", self.kind, self.name);
        [head].into_iter().chain(self.differences.iter().map(|it| format!("    {it}"))).collect()
    }
}
