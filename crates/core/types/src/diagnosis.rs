//! An explanation of a failure: its cause, the evidence and one next step.
//!
//! The managers build it, and every client shows it in this order.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Diagnosis {
    /// One line that names the object, and ends with the decisive evidence.
    pub cause: String,
    /// Further facts and log lines, one line each. None of them repeats the cause.
    pub evidence: Vec<String>,
    pub next_step: NextStep,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NextStep {
    pub text: String,
    /// The words after `shoal` of the command in the text, if it can be run as it is.
    pub command: Vec<String>,
}

impl Diagnosis {
    /// The lines below the cause. In a terminal, the next step comes before the further evidence,
    /// so that the first two lines are enough to act on.
    pub fn lines_after_cause(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.next_step.text).chain(&self.evidence).map(String::as_str)
    }
}
