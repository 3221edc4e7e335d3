//! Reads registry credentials from Docker's `config.json` and its credential helpers.
//!
//! Only the requested registry's credentials are read, and they never appear in a message. A
//! helper's output is only repeated where its protocol says that it is an error.

mod store;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::OnceLock;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use crate::error::CliError;

pub(crate) use store::{remove_login, save, server_of};

/// Login for a registry: a password or a token.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Credentials {
    Password { username: String, password: String },
    IdentityToken(String),
    RegistryToken(String),
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(redacted)")
    }
}

/// Replaces the user's file in a confined process, which has neither that nor any helpers.
static GIVEN_CONFIG: OnceLock<DockerConfig> = OnceLock::new();

pub(crate) fn set_config(text: &str) -> Result<(), CliError> {
    let config = serde_json::from_str(if text.is_empty() { "{}" } else { text });
    let invalid = |_| CliError::usage("--registry-secret", "not a valid Docker config.json");
    let _ = GIVEN_CONFIG.set(config.map_err(invalid)?);
    Ok(())
}

/// The user's credentials for `registry` (`docker.io`, `host:port`), where there are any.
pub(crate) async fn find(registry: &str) -> Result<Option<Credentials>, CliError> {
    let server = if registry == DOCKER_HUB { DOCKER_HUB_KEY } else { registry };
    if let Some(config) = GIVEN_CONFIG.get() {
        let source = Path::new("--registry-secret");
        return config.entry(server).map_or(Ok(None), |(key, auth)| auth.credentials(source, key));
    }

    let Some(path) = config_path() else { return Ok(None) };
    let Some(config) = DockerConfig::read(&path)? else { return Ok(None) };
    match config.helper(registry, server) {
        Some(helper) => ask_helper(helper, server).await,
        None => config.entry(server).map_or(Ok(None), |(key, auth)| auth.credentials(&path, key)),
    }
}

/// `$DOCKER_CONFIG/config.json`, else that of the home directory.
fn config_path() -> Option<PathBuf> {
    let given = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let dir = given("DOCKER_CONFIG")
        .map(PathBuf::from)
        .or_else(|| given("HOME").map(|home| Path::new(&home).join(".docker")))?;
    Some(dir.join("config.json"))
}

/// The part of Docker's configuration that is about credentials.
#[derive(Default, Deserialize)]
#[serde(default)]
struct DockerConfig {
    auths: BTreeMap<String, Auth>,
    #[serde(rename = "credsStore")]
    store: String,
    #[serde(rename = "credHelpers")]
    helpers: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Auth {
    /// `user:password` in base 64.
    auth: String,
    username: String,
    password: String,
    #[serde(rename = "identitytoken")]
    identity_token: String,
    #[serde(rename = "registrytoken")]
    registry_token: String,
}

impl DockerConfig {
    /// `None` when there is no such file.
    fn read(path: &Path) -> Result<Option<Self>, CliError> {
        let problem = |problem: &dyn fmt::Display| {
            CliError::failed(format!("cannot read {}: {problem}", path.display()))
                .hint("fix the file, or set DOCKER_CONFIG to another directory")
        };
        let text = match std::fs::read(path) {
            Ok(bytes) => base::decode_text(&bytes).map_err(|it| problem(&format!("it {it}")))?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(problem(&error)),
        };
        // Report only the position, since the text may be part of a secret.
        serde_json::from_str(&text).map(Some).map_err(|error| {
            let line = error.line();
            let column = error.column();
            problem(&format!("invalid Docker configuration at line {line}, column {column}"))
        })
    }

    /// A helper for this registry wins over the default one.
    fn helper(&self, registry: &str, server: &str) -> Option<&str> {
        let own = self.helpers.get(server).or_else(|| self.helpers.get(registry));
        own.or(Some(&self.store)).map(String::as_str).filter(|name| !name.is_empty())
    }

