//! Decrypts a stack's secret, config and env files in memory, as they are read.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use encrypted_files::AgeKeys;
use parking_lot::Mutex;

use crate::error::CliError;

/// Unset for commands that have no `--age-key`.
static KEYS: OnceLock<Option<AgeKeys>> = OnceLock::new();
static ENCRYPTED_PATHS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
static DECRYPTED_VALUES: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
/// Shorter values would match unrelated parts of a message.
const HIDDEN_BYTES_MIN: usize = 4;

/// Sets the keys for the rest of this process. Only the first call counts.
pub(crate) fn set_keys(text: Option<&str>) -> Result<(), CliError> {
    let keys = text.map(AgeKeys::parse).transpose();
    let _ = KEYS.set(keys.map_err(|error| CliError::usage("--age-key", error.to_string()))?);
    Ok(())
}

pub(crate) fn decrypt(path: &str, bytes: Vec<u8>) -> Result<Vec<u8>, String> {
    if matches!(KEYS.get(), Some(Some(_))) && encrypted_files::is_damaged_sops(&bytes) {
        return Err("it has SOPS values without valid metadata: encrypt it again".to_owned());
    }

    let Some(keys) = KEYS.get().filter(|_| encrypted_files::is_encrypted(&bytes)) else {
        return Ok(bytes);
    };
    let is_new = ENCRYPTED_PATHS.lock().insert(path.to_owned());
    if let Some(keys) = keys {
        let plain = encrypted_files::decrypt(keys, &bytes).map_err(|error| error.to_string())?;
        let text = base::decode_text(&plain);
        remember_values(&text.unwrap_or_else(|_| String::from_utf8_lossy(&plain).into()));
        return Ok(plain);
    }

    // The application may decrypt the file itself.
    if is_new {
        eprintln!("WARNING: {path} is used in its encrypted form: to decrypt it, use --age-key");
    }
    Ok(bytes)
}

/// The paths of the files that this command has decrypted so far.
pub(crate) fn decrypted_paths() -> BTreeSet<String> {
    let has_keys = matches!(KEYS.get(), Some(Some(_)));
    if has_keys { ENCRYPTED_PATHS.lock().clone() } else { BTreeSet::new() }
}

/// Compose files are stored in the cluster as they were read, which would reveal their content.
pub(crate) fn reject_encrypted_documents(project: &compose::Project) -> Result<(), CliError> {
    let paths = ENCRYPTED_PATHS.lock();
    let Some(path) = project.inputs.documents.keys().find(|path| paths.contains(*path)) else {
        return Ok(());
    };
    Err(CliError::failed(format!("{path}: a Compose file cannot be encrypted"))
        .hint("move its secret values to an encrypted env file"))
}

fn remember_values(text: &str) {
    let lines = text.split(['\r', '\n']);
    let values = lines.map(|line| line.split_once('=').map_or(line, |(_, value)| value));
    let values = values.map(|value| value.trim_matches([' ', '"', '\'']).to_owned());
    DECRYPTED_VALUES.lock().extend(values.filter(|value| value.len() >= HIDDEN_BYTES_MIN));
}

/// Hides the decrypted values that a message quotes in full.
pub(crate) fn redact(message: &str) -> String {
    let mut values: Vec<String> = DECRYPTED_VALUES.lock().iter().cloned().collect();
    // One value may contain another.
    values.sort_by_key(|value| std::cmp::Reverse(value.len()));
    values.iter().fold(message.to_owned(), |text, value| text.replace(value.as_str(), "***"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_does_not_quote_decrypted_values() {
        remember_values("A=hunter\rB='hunter2'\nC=1\n");
        assert_eq!(redact("line 1: invalid port hunter2"), "line 1: invalid port ***");
    }
}
