//! Parses the addresses in `.spec` and `.json` files, and connects to them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use docker_api::HttpConnection;
use http_client::TlsSettings;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;

/// Where a plugin listens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PluginAddress {
    Unix(PathBuf),
    /// A socket in a directory that a managed plugin can write to. A symlink is not followed,
    /// because it could lead to any socket of the host.
    Managed(PathBuf),
    /// The first field is `host:port`.
    Tcp(String, Option<TlsFiles>),
}

/// The `TLSConfig` of a `.json` file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct TlsFiles {
    #[serde(rename = "CAFile")]
    ca_file: String,
    cert_file: String,
    key_file: String,
    insecure_skip_verify: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct JsonSpec {
    addr: String,
    #[serde(rename = "TLSConfig")]
    tls: Option<TlsFiles>,
}

/// Why a `.spec` or `.json` file cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SpecError {
    #[error(transparent)]
    Encoding(#[from] base::EncodingError),
    #[error("{0}")]
    Json(String),
    #[error("the address must be unix:///PATH, tcp://HOST:PORT or https://HOST:PORT")]
    Address,
    #[error("TLS needs TLSConfig.CAFile, or TLSConfig.InsecureSkipVerify to skip the check")]
    NoCa,
    #[error("TLSConfig.CertFile and TLSConfig.KeyFile must be set together")]
    HalfIdentity,
}

impl PluginAddress {
    /// Parses a `.spec` file, which holds one URL.
    pub(crate) fn from_spec(bytes: &[u8]) -> Result<Self, SpecError> {
        Self::from_url(base::decode_text(bytes)?.trim(), None)
    }

    pub(crate) fn from_json(bytes: &[u8]) -> Result<Self, SpecError> {
        let spec: JsonSpec = docker_api::decode_json(base::decode_text(bytes)?.as_bytes())
            .map_err(|error| SpecError::Json(error.to_string()))?;
        Self::from_url(&spec.addr, spec.tls)
    }

    fn from_url(url: &str, tls: Option<TlsFiles>) -> Result<Self, SpecError> {
        let (scheme, rest) = url.split_once("://").ok_or(SpecError::Address)?;
        let (tls, default_port) = match scheme {
            "unix" if rest.starts_with('/') => return Ok(Self::Unix(rest.into())),
            "http" | "tcp" => (tls, 80),
            "https" => (Some(tls.unwrap_or_default()), 443),
            _ => return Err(SpecError::Address),
        };
        if let Some(tls) = &tls {
            if tls.ca_file.is_empty() && !tls.insecure_skip_verify {
                return Err(SpecError::NoCa);
            }
            if tls.cert_file.is_empty() != tls.key_file.is_empty() {
                return Err(SpecError::HalfIdentity);
            }
        }
        let authority = url.parse::<http::Uri>().ok().and_then(|url| url.into_parts().authority);
        let authority = authority.ok_or(SpecError::Address)?;
        let port = authority.port_u16().unwrap_or(default_port);
        Ok(Self::Tcp(format!("{}:{port}", authority.host()), tls))
    }

    pub(crate) async fn connect(&self) -> io::Result<HttpConnection> {
        match self {
            Self::Unix(path) => connect_unix(path, OFlag::empty()).await,
            Self::Managed(path) => connect_unix(path, OFlag::O_NOFOLLOW).await,
            Self::Tcp(to, None) => HttpConnection::open(streams::dial(to).await?).await,
            Self::Tcp(to, Some(tls)) => {
                let connector = tokio_rustls::TlsConnector::from(Arc::new(tls.client_config()?));
                let host = to.rsplit_once(':').map_or("", |(host, _)| host);
                let host = host.trim_matches(['[', ']']).to_owned();
                let name = ServerName::try_from(host).map_err(io::Error::other)?;
                let stream = connector.connect(name, streams::dial(to).await?).await?;
                HttpConnection::open(stream).await
            }
        }
    }
}

impl TlsFiles {
    fn client_config(&self) -> io::Result<rustls::ClientConfig> {
        let [ca, certificate, key] = [&self.ca_file, &self.cert_file, &self.key_file]
            .map(|path| (!path.is_empty()).then(|| Path::new(path)));
        let settings = TlsSettings::from_files(ca, certificate.zip(key))?;
        let config = match self.insecure_skip_verify {
            true => settings.insecure_config(),
            false => settings.verifying_config(),
        };
        config.map_err(io::Error::other)
    }
}

/// Connects through a descriptor, because a socket's path is limited to 107 bytes.
async fn connect_unix(path: &Path, flags: OFlag) -> io::Result<HttpConnection> {
    let socket = open(path, OFlag::O_PATH | OFlag::O_CLOEXEC | flags, Mode::empty())?;
    HttpConnection::open(UnixStream::connect(safefs::fd_path(&socket)).await?).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spec_files_read_alike_however_they_were_saved() {
        let text = "unix:///run/a.sock\r\n";
        let utf16 = [0xff, 0xfe].into_iter().chain(text.bytes().flat_map(|byte| [byte, 0]));
        for bytes in [text.into(), format!("\u{feff}{text}").into_bytes(), utf16.collect()] {
            let address = PluginAddress::from_spec(&bytes).unwrap();
            assert_eq!(address, PluginAddress::Unix("/run/a.sock".into()));
        }
        let address = PluginAddress::from_spec(b"tcp://[::1]:9000/").unwrap();
        assert_eq!(address, PluginAddress::Tcp("[::1]:9000".into(), None));
        for wrong in ["", "/run/a.sock", "unix://a.sock", "ftp://host", "tcp://"] {
            assert!(PluginAddress::from_spec(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn tls_is_never_unverified_by_accident() {
        let parse = |tls: &str| {
            PluginAddress::from_json(format!(r#"{{"Addr": "https://host"{tls}}}"#).as_bytes())
        };
        assert!(matches!(parse(""), Err(SpecError::NoCa)));
        assert!(matches!(parse(r#", "TLSConfig": {"CAFile": ""}"#), Err(SpecError::NoCa)));
        assert!(parse(r#", "TLSConfig": {"InsecureSkipVerify": true}"#).is_ok());
        assert!(parse(r#", "tlsconfig": {"cafile": "/ca.pem"}"#).is_ok());
    }
}
