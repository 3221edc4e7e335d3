//! Starts the daemon's parts in order, waits for a signal, and stops them again.
//!
//! Containers keep running when the daemon exits.

use std::io::Write as _;
use std::sync::Arc;

use anyhow::{Context, Result};
use cli::{DaemonArgs, LogFormat};
use interfaces::SharedIds;
use membership::SwarmDir;
use node::Node;
use node_network::NodeNetwork;
use plugin_client::PluginRegistry;
use process_setup::{ProcessKind, set_signal_actions};
use runtime::ContainerRuntime;
use supervision::{LogTarget, TaskGroup};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

use crate::BUILD;
use crate::config::DaemonConfig;
use crate::docker_socket::DockerSocketLink;
use crate::instance::{Instance, id_source};

/// The most tokio worker threads. The Raft log has a thread of its own.
const WORKERS_MAX: usize = 4;
/// A worker may wait for a disk, and the deciders and the dispatcher can each keep one busy for
/// seconds after an election. Another has to serve the heartbeats meanwhile.
const WORKERS_MIN: usize = 3;
const NUDGE_PERIOD: std::time::Duration = std::time::Duration::from_secs(1);
const THREADS_BLOCKING_MAX: usize = 64;
/// A backup on a share that hangs must not keep the daemon from exiting.
const BLOCKING_WORK_LIMIT: std::time::Duration = std::time::Duration::from_secs(10);

/// Runs the daemon until it is told to stop.
pub(crate) fn main(args: &DaemonArgs) -> Result<()> {
    if let Some(path) = &args.convert {
        let text = crate::config::docker::convert_file(path, args)?;
        return Ok(std::io::stdout().write_all(text.as_bytes())?);
    }
    let watchdog = crate::watchdog::take_timeout();
    let config = DaemonConfig::load(args)?;
    if args.validate {
        log_filter(&config)?;
        return Ok(writeln!(std::io::stdout(), "configuration OK")?);
    }
    set_signal_actions(ProcessKind::Daemon);
    log_to_stderr(&config)?;
    // Containers must be able to enter the volumes and mount points that we and our shims create.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    #[expect(deprecated, reason = "ring is the only TLS provider; see deny.toml")]
    rustls::crypto::ring::default_provider()
        .install_default()
        .map_err(|_| anyhow::anyhow!("a TLS crypto provider is already installed"))?;
    if let Err(error) = shim::open_files::raise() {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
    let kept = api::InheritedSocket::take();

    supervision::install(LogTarget::Tracing, &config.run_dir.join("daemon.faults"));
    if let Some(timeout) = watchdog {
        supervision::start_watchdog(timeout, api::feed_systemd_watchdog)
            .context("cannot start the watchdog")?;
    }

    let workers = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers.clamp(WORKERS_MIN, WORKERS_MAX))
        .max_blocking_threads(THREADS_BLOCKING_MAX)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    nudge_workers(runtime.handle().clone()).context("cannot start a thread")?;
    let result = supervision::essential_blocking("main", || runtime.block_on(run(config, kept)));
    supervision::begin_exit();
    runtime.shutdown_timeout(BLOCKING_WORK_LIMIT);
    result
}

/// Only one of tokio's workers polls the sockets and timers. If it blocks in a task, the idle ones
/// keep sleeping and the whole daemon stands still. A new task wakes one, which then takes over.
fn nudge_workers(runtime: tokio::runtime::Handle) -> std::io::Result<()> {
    let nudge = move || {
        loop {
            std::thread::sleep(NUDGE_PERIOD);
            runtime.spawn(async {});
        }
    };
    std::thread::Builder::new().name("nudge".to_owned()).spawn(nudge).map(drop)
}

