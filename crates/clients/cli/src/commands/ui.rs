//! `shoal ui`: serves the dashboard and opens it in the browser. The address is only printed once a
//! manager has responded.

use std::path::PathBuf;
use std::process::Stdio;

use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use super::print_line;
use crate::args::DEFAULT_HOST;
use crate::client::{Host, connect};
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(crate) struct Ui {
    /// Print the link without opening a browser
    #[arg(long)]
    no_browser: bool,
    /// Port to listen on at 127.0.0.1 [default: any free port]
    #[arg(long, value_name = "PORT", default_value_t = 0, hide_default_value = true)]
    port: u16,
}

/// `url` is the host as the user has written it.
pub(super) async fn run(host: Host, url: String, args: &Ui) -> Result<(), CliError> {
    let (title, caller) = manager_and_caller(&host).await?;
    let options = dashboard::DashboardOptions {
        port: args.port,
        title,
        caller,
        prefix: if url == DEFAULT_HOST { "shoal".to_owned() } else { format!("shoal -H {url}") },
        program: dashboard::CliProgram { path: own_executable()?, host: url },
    };
    let dialer: dashboard::Dialer = Box::new(move || {
        let host = host.clone();
        Box::pin(async move { host.open().await.map_err(|error| error.message) })
    });
    let server = dashboard::DashboardServer::bind(options, dialer).await.map_err(|error| {
        CliError::failed(format!("--port: cannot listen on 127.0.0.1:{}: {error}", args.port))
    })?;
    let mut terminate = signal(SignalKind::terminate())?;
    print_line(server.link())?;
    eprintln!(
        "Anyone on this machine who has this link gets your permissions. Press Ctrl+C to stop."
    );
    let link = server.single_use_link();
    let shutdown = async {
        let browse = async {
            if !args.no_browser {
                open_browser(&link).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => {}
            _ = terminate.recv() => {}
            () = browse => {}
        }
    };
    server.run(shutdown).await;
    Ok(())
}

fn own_executable() -> std::io::Result<PathBuf> {
    if cfg!(target_os = "linux") {
        // This is still the running executable after an upgrade has replaced its file.
        return Ok("/proc/self/exe".into());
    }
    std::env::current_exe()
}

async fn manager_and_caller(host: &Host) -> Result<(String, serde_json::Value), CliError> {
    let mut daemon = connect(host).await?;
    let overview: docker_api::object::Overview = daemon.get("/shoal/overview").await?;
    let name = daemon.get_raw("/info").await?["Name"].as_str().unwrap_or("Shoal").to_owned();
    Ok((name, serde_json::json!(overview.caller)))
}

pub(super) async fn open_browser(link: &str) {
    let chosen = std::env::var("BROWSER").ok().filter(|name| !name.is_empty());
    let default = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let program = chosen.as_deref().unwrap_or(default);
    let mut command = Command::new(program);
    // In a group of its own, or Ctrl+C would close the browser too.
    command.arg(link).process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    if !command.status().await.is_ok_and(|status| status.success()) {
        eprintln!("WARNING: {program} could not open a browser: open the link yourself");
    }
}
