//! `swarm inspect`: shows the cluster's settings under the names of the options that change them.

use docker_api::object::{Info, Swarm};
use serde_json::json;
use types::{ClusterSpec, labels, web};

use crate::client::Daemon;
use crate::commands::{print, print_one};
use crate::error::CliError;
use crate::output::human::format_go_duration;
use crate::output::{Row, align, printable};

/// The values that apply without a label. The other settings are empty by default.
const DEFAULTS: &[(&str, &str)] = &[
    (web::DASHBOARD, "off"),
    (web::ACME_URL, "Let's Encrypt"),
    (web::TRAEFIK_LABELS, "off"),
    (labels::WORKER_IMAGES, "off"),
    (labels::REMOVE_DOWN_NODES, "never"),
];

#[derive(clap::Args, Debug)]
pub(crate) struct Inspect {
    /// Output format: `json` or a Go template
    #[arg(short, long, value_name = "TEMPLATE")]
    format: Option<String>,
    /// Print a readable summary, which is the default
    #[arg(long, conflicts_with = "format")]
    pretty: bool,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Inspect) -> Result<(), CliError> {
    // Unlike `/swarm`, `/info` has no join tokens or passwords, and every role may read it.
    let Some(swarm) = daemon.get::<Info>("/info").await?.swarm.cluster else {
        daemon.get::<Swarm>("/swarm").await?;
        return Err(CliError::failed("this manager is still starting").hint("try again"));
    };
    let settings = settings(&swarm);

    if let Some(format) = args.format.as_ref().filter(|_| !args.pretty) {
        let mut shown = json!(swarm);
        let settings = settings.into_iter().map(|(name, value)| (name.to_owned(), value.into()));
        shown["Settings"] = Row::from_iter(settings).into();
        return print_one(format, &shown);
    }

    let rows = settings.iter().map(|(name, value)| {
        format!("--{name}\t{}", if value.is_empty() { "-".to_owned() } else { printable(value) })
    });
    print(&align(&Vec::from_iter(["SETTING\tVALUE".to_owned()].into_iter().chain(rows))))
}

fn settings(swarm: &Swarm) -> Vec<(&'static str, String)> {
    let spec = swarm.spec.clone().to_spec(&ClusterSpec::default());
    let stored = labels::settable_on(labels::LabelObject::Cluster).map(|label| {
        let default = DEFAULTS.iter().find(|(name, _)| *name == label.name).map_or("", |it| it.1);
        let value = spec.labels.get(label.name).map_or(default, String::as_str);
        (label.flag.trim_start_matches('-'), value.to_owned())
    });
    let external_cas: Vec<&str> = spec.external_cas.iter().map(|ca| ca.url.as_str()).collect();
    let ports: Vec<String> = swarm.encryption_ports.iter().map(ToString::to_string).collect();

    let others = [
        ("autolock", spec.autolock.to_string()),
        ("cert-expiry", format_go_duration(spec.certificate_expiry)),
        ("external-ca", external_cas.join(",")),
        ("dispatcher-heartbeat", format_go_duration(spec.dispatcher_heartbeat)),
        ("task-history-limit", spec.task_history_limit.to_string()),
        ("log-driver", spec.log_driver.as_ref().map(|it| it.name.clone()).unwrap_or_default()),
        ("snapshot-interval", spec.snapshot_interval.to_string()),
        ("max-snapshots", spec.snapshots_kept.to_string()),
        ("default-addr-pool", swarm.default_addr_pool.join(",")),
        ("default-addr-pool-mask-length", swarm.subnet_size.to_string()),
        ("data-path-port", swarm.data_path_port.to_string()),
        ("encryption-ports", ports.join(",")),
    ];
    stored.chain(others).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_of_swarm_update_is_shown() {
        let root = crate::command(crate::BuildInfo { version: "0", commit: "0" });
        let update = root.find_subcommand("swarm").unwrap().find_subcommand("update").unwrap();
        let shown = settings(&Swarm::default());

        let options = update.get_arguments().filter_map(clap::Arg::get_long);
        let hidden = options.filter(|option| shown.iter().all(|(name, _)| name != option));
        // The log driver's options may contain a password.
        assert_eq!(Vec::from_iter(hidden), ["floating-ip-rm", "log-opt"]);
    }
}
