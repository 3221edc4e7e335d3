//! `shoal doctor`: finds the daemon's configuration, runs the host checks and prints the findings.

mod local_daemon;

use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use cli::{DaemonArgs, DoctorArgs, DoctorFormat, ExitKind};
use datapath::UnrelatedTraffic;
use doctor::{Check, DoctorOptions, Finding, Severity};
use process_setup::log_line;
use serde_json::{Value, json};

use self::local_daemon::LocalDaemon;
use crate::BUILD;
use crate::config::DaemonConfig;

pub(crate) fn main(args: &DoctorArgs) -> ExitCode {
    run(args).unwrap_or_else(|error| {
        log_line!("shoal doctor: {error:#}");
        // Exit code 1 is reserved for a host on which Shoal can't work.
        ExitKind::Usage.code()
    })
}

fn run(args: &DoctorArgs) -> Result<ExitCode> {
    let daemon = LocalDaemon::find(socket_path(args)?);
    let (config, loaded) = load_config(args, daemon.args().unwrap_or_default())?;
    let (info, responding) = daemon.info();

    let mut findings = vec![tls_problem(&config).unwrap_or(loaded), responding];
    findings.extend(hook_problem("floating_ip_hook", config.floating_ip_hook.as_deref()));
    findings.extend(hook_problem("acme_dns_hook", config.acme_dns_hook.as_deref()));
    findings.extend(doctor::examine(&options(&config)));
    for finding in &mut findings {
        if finding.severity >= Severity::Advice && config.accepted_findings.contains(&finding.check)
        {
            finding.severity = Severity::Accepted;
        }
    }

    let text = match args.format {
        DoctorFormat::Table => doctor::describe(&findings),
        DoctorFormat::Json => json!(findings).to_string(),
    };
    // A closed pipe must not change the exit code or prevent the report.
    let _ = writeln!(io::stdout(), "{text}");

    if let Some(path) = &args.report {
        let seconds = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let path = path.clone().unwrap_or_else(|| format!("shoal-report-{seconds}.tar.gz").into());
        let mut extras = vec![
            ("version.txt", format!("{} {}\n", BUILD.version, BUILD.commit)),
            ("settings.json", format!("{:#}\n", public_settings(&config))),
        ];
        if info["Swarm"]["ControlAvailable"].as_bool() == Some(true) {
            extras.extend(daemon.cluster_summary());
        }
        doctor::write_report(&path, &findings, &info, extras)
            .with_context(|| format!("--report: cannot create {}", path.display()))?;
        log_line!("Wrote the report to {}", path.display());
    }

    let has_error = findings.iter().any(|finding| finding.severity == Severity::Error);
    Ok(ExitCode::from(u8::from(has_error)))
}

fn socket_path(args: &DoctorArgs) -> Result<PathBuf> {
    match args.host.as_deref().map(|host| host.strip_prefix("unix://")) {
        Some(None) => bail!(
            "-H or SHOAL_HOST: only the local host can be checked: run `ssh HOST sudo shoal doctor`"
        ),
        Some(Some(path)) if args.run_dir.is_none() => Ok(path.into()),
        _ => Ok(load_config(args, DaemonArgs::default())?.0.run_dir.join(runtime::API_SOCKET)),
    }
}

/// Falls back to the defaults if the file can't be used, so that the other checks still run.
fn load_config(args: &DoctorArgs, mut flags: DaemonArgs) -> Result<(DaemonConfig, Finding)> {
    flags.config = args.config.clone().or(flags.config);
    flags.data_dir = args.data_dir.clone().or(flags.data_dir);
    flags.run_dir = args.run_dir.clone().or(flags.run_dir);

    let check = Check::Configuration;
    let loaded = DaemonConfig::load(&flags)
        .and_then(|config| crate::daemon::log_filter(&config).map(|_| config));
    let error = match loaded {
        Ok(config) => return Ok((config, check.ok("the configuration is valid"))),
        Err(error) => error,
    };

    let finding = match error.downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(io::ErrorKind::PermissionDenied) => check.needs_root("read the configuration"),
        _ => check.error(format!("{error:#}"), "correct it; the other checks used the defaults"),
    };
    Ok((DaemonConfig::without_file(&flags)?, finding))
}

fn tls_problem(config: &DaemonConfig) -> Option<Finding> {
    let (_, files) = config.api.as_ref()?;
    let error = anyhow::Error::new(files.acceptor().err()?);

    let check = Check::Configuration;
    Some(match error.root_cause().downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(io::ErrorKind::PermissionDenied) => check.needs_root("read the TLS files"),
        _ => check.error(
            format!("api_addr: {error:#}"),
            "set `tlscacert`, `tlscert` and `tlskey` to the absolute paths of valid PEM files",
        ),
    })
}

fn hook_problem(setting: &str, hook: Option<&Path>) -> Option<Finding> {
    let hook = hook?;
    let check = Check::Hooks;
    let fix = format!("set `{setting}` to the absolute path of an executable file");
    if hook.is_relative() {
        let message = format!("{setting} depends on the daemon's PATH or working directory");
        return Some(check.unchecked(message, fix));
    }

    let reason = match hook.metadata() {
        Ok(file) if file.is_file() && file.mode() & 0o111 != 0 => return None,
        Ok(_) => "not an executable file".to_owned(),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Some(check.needs_root(&format!("check {setting}")));
        }
        Err(error) => error.to_string(),
    };
    // The value stays out of reports, since it could be a command line with a token.
    Some(check.warning(format!("cannot run {setting}: {reason}"), fix))
}

fn options(config: &DaemonConfig) -> DoctorOptions {
    let metrics = config.metrics_addr.map(|address| ("metrics_addr", address));
    let api = config.api.as_ref().map(|(address, _)| ("api_addr", *address));
    DoctorOptions {
        data_dir: config.data_dir.clone(),
        disk_warning_percent: config.disk.warning,
        listeners: metrics.into_iter().chain(api).collect(),
        serves_web: !config.web.is_disabled,
        manages_forwarding: !matches!(config.unrelated_traffic, UnrelatedTraffic::Unmanaged),
    }
}

/// The settings that a report may contain. Don't add any that hold a URL or free text.
fn public_settings(config: &DaemonConfig) -> Value {
    json!({
        "data_dir": config.data_dir.to_string_lossy(),
        "run_dir": config.run_dir.to_string_lossy(),
        "encryption": format!("{:?}", config.encryption),
        "raft_timing": format!("{:?}", config.raft_timing),
        "unrelated_traffic": format!("{:?}", config.unrelated_traffic),
        "web": !config.web.is_disabled,
        "remote_exec": config.remote_exec,
        "remote_maintenance": config.remote_maintenance,
        "image_gc_threshold": config.disk.image_gc,
        "disk_warning_threshold": config.disk.warning,
        "has_api_addr": config.api.is_some(),
        "has_registry_mirrors": !config.registry_mirrors.is_empty(),
        "accepted_findings": config.accepted_findings,
    })
}
