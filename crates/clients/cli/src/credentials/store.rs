//! Stores and erases registry credentials where the Docker CLI would.
//!
//! `config.json` is replaced atomically, and its other settings are preserved.

use std::io::Write;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value as Json, json};

use super::{
    DOCKER_HUB, DOCKER_HUB_KEY, DockerConfig, HELPER_TIMEOUT, config_path, host_of, run_helper,
};
use crate::error::CliError;

/// The key under which Docker stores a registry's credentials.
pub(crate) fn server_of(registry: &str) -> String {
    match host_of(registry) {
        "" | DOCKER_HUB | "index.docker.io" | "registry-1.docker.io" => DOCKER_HUB_KEY.to_owned(),
        host => host.to_owned(),
    }
}

/// Stores credentials with the configured helper, or else in the file.
pub(crate) async fn save(server: &str, username: &str, password: &str) -> Result<(), CliError> {
    if let Some(helper) = helper_of(server)? {
        let login = json!({ "ServerURL": server, "Username": username, "Secret": password });
        return call_helper(&helper, "store", &login.to_string()).await;
    }
    let auth = STANDARD.encode(format!("{username}:{password}"));
    let path = path()?;
    change(&path, |auths| {
        auths.insert(server.to_owned(), json!({ "auth": auth }));
        true
    })?;
    eprintln!("WARNING! Your password is stored unencrypted in {}.", path.display());
    Ok(())
}

/// Returns `false` if there were none.
pub(crate) async fn remove_login(server: &str) -> Result<bool, CliError> {
    if let Some(helper) = helper_of(server)? {
        call_helper(&helper, "erase", server).await?;
        return Ok(true);
    }
    change(&path()?, |auths| auths.shift_remove(server).is_some())
}

fn path() -> Result<std::path::PathBuf, CliError> {
    config_path().ok_or_else(|| {
        CliError::failed("cannot find a directory to store the credentials in")
            .hint("set HOME or DOCKER_CONFIG")
    })
}

fn helper_of(server: &str) -> Result<Option<String>, CliError> {
    let config = DockerConfig::read(&path()?)?.unwrap_or_default();
    Ok(config.helper(server, server).map(str::to_owned))
}

async fn call_helper(name: &str, action: &str, input: &str) -> Result<(), CliError> {
    let program = format!("docker-credential-{name}");
    let failed =
        |problem: &dyn std::fmt::Display| CliError::failed(format!("{program}: {problem}"));
    if name.contains('/') {
        return Err(failed(&"a credential helper's name must not contain a directory"));
    }
    let reported = tokio::time::timeout(HELPER_TIMEOUT, run_helper(&program, action, input)).await;
    let reported =
        reported.map_err(|_| failed(&format!("no response within {HELPER_TIMEOUT:?}")))?;
    match reported.map_err(|error| failed(&error))? {
        (true, _) => Ok(()),
        (false, _) => Err(failed(&"exited with an error")),
    }
}

/// Edits the credentials in the file. `edit` returns whether it changed anything.
fn change(
    path: &Path,
    edit: impl FnOnce(&mut Map<String, Json>) -> bool,
) -> Result<bool, CliError> {
    let failed = |problem: &dyn std::fmt::Display| {
        CliError::failed(format!("cannot update {}: {problem}", path.display()))
    };
    let mut config = match std::fs::read(path) {
        Ok(bytes) => {
            let text = base::decode_text(&bytes).unwrap_or_default();
            serde_json::from_str(&text).map_err(|_| failed(&"it is not valid JSON"))?
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => json!({}),
        Err(error) => return Err(failed(&error)),
    };
    let fields = config.as_object_mut().ok_or_else(|| failed(&"it is not a JSON object"))?;
    let auths = fields.entry("auths").or_insert_with(|| json!({}));
    let auths = auths.as_object_mut().ok_or_else(|| failed(&"`auths` is not a JSON object"))?;
    if !edit(auths) {
        return Ok(false);
    }
    write(path, &config).map_err(|error| failed(&error))?;
    Ok(true)
}

fn write(path: &Path, config: &Json) -> std::io::Result<()> {
    // Behind a link the file itself is changed.
    let path = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let dir = path.parent().unwrap_or(&path);
    std::fs::create_dir_all(dir)?;
    // Only its owner can read a temporary file.
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(format!("{config:#}\n").as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registries_are_kept_as_docker_names_them() {
        for (registry, server) in [
            ("", DOCKER_HUB_KEY),
            ("docker.io", DOCKER_HUB_KEY),
            ("https://r.example:5000/v2/", "r.example:5000"),
            ("r.example", "r.example"),
        ] {
            assert_eq!(server_of(registry), server, "{registry}");
        }
    }

    #[test]
    fn only_the_login_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/config.json");
        let read = || -> Json { serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap() };
        let add = |auths: &mut Map<String, Json>| auths.insert("r".into(), json!({})).is_none();
        assert!(change(&path, add).unwrap());
        assert_eq!(read(), json!({ "auths": { "r": {} } }));
        std::fs::write(&path, r#"{"detachKeys": "x", "auths": {"r": {}, "s": {}}}"#).unwrap();
        assert!(change(&path, |auths| auths.shift_remove("r").is_some()).unwrap());
        assert_eq!(read(), json!({ "detachKeys": "x", "auths": { "s": {} } }));
        assert!(!change(&path, |auths| auths.shift_remove("r").is_some()).unwrap());
        std::fs::write(&path, "no JSON").unwrap();
        assert!(change(&path, |_| true).unwrap_err().message.contains("it is not valid JSON"));
        assert_eq!(std::fs::read(&path).unwrap(), b"no JSON");
    }
}
