//! Asks a secret provider for a value.
//!
//! The response is read here rather than by the caller, because the usual errors quote its body.
//! These errors quote only its `Err` field.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use http::StatusCode;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::timeout;
use types::{PluginKind, SensitiveBytes};

use crate::error::printable;
use crate::{Plugin, PluginError, PluginRegistry};

/// `DoNotReuse` is ignored, because no value is ever used for a second task.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SecretResponse {
    /// In base64.
    value: String,
    err: String,
}

impl PluginRegistry {
    /// Fails unless this node has a secret provider with this name.
    pub async fn find_secret_provider(&self, name: &str) -> Result<Plugin, PluginError> {
        let found = self.find_now(name, PluginKind::SecretProvider);
        timeout(SECRET_TIMEOUT, found).await.unwrap_or_else(|_| Err(late(name, "Plugin.Activate")))
    }

    /// Fetches one value. The time limit includes finding the plugin and connecting to it.
    pub fn get_secret<'a>(
        &'a self,
        driver: &'a str,
        request: &'a Value,
    ) -> BoxFuture<'a, Result<SensitiveBytes, PluginError>> {
        let call = async move {
            let plugin = self.find_now(driver, PluginKind::SecretProvider).await?;
            plugin.exchange_with(GET_SECRET, request, SECRET_TIMEOUT, parse_secret).await
        };
        Box::pin(async move {
            timeout(SECRET_TIMEOUT, call).await.unwrap_or_else(|_| Err(late(driver, GET_SECRET)))
        })
    }
}

pub(crate) fn parse_secret(
    plugin: &Plugin,
    method: &str,
    status: StatusCode,
    bytes: &[u8],
) -> Result<SensitiveBytes, PluginError> {
    let rejected = |message: &str| PluginError::Rejected {
        plugin: plugin.name.clone(),
        method: method.to_owned(),
        status: status.as_u16(),
        message: printable(message),
    };
    let invalid = |problem: &str| plugin.invalid_response(method, problem);

    let document = serde_json::Deserializer::from_slice(bytes).into_iter::<Value>().next();
    let response = document.and_then(|it| docker_api::decode_value(it.ok()?).ok());
    let encoded = match response {
        Some(SecretResponse { err, .. }) if !err.is_empty() => return Err(rejected(&err)),
        _ if status != StatusCode::OK => return Err(rejected(&status.to_string())),
        Some(SecretResponse { value, .. }) => SensitiveBytes(value.into_bytes()),
        None => return Err(invalid("expected a JSON object whose Value and Err are strings")),
    };

    let value = STANDARD.decode(&encoded.0).map_err(|_| invalid("Value is not valid base64"))?;
    let value = SensitiveBytes(value);
    types::validate_secret_value(&value.0).map_err(|fault| invalid(&fault.message))?;
    Ok(value)
}

fn late(plugin: &str, method: &str) -> PluginError {
    let problem = format!("timed out after {} s", SECRET_TIMEOUT.as_secs());
    PluginError::NoResponse { plugin: plugin.to_owned(), method: method.to_owned(), problem }
}

const GET_SECRET: &str = "SecretProvider.GetSecret";
/// Long enough for a provider to issue a certificate or create a database user.
const SECRET_TIMEOUT: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::address::PluginAddress;

    fn parse(status: u16, body: &str) -> Result<Vec<u8>, String> {
        let address = PluginAddress::Managed("vault.sock".into());
        let plugin =
            Plugin { name: "vault".into(), address, paths: None, patience: Duration::ZERO };
        let status = StatusCode::from_u16(status).unwrap();

        let parsed = parse_secret(&plugin, GET_SECRET, status, body.as_bytes());
        parsed.map(|value| value.0.clone()).map_err(|error| error.to_string())
    }

    #[test]
    fn the_value_is_base64_and_err_wins() {
        assert_eq!(parse(200, r#"{"value":"aHVzaA==","DoNotReuse":true}"#).unwrap(), b"hush");
        let error = parse(200, r#"{"Value":"aHVzaA==","Err":"sealed"}"#).unwrap_err();
        assert!(error.ends_with("sealed"), "{error}");
        assert!(parse(200, "{}").unwrap_err().contains("larger than 0"));
    }

    #[test]
    fn no_error_quotes_the_response() {
        for (status, body) in [
            (500, r#"{"Value":"hush"}"#),
            (500, "hush"),
            (200, "hush"),
            (200, r#""hush""#),
            (200, r#"{"Value":"hush!"}"#),
            (200, r#"{"Value":{"password":"hush"}}"#),
        ] {
            let error = parse(status, body).unwrap_err();
            assert!(!error.contains("hush"), "{error}");
        }
    }
}