async fn run(mut config: DaemonConfig, kept: api::InheritedSocket) -> Result<()> {
    let metrics = crate::metrics::bind(&mut config).await?;
    let instance = Instance::open(&config.data_dir, &config.run_dir)?;
    create_run_dir(&config)?;
    instance.keep_copy(&config.run_dir);
    tracing::info!(
        instance = instance.id,
        data_dir = %config.data_dir.display(),
        version = BUILD.version,
        "daemon starting"
    );
    let containers =
        ContainerRuntime::open(runtime_options(&config, &instance)?).await.context("containers")?;
    let cache = builder::BuildCache::open(&containers, &config.data_dir, config.builds)
        .await
        .context("build cache")?;
    let mut serving = TaskGroup::default();
    serving.spawn("build-cache", Arc::clone(&cache).run_maintenance());
    let plugins = containers.options().plugins.clone();
    let network = NodeNetwork::open(network_options(&config, &instance, plugins)).await?;
    let port = api::TlsPort::bind(config.api.as_ref()).await?;
    let socket_path = config.run_dir.join(runtime::API_SOCKET);
    let listener = api::bind(&socket_path, kept)?;
    let proxied = api::bind_for_proxy(&config.run_dir)?;
    let is_kept = api::store_with_systemd(&listener);
    let link = config.docker_socket.then(|| DockerSocketLink::create(&socket_path)).flatten();
    let remote =
        api::RemoteAccess { exec: config.remote_exec, maintenance: config.remote_maintenance };
    let builds = config.builds;
    let ids = SharedIds::new(id_source()?);
    let (node, tasks) =
        Node::start(node_options(config, &instance), ids, containers, network).await?;
    let builder = builder::Builder::new(node.build_host(), Arc::clone(&cache), builds);
    let server = api::ApiServer::new(Arc::clone(&node), builder, remote);
    server.serve_managers();

    let mut measuring = TaskGroup::default();
    if let Some(server) = metrics {
        measuring.spawn("metrics", crate::metrics::serve(Arc::clone(&node), server));
    }
    serving.spawn("api-socket", server.clone().serve(listener));
    serving.spawn("git-stacks", server.clone().sync_stacks_from_git());
    serving.spawn("api-tokens", server.clone().serve_tokens(proxied, dashboard::shared_handler()));
    serving.spawn("rebooted-nodes", server.clone().restore_rebooted_nodes());
    if let Some(port) = port {
        serving.spawn("api-port", server.clone().serve_port(port));
    }
    // The socket answers while the membership starts: it may have to wait for other managers.
    let resuming = tokio::spawn(supervision::essential("resume", resume(Arc::clone(&node))));
    report_ready_and_wait_for_stop().await?;

    tracing::info!("daemon stopping; containers keep running");
    resuming.abort();
    measuring.abort();
    tasks.stop(&node).await;
    serving.abort();
    cache.maintain().await;
    // Even a node without containers serves clients, through the mesh and the proxy.
    if !server.is_upgrading().await {
        node.membership.release_all().await;
    }
    if !is_kept {
        let _ = std::fs::remove_file(&socket_path);
        link.into_iter().for_each(DockerSocketLink::remove);
    }
    drop(instance);
    Ok(())
}

async fn resume(node: Arc<Node>) {
    node.membership.resume().await;
    node.membership.wait_for_remote_unlock().await;
}

fn runtime_options(config: &DaemonConfig, instance: &Instance) -> Result<runtime::RuntimeOptions> {
    Ok(runtime::RuntimeOptions {
        data_dir: config.data_dir.clone(),
        run_dir: config.run_dir.clone(),
        instance_id: instance.id.clone(),
        binary: std::env::current_exe().context("cannot find the shoal executable")?,
        cgroup_parent: config.cgroup_parent.clone(),
        insecure_registries: config.insecure_registries.clone(),
        registry_mirrors: config.registry_mirrors.clone(),
        cdi_dirs: config.cdi_spec_dirs.clone(),
        defaults: config.containers.clone(),
        plugins: PluginRegistry::new(config.plugin_dirs()),
    })
}

fn network_options(
    config: &DaemonConfig,
    instance: &Instance,
    plugins: PluginRegistry,
) -> node_network::NodeNetworkOptions {
    node_network::NodeNetworkOptions {
        data_dir: config.data_dir.clone(),
        run_dir: config.run_dir.clone(),
        keys_dir: SwarmDir::new(&config.data_dir).network_keys(),
        instance: instance.id.clone(),
        encryption: config.encryption,
        unrelated_traffic: config.unrelated_traffic,
        build: format!("{}-{}", BUILD.version, BUILD.commit),
        defaults: config.networks.clone(),
        web: config.web.clone(),
        plugins,
    }
}

fn node_options(config: DaemonConfig, instance: &Instance) -> node::NodeOptions {
    node::NodeOptions {
        id: instance.id.clone(),
        data_dir: config.data_dir,
        hostname: config.hostname,
        labels: config.labels,
        resources: config.resources,
        raft_timing: config.raft_timing,
        disk: config.disk,
        accepted_findings: config.accepted_findings,
        metrics_addr: config.metrics_addr,
        acme_dns_hook: config.acme_dns_hook,
        floating_ip_hook: config.floating_ip_hook,
        commit: BUILD.commit,
    }
}

/// Everybody may enter the run directory, so that the socket's own mode controls access.
fn create_run_dir(config: &DaemonConfig) -> Result<()> {
    use std::os::unix::fs::PermissionsExt;
    pki::create_private_dir(&config.run_dir)?;
    let mode = std::fs::Permissions::from_mode(0o711);
    #[expect(clippy::disallowed_methods, reason = "no container can write here")]
    std::fs::set_permissions(&config.run_dir, mode).context("--run-dir")?;
    Ok(())
}

/// The signal handlers come first, so that a stop right after the start is an orderly one.
async fn report_ready_and_wait_for_stop() -> Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT")?;
    // Its default action would write keys and secrets to a core dump.
    let mut quit = signal(SignalKind::quit()).context("SIGQUIT")?;
    api::report_ready_to_systemd();
    tokio::select! {
        biased;
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        _ = quit.recv() => {}
    }
    Ok(())
}

pub(crate) fn log_filter(config: &DaemonConfig) -> Result<EnvFilter> {
    EnvFilter::try_new(crate::log_filter::directives(&config.log_level))
        .with_context(|| format!("--log-level: `{}`", config.log_level))
}

fn log_to_stderr(config: &DaemonConfig) -> Result<()> {
    let filter = log_filter(config)?;
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    // The subscriber would report a failed write with `eprintln!`, which then panics.
    let log = log.log_internal_errors(false);
    match config.log_format {
        LogFormat::Text => log.with_ansi(false).init(),
        LogFormat::Json => log.json().init(),
    }
    Ok(())
}
