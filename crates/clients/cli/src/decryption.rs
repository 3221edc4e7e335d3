//! Decrypts a stack's secret, config and env files in memory, as they are read.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use encrypted_files::AgeKeys;
use parking_lot::Mutex;

use crate::error::CliError;

/// Unset for commands that have no `--age-key`.
static KEYS: OnceLock<Option<AgeKeys>> = OnceLock::new();
static ENCRYPTED_PATHS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Sets the keys for the rest of this process. Only the first call counts.
pub(crate) fn set_keys(text: Option<&str>) -> Result<(), CliError> {
    let keys = text.map(AgeKeys::parse).transpose();
    let _ = KEYS.set(keys.map_err(|error| CliError::usage("--age-key", error.to_string()))?);
    Ok(())
}

pub(crate) fn decrypt(path: &str, bytes: Vec<u8>) -> Result<Vec<u8>, String> {
    let Some(keys) = KEYS.get().filter(|_| encrypted_files::is_encrypted(&bytes)) else {
        return Ok(bytes);
    };
    let is_new = ENCRYPTED_PATHS.lock().insert(path.to_owned());
    if let Some(keys) = keys {
        return encrypted_files::decrypt(keys, &bytes).map_err(|error| error.to_string());
    }

    // The application may decrypt the file itself.
    if is_new {
        eprintln!("WARNING: {path} is used in its encrypted form: to decrypt it, use --age-key");
    }
    Ok(bytes)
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
