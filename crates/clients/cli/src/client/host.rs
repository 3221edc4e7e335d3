//! Parses `-H` and connects to the daemon over a Unix socket, ssh or TLS.
//!
//! There is no plain TCP: nothing crosses the network unencrypted.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::Stdio;
use std::task::{Context, Poll};

use docker_api::{Body, HttpConnection};
use http::Method;
use pki::ClientTlsFiles;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use super::job_token::{Job, variable};
use super::{CONNECT_TIMEOUT, PING_INTERVAL, lost, request, session};
use crate::error::CliError;

/// Where a daemon is, as `-H` says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Host {
    Unix(PathBuf),
    Ssh {
        target: String,
        port: Option<u16>,
    },
    /// Over TLS, with a client certificate or a token.
    Tcp {
        host: String,
        port: u16,
        /// It uses neither.
        is_anonymous: bool,
    },
}

impl Host {
    pub(crate) fn parse(text: &str) -> Result<Self, CliError> {
        let wrong = |message: &str| {
            CliError::usage("--host", format!("`{text}`: {message}"))
                .hint("use unix:///path/to/shoal.sock, ssh://[user@]host[:port] or tcp://host:port")
        };
        match text.split_once("://") {
            Some(("unix", path)) if path.starts_with('/') => Ok(Self::Unix(path.into())),
            Some(("unix", _)) => Err(wrong("the path is not absolute")),
            Some(("ssh", rest)) => parse_ssh(rest).map_err(|message| wrong(&message)),
            Some(("tcp", rest)) => parse_tcp(rest).map_err(|message| wrong(&message)),
            _ => Err(wrong("unsupported URL scheme")),
        }
    }

    /// The socket's path; `None` for a daemon on another host.
    pub(crate) fn socket(&self) -> Option<&Path> {
        match self {
            Self::Unix(path) => Some(path),
            Self::Ssh { .. } | Self::Tcp { .. } => None,
        }
    }

    pub(crate) fn uses_token(&self) -> bool {
        let has_session = || session::has_saved(self) || self.job().is_some();
        matches!(self, Self::Tcp { .. }) && (given_token().is_some() || has_session())
    }

    /// The same host, for the routes that sign a caller in.
    pub(crate) fn anonymous(&self) -> Result<Self, CliError> {
        let Self::Tcp { host, port, .. } = self.clone() else {
            let error = CliError::usage("--host", "signing in needs the host name of the API");
            return Err(error.hint("set SHOAL_HOST, for example to tcp://shoal.example.com:443"));
        };
        Ok(Self::Tcp { host, port, is_anonymous: true })
    }

    /// The audience of a job's ID token.
    pub(super) fn origin(&self) -> String {
        match self {
            Self::Tcp { host, .. } if host.contains(':') => format!("https://[{host}]"),
            Self::Tcp { host, .. } => format!("https://{}", host.to_ascii_lowercase()),
            Self::Unix(_) | Self::Ssh { .. } => String::new(),
        }
    }

    /// A client certificate takes precedence over the job's ID token.
    pub(super) fn job(&self) -> Option<Job> {
        Job::detect().filter(|_| !cert_dir().join("cert.pem").exists())
    }

    /// `$SHOAL_TOKEN` comes first, then the job's ID token, and then a saved session.
    pub(crate) async fn token(&self) -> Result<Option<String>, CliError> {
        match (self, given_token()) {
            (Self::Tcp { is_anonymous: false, .. }, None) => session::token(self).await,
            (Self::Tcp { is_anonymous: false, .. }, given) => Ok(given),
            _ => Ok(None),
        }
    }

    pub(crate) async fn open(&self) -> Result<HttpConnection, CliError> {
        let opened = match self {
            Self::Unix(path) => HttpConnection::open(connect_unix(path).await?).await,
            Self::Ssh { target, port } => HttpConnection::open(start_ssh(target, *port)?).await,
            Self::Tcp { host, port, is_anonymous } => {
                let headers = match self.token().await? {
                    None if !is_anonymous => http::HeaderMap::new(),
                    token => proxy_headers(host, token)?,
                };
                let stream = connect_tcp(host, *port, !headers.is_empty()).await?;
                HttpConnection::open(stream).await.map(|it| it.with_headers(headers))
            }
        };
        opened.map_err(|source| {
            CliError::disconnected(format!("cannot communicate with the daemon: {source}"))
        })
    }

    /// Checks that a daemon which is slow to respond still answers pings. ssh detects a dead peer
    /// itself, so this is skipped there.
    pub(super) async fn ping(&self) -> Result<(), CliError> {
        let Self::Unix(path) = self else { return Ok(()) };
        let requested = async {
            let ping = request(Method::GET, "/_ping", Body::default())?;
            self.open().await?.send(ping).await.map_err(|unsent| lost(&unsent))
        };
        let silent = |_| {
            let path = path.display();
            let waited = PING_INTERVAL.as_secs();
            let message = format!("the daemon at unix://{path} did not respond within {waited} s");
            CliError::disconnected(message)
        };
        timeout(PING_INTERVAL, requested).await.map_err(silent)?.map(drop)
    }
}

