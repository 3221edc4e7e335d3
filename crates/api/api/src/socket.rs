//! Creates the daemon's Unix socket, and stores it with systemd across daemon restarts.
//!
//! A container that has the socket file mounted can then reach the next daemon, which a new socket
//! at the same path would not allow.

use std::ffi::OsString;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _, chown};
use std::os::unix::net::UnixListener as StdListener;
use std::path::Path;

use anyhow::{Context, Result};
use listenfd::ListenFd;
use nix::sys::socket::{
    AddressFamily, ControlMessage, MsgFlags, SockFlag, SockType, UnixAddr, sendmsg, socket,
};
use tokio::net::UnixListener;

/// Group whose members may use the socket.
const GROUP: &str = "shoal";
/// Where systemd takes messages of its services: `sd_notify(3)`.
const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

/// The socket that the previous daemon stored with systemd, if any.
#[derive(Debug, Default)]
pub struct InheritedSocket(Option<StdListener>);

impl InheritedSocket {
    /// Takes the socket as `sd_listen_fds(3)` describes. This changes the environment, so call it
    /// before starting threads.
    #[must_use]
    pub fn take() -> Self {
        let taken = ListenFd::from_env().take_unix_listener(0);
        if let Err(error) = &taken {
            tracing::warn!(%error, "cannot use the socket passed by systemd");
        }
        Self(taken.ok().flatten())
    }

    /// Returns `None` if `path` leads to a different socket.
    fn matching(self, path: &Path) -> Option<StdListener> {
        let listener = self.0?;
        let is_there = path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
        let address = listener.local_addr().ok()?;
        (is_there && address.as_pathname() == Some(path)).then_some(listener)
    }
}

/// Returns the inherited socket for `path`, or binds a new one in place of a dead daemon's.
///
/// # Errors
/// When the file system refuses it.
#[expect(clippy::disallowed_methods, reason = "no container can write here")]
pub fn bind(path: &Path, kept: InheritedSocket) -> Result<UnixListener> {
    if let Some(listener) = kept.matching(path) {
        listener.set_nonblocking(true)?;
        return UnixListener::from_std(listener).context("cannot take over the socket");
    }
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot replace {}", path.display()));
        }
        _ => {}
    }
    let listener =
        bind_for_root(path).with_context(|| format!("cannot listen on {}", path.display()))?;
    if let Some(gid) = nss::group_id(GROUP) {
        chown(path, None, Some(gid)).context("cannot set the socket's group")?;
    }
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660))
        .context("cannot set the socket's mode")?;
    Ok(listener)
}

/// Nobody but root can connect to the new socket, not even for a moment. Its file takes the mode of
/// the unbound socket. Changing the umask instead would affect the files of other threads.
fn bind_for_root(path: &Path) -> io::Result<UnixListener> {
    let socket = tokio::net::UnixSocket::new_stream()?;
    nix::sys::stat::fchmod(&socket, nix::sys::stat::Mode::from_bits_truncate(0o600))?;
    socket.bind(path)?;
    socket.listen(nix::libc::SOMAXCONN as u32)
}

/// Binds the socket to which the HTTP proxy forwards requests for the API's host name.
///
/// The proxy has no privileges, so the socket is open to all users. Only the proxy and root can
/// enter its directory, and every request needs a token.
///
/// # Errors
/// Fails if the socket can't be created.
#[expect(clippy::disallowed_methods, reason = "no container can write here")]
pub fn bind_for_proxy(run_dir: &Path) -> Result<UnixListener> {
    let path = node_network::web_api_socket(run_dir).context("--run-dir")?;
    let listener = bind(&path, InheritedSocket::default())?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o666))
        .context("cannot set the socket's mode")?;
    Ok(listener)
}

/// Stores the socket with systemd, which passes it to the next daemon and closes it when the
/// service stops. Returns `false` without systemd.
pub fn store_with_systemd(listener: &UnixListener) -> bool {
    let Some(manager) = std::env::var_os(NOTIFY_SOCKET) else { return false };
    // Replace any socket that was stored for another path, before the configuration changed.
    let reported = notify(&manager, "FDSTOREREMOVE=1\nFDNAME=api", None)
        .and_then(|()| notify(&manager, "FDSTORE=1\nFDNAME=api", Some(listener.as_fd())));
    if let Err(error) = &reported {
        tracing::warn!(
            %error,
            "cannot store the socket with systemd; containers that mount it will lose access when \
             the daemon restarts"
        );
    }
    reported.is_ok()
}

/// Tells systemd that the socket is being served, which ends the wait of `systemctl start`.
pub fn report_ready_to_systemd() {
    let Some(manager) = std::env::var_os(NOTIFY_SOCKET) else { return };
    if let Err(error) = notify(&manager, "READY=1", None) {
        tracing::warn!(%error, "cannot tell systemd that the daemon is ready");
    }
}

/// Tells systemd that the daemon is still making progress.
pub fn feed_systemd_watchdog() {
    let Some(manager) = std::env::var_os(NOTIFY_SOCKET) else { return };
    if let Err(error) = notify(&manager, "WATCHDOG=1", None) {
        tracing::warn!(%error, "cannot feed systemd's watchdog");
    }
}

fn notify(manager: &OsString, words: &str, file: Option<BorrowedFd<'_>>) -> nix::Result<()> {
    let name = manager.as_bytes();
    let to = match name.strip_prefix(b"@") {
        Some(name) => UnixAddr::new_abstract(name)?,
        None => UnixAddr::new(name)?,
    };
    let from: OwnedFd =
        socket(AddressFamily::Unix, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    let files: Vec<_> = file.iter().map(AsRawFd::as_raw_fd).collect();
    let control = [ControlMessage::ScmRights(&files)];
    let control = if files.is_empty() { &[][..] } else { &control[..] };
    let text = [IoSlice::new(words.as_bytes())];
    sendmsg(from.as_raw_fd(), &text, control, MsgFlags::MSG_NOSIGNAL, Some(&to))?;
    Ok(())
}
