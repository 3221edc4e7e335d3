//! The webd process: drops its privileges, serves the daemon's requests, and exits once it has been
//! replaced and its last connection has closed.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Uid, setgid, setgroups, setsid, setuid};
use process_setup::{ProcessKind, log_line, set_signal_actions};
use supervision::{LogTarget, TaskGroup};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use types::web::HTTPS_PORT;

use crate::Proxy;
use crate::protocol::{self, API_SOCKET, CONTROL_SOCKET, Hello, Request};

/// The first argument that makes the binary run as webd.
pub(crate) const SUBCOMMAND: &str = "webd";
/// The user and group `nobody`.
const NOBODY: u32 = 65_534;
/// These only apply to the network namespace of the process that sets them.
const TCP_SETTINGS: [(&str, &str); 2] = [
    // Each abandoned request closes a connection, whose port would otherwise be taken for a minute.
    ("/proc/sys/net/ipv4/tcp_tw_reuse", "1"),
    // Gives up on a task that has acknowledged nothing for about 50 seconds.
    ("/proc/sys/net/ipv4/tcp_retries2", "7"),
];
const THREADS_MAX: usize = 8;
const CHECK_PERIOD: Duration = Duration::from_secs(2);
/// How long a replaced webd waits for WebSockets and streams.
const DRAIN_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Runs as webd, and never returns, if the arguments are `webd DIRECTORY NAMESPACE`. Call this
/// early in `main`, before any thread exists.
pub fn run_if_webd() {
    let mut args = std::env::args_os().skip(1);
    if args.next().is_none_or(|first| first != SUBCOMMAND) {
        return;
    }
    set_signal_actions(ProcessKind::Helper);
    let result = match &args.collect::<Vec<OsString>>()[..] {
        [dir, namespace] => run(Path::new(dir), Path::new(namespace)),
        _ => Err(io::Error::other("only the daemon starts this command")),
    };
    if let Err(error) = &result {
        log_line!("shoal webd: {}", base::chain(error));
    }
    std::process::exit(i32::from(result.is_err()));
}

fn run(dir: &Path, namespace: &Path) -> io::Result<()> {
    // This fails only if the process is already a session leader.
    let _ = setsid();
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    // Only root can pass through the parent, so no other unprivileged process reaches the sockets.
    std::env::set_current_dir(dir)?;
    setns(File::open(namespace)?, CloneFlags::CLONE_NEWNET)?;
    for (setting, value) in TCP_SETTINGS {
        if let Err(error) = std::fs::write(setting, value) {
            log_line!("shoal webd: cannot set {setting}: {error}");
        }
    }
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    setgroups(&[])?;
    setgid(Gid::from_raw(NOBODY))?;
    setuid(Uid::from_raw(NOBODY))?;
    let daemon = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    daemon.set_nonblocking(true)?;

    supervision::install(LogTarget::Stderr, Path::new("webd.faults"));
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()?;
    let serving =
        supervision::essential("webd", async { serve(UnixStream::from_std(daemon)?).await });
    let result = runtime.block_on(serving);
    supervision::begin_exit();
    runtime.shutdown_background();
    result
}

async fn serve(mut daemon: UnixStream) -> io::Result<()> {
    let (hello, mut sockets) = protocol::receive_hello(&mut daemon).await?;
    let control = sockets.pop().ok_or_else(|| io::Error::other("no control socket was passed"))?;
    let control = UnixListener::from_std(control.into())?;
    let proxy = Proxy::new(API_SOCKET.into());
    // The previous webd keeps accepting until this one has its routes.
    serve_request(&proxy, &mut daemon).await?;
    let mut tasks = TaskGroup::default();
    for (port, socket) in hello.ports.iter().zip(&sockets) {
        let listener = TcpListener::from_std(socket.try_clone()?.into())?;
        tasks.spawn("web-listener", Arc::clone(&proxy).serve(listener, *port == HTTPS_PORT));
    }
    let own = Arc::new((hello, sockets));
    let mut daemons = JoinSet::new();
    daemons.spawn(serve_daemon(Arc::clone(&proxy), daemon));
    loop {
        tokio::select! {
            biased;
            Some(_) = daemons.join_next() => {}
            Ok((stream, _)) = control.accept() => {
                daemons.spawn(greet(Arc::clone(&proxy), Arc::clone(&own), stream));
            }
            () = tokio::time::sleep(CHECK_PERIOD) => proxy.close_idle_connections(),
        }
        let current = std::fs::metadata(CONTROL_SOCKET).map(|file| file.ino()).ok();
        if daemons.is_empty() && current != Some(own.0.socket) {
            break;
        }
    }
    tasks.shutdown().await;
    drop(own);
    let mut drained = pin!(timeout(DRAIN_MAX, proxy.drain()));
    while timeout(CHECK_PERIOD, &mut drained).await.is_err() {
        proxy.close_idle_connections();
    }
    Ok(())
}

async fn greet(proxy: Arc<Proxy>, own: Arc<(Hello, Vec<OwnedFd>)>, mut stream: UnixStream) {
    let sockets: Vec<_> = own.1.iter().map(AsFd::as_fd).collect();
    if protocol::send_hello(&mut stream, &own.0, &sockets).await.is_ok() {
        serve_daemon(proxy, stream).await;
    }
}

async fn serve_daemon(proxy: Arc<Proxy>, mut stream: UnixStream) {
    while serve_request(&proxy, &mut stream).await.is_ok() {}
}

async fn serve_request(proxy: &Arc<Proxy>, stream: &mut UnixStream) -> io::Result<()> {
    match protocol::receive(stream).await? {
        Request::Update(update) => protocol::send(stream, &proxy.apply(update)).await,
        Request::Stats => protocol::send(stream, &proxy.stats()).await,
        Request::Failures => protocol::send(stream, &proxy.failed_requests()).await,
        Request::Load => protocol::send(stream, &proxy.take_load()).await,
        Request::Log(query) => {
            let proxy = Arc::clone(proxy);
            let page = tokio::task::spawn_blocking(move || proxy.requests(&query)).await?;
            protocol::send(stream, &page).await
        }
        Request::WatchUse => crate::use_watch::serve(proxy, stream).await,
    }
}