    /// Looks up the exact key first, and then its host, since old clients wrote `https://host/v1/`.
    fn entry(&self, server: &str) -> Option<(&str, &Auth)> {
        let wanted = host_of(server);
        self.auths
            .get_key_value(server)
            .or_else(|| self.auths.iter().find(|(key, _)| host_of(key) == wanted))
            .map(|(key, auth)| (key.as_str(), auth))
    }
}

fn host_of(key: &str) -> &str {
    let bare = key.strip_prefix("https://").or_else(|| key.strip_prefix("http://")).unwrap_or(key);
    bare.split('/').next().unwrap_or(bare)
}

impl Auth {
    fn credentials(&self, path: &Path, key: &str) -> Result<Option<Credentials>, CliError> {
        if !self.registry_token.is_empty() {
            return Ok(Some(Credentials::RegistryToken(self.registry_token.clone())));
        }
        if !self.identity_token.is_empty() {
            return Ok(Some(Credentials::IdentityToken(self.identity_token.clone())));
        }
        if self.auth.is_empty() {
            let username = self.username.clone();
            let password = self.password.clone();
            let given = !username.is_empty();
            return Ok(given.then_some(Credentials::Password { username, password }));
        }
        decode(&self.auth).map(Some).ok_or_else(|| {
            let path = path.display();
            CliError::failed(format!(
                "{path}: auths.{key}.auth is not a base64-encoded user:password"
            ))
            .hint("log in again with the tool that wrote it")
        })
    }
}

fn decode(text: &str) -> Option<Credentials> {
    let text = text.trim();
    let bytes = STANDARD.decode(text).or_else(|_| STANDARD_NO_PAD.decode(text)).ok()?;
    let plain = String::from_utf8(bytes).ok()?;
    let (username, password) = plain.split_once(':')?;
    // Old clients padded it.
    let password = password.trim_matches('\0').to_owned();
    Some(Credentials::Password { username: username.to_owned(), password })
}

/// Response of a credential helper.
#[derive(Deserialize)]
struct HelperResponse {
    #[serde(rename = "Username")]
    username: String,
    #[serde(rename = "Secret")]
    secret: String,
}

/// Asks `docker-credential-NAME get`, whose protocol is a line in, JSON out.
async fn ask_helper(name: &str, server: &str) -> Result<Option<Credentials>, CliError> {
    let program = format!("docker-credential-{name}");
    let failed = |problem: &dyn fmt::Display| {
        CliError::failed(format!("{program}: {problem}")).hint(
            "this credential helper is set by credsStore or credHelpers in Docker's config.json",
        )
    };
    if name.contains('/') {
        return Err(failed(&"a credential helper's name must not contain a directory"));
    }
    let requested = tokio::time::timeout(HELPER_TIMEOUT, run_helper(&program, "get", server)).await;
    let requested =
        requested.map_err(|_| failed(&format!("no response within {HELPER_TIMEOUT:?}")))?;
    let (success, output) = requested.map_err(|error| failed(&error))?;
    if !success {
        // The protocol's text for an error; "not found" is an answer.
        let text = String::from_utf8_lossy(&output);
        let line = text.lines().next().unwrap_or_default().trim();
        return if line.to_ascii_lowercase().contains(NOT_FOUND) {
            Ok(None)
        } else {
            Err(failed(&if line.is_empty() { "exited with an error" } else { line }))
        };
    }
    let response: HelperResponse = serde_json::from_slice(&output)
        .map_err(|_| failed(&"its output is not a valid credential helper response"))?;
    Ok(match response.username.as_str() {
        "" if response.secret.is_empty() => None,
        TOKEN_USER => Some(Credentials::IdentityToken(response.secret)),
        _ => Some(Credentials::Password { username: response.username, password: response.secret }),
    })
}

async fn run_helper(program: &str, action: &str, input: &str) -> std::io::Result<(bool, Vec<u8>)> {
    let mut child = Command::new(program)
        .arg(action)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        // A helper that does not read it will say so.
        let _ = stdin.write_all(format!("{input}\n").as_bytes()).await;
    }
    let mut output = Vec::new();
    if let Some(stdout) = child.stdout.take() {
        stdout.take(HELPER_BYTES_MAX).read_to_end(&mut output).await?;
    }
    Ok((child.wait().await?.success(), output))
}

const DOCKER_HUB: &str = "docker.io";
/// The key under which Docker stores Docker Hub's credentials.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

/// The user name which signals that the secret is an identity token.
const TOKEN_USER: &str = "<token>";
const NOT_FOUND: &str = "credentials not found";