fn parse_tcp(rest: &str) -> Result<Host, String> {
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    let (host, port) = match rest.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => {
            let port = port.parse().map_err(|_| format!("`{port}` is not a port"))?;
            (host, port)
        }
        _ => (rest, TLS_PORT),
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
    if host.is_empty() || !host.chars().all(plain) {
        return Err("the hostname is missing or invalid".into());
    }
    Ok(Host::Tcp { host: host.to_owned(), port, is_anonymous: false })
}

fn parse_ssh(rest: &str) -> Result<Host, String> {
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    let (target, port) = match rest.rsplit_once(':') {
        Some((target, port)) => {
            let port = port.parse().map_err(|_| format!("`{port}` is not a port"))?;
            (target, Some(port))
        }
        None => (rest, None),
    };
    // ssh would take a target that begins with a dash for an option.
    let host = target.rsplit_once('@').map_or(target, |(_, host)| host);
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.@[]".contains(c);
    if host.is_empty() || target.starts_with('-') || !target.chars().all(plain) {
        return Err("the hostname is missing or invalid".into());
    }
    Ok(Host::Ssh { target: target.to_owned(), port })
}

async fn connect_unix(path: &Path) -> Result<UnixStream, CliError> {
    timeout(CONNECT_TIMEOUT, UnixStream::connect(path))
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        .map_err(|source| cannot_connect(path, &source))
}

/// The directory in which Docker's clients keep their certificates.
fn cert_dir() -> PathBuf {
    let given = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let home = || Path::new(&given("HOME").unwrap_or_default()).join(".docker");
    given("DOCKER_CERT_PATH").map_or_else(home, PathBuf::from)
}

pub(crate) fn given_token() -> Option<String> {
    variable("SHOAL_TOKEN")
}

/// Returns the headers that take a request through the proxy.
fn proxy_headers(host: &str, token: Option<String>) -> Result<http::HeaderMap, CliError> {
    let invalid = |_| CliError::usage("SHOAL_TOKEN", "contains an invalid character");
    let host = http::HeaderValue::try_from(host).map_err(invalid)?;
    let mut headers = http::HeaderMap::from_iter([(http::header::HOST, host)]);
    if let Some(token) = token {
        let mut bearer =
            http::HeaderValue::try_from(format!("Bearer {}", token.trim())).map_err(invalid)?;
        bearer.set_sensitive(true);
        headers.insert(http::header::AUTHORIZATION, bearer);
    }
    Ok(headers)
}

/// The file with the CAs that a client with a token trusts.
fn trusted_cas() -> PathBuf {
    let given =
        |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let system = || SYSTEM_CAS.into_iter().map(PathBuf::from).find(|path| path.exists());
    let own = given("DOCKER_CERT_PATH").map(|dir| dir.join("ca.pem"));
    own.or_else(|| given("SSL_CERT_FILE"))
        .or_else(system)
        .unwrap_or_else(|| cert_dir().join("ca.pem"))
}

async fn connect_tcp(
    host: &str,
    port: u16,
    has_token: bool,
) -> Result<impl AsyncRead + AsyncWrite + Unpin + Send + use<>, CliError> {
    let dir = cert_dir();
    let file = |name: &str| dir.join(name);
    let files = ClientTlsFiles { ca: file("ca.pem"), cert: file("cert.pem"), key: file("key.pem") };
    let connector = match has_token {
        true => pki::ClientConnector::anonymous(&trusted_cas()),
        false => files.connector(),
    };
    let connector = connector.map_err(|error| {
        CliError::failed(base::chain(&error).to_string()).hint(match has_token {
            true => TRUST_HINT,
            false => {
                "SHOAL_TOKEN is not set: set it to a token, run `shoal auth login`, or set \
                 DOCKER_CERT_PATH to the directory that contains ca.pem, cert.pem and key.pem"
            }
        })
    })?;
    let opened = async {
        let stream = streams::dial((host, port)).await?;
        pki::socket::keep_alive(&stream)?;
        connector.connect(host, stream).await
    };
    let late = || io::Error::from(io::ErrorKind::TimedOut);
    let opened = timeout(CONNECT_TIMEOUT, opened).await.unwrap_or_else(|_| Err(late()));
    opened.map_err(|source| {
        let message = format!("cannot connect to the daemon at tcp://{host}:{port}: {source}");
        CliError::disconnected(message).hint(tcp_hint(host, port, has_token, &source))
    })
}

