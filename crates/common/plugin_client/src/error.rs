//! The ways in which finding or calling a plugin fails.

use serde::{Deserialize, Serialize};
use types::{ErrorCode, Fault, FaultCause, PluginKind, foreign_text};

/// Why a plugin could not be used. The first two messages are Docker's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PluginError {
    #[error("plugin \"{plugin}\" not found")]
    NotFound { plugin: String },
    #[error("plugin {plugin} found but disabled")]
    Disabled { plugin: String },
    #[error("plugin {plugin} is not a {} plugin", kind.name())]
    WrongKind { plugin: String, kind: PluginKind },
    /// Nothing was sent.
    #[error("cannot reach plugin {plugin}: {problem}")]
    Unreachable { plugin: String, problem: String },
    /// The plugin may or may not have carried out the call.
    #[error("plugin {plugin} did not respond to {method}: {problem}")]
    NoResponse { plugin: String, method: String, problem: String },
    /// The plugin has probably carried out the call.
    #[error("plugin {plugin} sent an invalid response to {method}: {problem}")]
    InvalidResponse { plugin: String, method: String, problem: String },
    #[error("plugin {plugin} rejected {method}: {message}")]
    Rejected { plugin: String, method: String, status: u16, message: String },
}

impl PluginError {
    /// Returns `true` if the call may have taken effect although it failed.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        matches!(self, Self::NoResponse { .. } | Self::InvalidResponse { .. })
    }

    /// Returns `true` if the plugin itself has responded with an error.
    #[must_use]
    pub fn is_rejection(&self) -> bool {
        matches!(self, Self::Rejected { .. })
    }

    /// Returns `true` if the plugin does not implement an optional call.
    #[must_use]
    pub fn is_unimplemented(&self) -> bool {
        matches!(self, Self::Rejected { status: 404 | 501, .. })
    }
}

impl From<PluginError> for Fault {
    fn from(error: PluginError) -> Self {
        let (code, hint) = match &error {
            PluginError::NotFound { .. } => {
                (ErrorCode::NotFound, "list the plugins of this node with `shoal info`".to_owned())
            }
            PluginError::Disabled { plugin } => {
                (ErrorCode::Conflict, format!("run `shoal plugin enable {plugin}`"))
            }
            PluginError::WrongKind { .. } => (ErrorCode::Invalid, String::new()),
            _ => (ErrorCode::Internal, String::new()),
        };

        let cause = match &error {
            PluginError::Rejected { message, .. } if foreign_text::reports_full_disk(message) => {
                FaultCause::DiskFull
            }
            PluginError::Rejected { message, .. } => foreign_text::file_error(message),
            _ => FaultCause::Other,
        };
        Self::new(code, error.to_string()).hint(hint).cause(cause)
    }
}

/// Turns text from a plugin into one printable line of limited length.
pub(crate) fn printable(text: &str) -> String {
    let shown = text.trim().chars().take(MESSAGE_CHARS_MAX);
    shown.map(|character| if character.is_control() { ' ' } else { character }).collect()
}

const MESSAGE_CHARS_MAX: usize = 1_000;