/// A helper may ask its user for a password.
const HELPER_TIMEOUT: Duration = Duration::from_secs(60);
const HELPER_BYTES_MAX: u64 = 256 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    fn password(username: &str, password: &str) -> Option<Credentials> {
        let username = username.to_owned();
        let password = password.to_owned();
        Some(Credentials::Password { username, password })
    }

    fn look(config: &str, registry: &str) -> Result<Option<Credentials>, CliError> {
        let config: DockerConfig = serde_json::from_str(config).unwrap();
        let found = config.entry(registry);
        found.map_or(Ok(None), |(key, auth)| auth.credentials(Path::new("config.json"), key))
    }

    #[test]
    fn entries_of_every_form_are_understood() {
        // "me:pa:ss" and "me:x" with a padding of zeros.
        let auths = r#"{"auths": {
            "r.example:5000": {"auth": "bWU6cGE6c3M="},
            "https://old.example/v1/": {"auth": "bWU6eAAA", "email": "x"},
            "plain.example": {"username": "me", "password": "x"},
            "token.example": {"auth": "bWU6eA==", "identitytoken": "t"},
            "bearer.example": {"registrytoken": "b"},
            "empty.example": {}
        }, "currentContext": "other"}"#;
        for (registry, expected) in [
            ("r.example:5000", password("me", "pa:ss")),
            ("old.example", password("me", "x")),
            ("plain.example", password("me", "x")),
            ("token.example", Some(Credentials::IdentityToken("t".into()))),
            ("bearer.example", Some(Credentials::RegistryToken("b".into()))),
            ("empty.example", None),
            ("r.example", None),
        ] {
            assert_eq!(look(auths, registry), Ok(expected), "{registry}");
        }
    }

    #[test]
    fn a_damaged_entry_is_named_and_not_shown() {
        for auth in ["bm9jb2xvbg==", "%%%secret"] {
            let error = look(&format!(r#"{{"auths": {{"r": {{"auth": "{auth}"}}}}}}"#), "r");
            let message = error.unwrap_err().message;
            assert!(message.contains("auths.r.auth") && !message.contains(auth), "{message}");
        }
        let path = std::env::temp_dir().join(format!("shoal-config-{}.json", std::process::id()));
        std::fs::write(&path, r#"{"auths": {"r": {"auth": 7777}}}"#).unwrap();
        let message = DockerConfig::read(&path).err().unwrap().message;
        std::fs::remove_file(&path).unwrap();
        assert!(message.contains("line 1") && !message.contains("7777"), "{message}");
        assert!(DockerConfig::read(&path).unwrap().is_none());
        let shown = format!("{:?}", password("me", "hush"));
        assert!(!shown.contains("hush"), "{shown}");
    }

    #[test]
    fn the_registrys_own_helper_comes_first() {
        let config: DockerConfig = serde_json::from_str(
            r#"{"credsStore": "all", "credHelpers": {"r.example": "own", "off.example": ""}}"#,
        )
        .unwrap();
        for (registry, helper) in
            [("r.example", Some("own")), ("x.example", Some("all")), ("off.example", None)]
        {
            assert_eq!(config.helper(registry, registry), helper, "{registry}");
        }
        assert_eq!(DockerConfig::default().helper("r", "r"), None);
    }

    #[tokio::test]
    async fn helpers_are_asked_as_docker_asks_them() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let helper = |name: &str, script: &str| {
            let path = dir.path().join(format!("docker-credential-{name}"));
            std::fs::write(&path, format!("#!/bin/sh\nread server\n{script}\n")).unwrap();
            #[expect(clippy::disallowed_methods, reason = "the test's own files")]
            std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
            path.display().to_string()
        };
        let response =
            "echo \"{\\\"ServerURL\\\":\\\"$server\\\",\\\"Username\\\":\\\"$1@$server\\\",";
        let good = helper("good", &format!("{response}\\\"Secret\\\":\\\"s\\\"}}\""));
        let missing = helper("missing", "echo credentials not found in native keychain; exit 1");
        let (success, output) = run_helper(&good, "get", "r.example").await.unwrap();
        assert!(success);
        let response: HelperResponse = serde_json::from_slice(&output).unwrap();
        assert_eq!((response.username.as_str(), response.secret.as_str()), ("get@r.example", "s"));
        let (success, output) = run_helper(&missing, "get", "r.example").await.unwrap();
        assert!(!success && String::from_utf8_lossy(&output).contains(NOT_FOUND));

        let error = ask_helper("no-such-helper", "r.example").await.unwrap_err();
        assert!(error.message.contains("docker-credential-no-such-helper"), "{error}");
        assert!(ask_helper("../x", "r").await.unwrap_err().message.contains("directory"));
    }
}