fn tcp_hint(host: &str, port: u16, has_token: bool, source: &io::Error) -> String {
    let is_handshake = source.kind() == io::ErrorKind::InvalidData;
    match (has_token, is_handshake) {
        (true, _) if port == TLS_PORT => {
            format!("tokens are accepted on the HTTPS port: use tcp://{host}:443")
        }
        (true, true) => format!("check that {host} is the cluster's --api-name; {TRUST_HINT}"),
        (false, true) => "check that ca.pem has the CA of the daemon's certificate".to_owned(),
        (_, false) => "check the name and port, and that no firewall blocks them".to_owned(),
    }
}

fn cannot_connect(path: &Path, source: &io::Error) -> CliError {
    let message = format!("cannot connect to the daemon at unix://{}: {source}", path.display());
    let hint = match source.kind() {
        io::ErrorKind::PermissionDenied => {
            "run the command as root, or as a member of the group shoal"
        }
        _ => {
            "is the daemon running? Start it with `sudo systemctl start shoal`, or use -H to \
             connect to another host"
        }
    };
    CliError::failed(message).hint(hint)
}

/// A host that the system's `ssh` connects to, with the user's own configuration.
#[derive(Clone, Debug)]
pub(crate) struct SshTarget {
    target: String,
    port: Option<u16>,
}

impl SshTarget {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        match parse_ssh(text.strip_prefix("ssh://").unwrap_or(text))? {
            Host::Ssh { target, port } => Ok(Self { target, port }),
            _ => Err("the hostname is missing or invalid".into()),
        }
    }

    /// Returns `ssh` with its arguments, up to the remote command.
    pub(crate) fn command(&self, needs_terminal: bool) -> Command {
        let mut command = Command::new("ssh");
        if let Some(port) = self.port {
            command.arg("-p").arg(port.to_string());
        }
        command.args(["-o", "ConnectTimeout=30", "-o", "ServerAliveInterval=20"]);
        command.args([if needs_terminal { "-t" } else { "-T" }, "--", &self.target]);
        command.stderr(Stdio::inherit()).kill_on_drop(true);
        command
    }

    pub(crate) fn start_error(source: io::Error) -> CliError {
        CliError::failed(format!("cannot start ssh: {source}")).hint("install openssh-client")
    }
}

impl std::fmt::Display for SshTarget {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.target)?;
        self.port.map_or(Ok(()), |port| write!(formatter, ":{port}"))
    }
}

fn start_ssh(target: &str, port: Option<u16>) -> Result<SshStream, CliError> {
    let mut child = SshTarget { target: target.to_owned(), port }
        .command(false)
        .args(["shoal", "system", "dial-stdio"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(SshTarget::start_error)?;
    let (Some(stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
        return Err(CliError::failed("cannot open ssh's standard input and output"));
    };
    Ok(SshStream { stdin, stdout, _child: child })
}

/// Standard input and output of an ssh that runs `shoal system dial-stdio` on the far side.
struct SshStream {
    stdin: ChildStdin,
    stdout: ChildStdout,
    /// Killed when the stream is dropped.
    _child: Child,
}

impl AsyncRead for SshStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stdout).poll_read(context, buffer)
    }
}

impl AsyncWrite for SshStream {
    streams::forward_async_write!(stdin);
}

/// Where Debian, Red Hat, and Alpine and macOS keep their CA certificates.
const SYSTEM_CAS: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];
const TRUST_HINT: &str = "to trust the cluster's own CA, save the output of `shoal web ca` as \
                          ca.pem in the directory that DOCKER_CERT_PATH names";
/// Docker's default TLS port.
const TLS_PORT: u16 = 2376;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts() {
        for (text, host) in [
            ("unix:///run/shoal/shoal.sock", Host::Unix("/run/shoal/shoal.sock".into())),
            ("ssh://root@a.b:22", Host::Ssh { target: "root@a.b".into(), port: Some(22) }),
            ("ssh://a/", Host::Ssh { target: "a".into(), port: None }),
            ("tcp://a.b:99", Host::Tcp { host: "a.b".into(), port: 99, is_anonymous: false }),
            ("tcp://[::1]", Host::Tcp { host: "::1".into(), port: 2_376, is_anonymous: false }),
        ] {
            assert_eq!(Host::parse(text).unwrap(), host, "{text}");
        }
        for text in [
            "",
            "/run/shoal.sock",
            "unix://run/x",
            "http://1.2.3.4:2375",
            "tcp://a b",
            "tcp://a:x",
            "ssh://",
            "ssh://-oProxyCommand=x",
            "ssh://a b",
            "ssh://a:x",
        ] {
            let error = Host::parse(text).unwrap_err();
            assert!(error.message.starts_with("--host: "), "{text}: {error}");
            assert_eq!(error.exit, crate::error::ExitKind::Usage);
        }
    }
}
