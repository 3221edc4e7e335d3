//! The read-only Compose commands: `ps`, `ls`, `top`, `stats`, `port`, `events` and `version`.

use std::collections::{BTreeMap, BTreeSet};

use compose::container::{COMPOSE_VERSION, label};
use docker_api::object::Event;
use http::Method;
use serde_json::{Value as Json, json};

use super::Services;
use super::context::{Container, ProjectLoader};
use crate::args::{ListFormat, ReportFormat};
use crate::client::{Host, JsonLines, ListFilters, connect, request};
use crate::commands::container::list;
use crate::commands::{now, print_line, print_one, top_and_stats};
use crate::error::CliError;
use crate::output::{ListLayout, Row, row_of};

#[derive(clap::Args, Debug)]
pub(super) struct Ps {
    /// Include stopped containers and containers created by `compose run`
    #[arg(short, long)]
    all: bool,
    /// Only list containers in this state
    #[arg(long, value_name = "STATE")]
    #[arg(value_parser = STATES)]
    status: Vec<String>,
    /// Only list containers that match this filter: status=STATE
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_filter)]
    filter: Vec<String>,
    /// Print only the service names
    #[arg(long)]
    services: bool,
    /// Do not truncate the output
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    format: ListFormat,
    #[command(flatten)]
    only: Services,
}

#[derive(clap::Args, Debug)]
pub(super) struct Ls {
    /// Include stopped projects
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    format: ListFormat,
}

#[derive(clap::Args, Debug)]
pub(super) struct Top {
    #[command(flatten)]
    format: ReportFormat,
    #[command(flatten)]
    only: Services,
}

#[derive(clap::Args, Debug)]
pub(super) struct Port {
    #[command(flatten)]
    format: ReportFormat,
    /// Replica number, if the service has several containers
    #[arg(long, value_name = "NUMBER")]
    index: Option<u64>,
    /// Protocol of the port
    #[arg(long, default_value = "tcp", value_parser = ["tcp", "udp", "sctp"])]
    protocol: String,
    /// Service name
    #[arg(value_name = "SERVICE")]
    name: String,
    /// Container port
    port: u16,
}

#[derive(clap::Args, Debug)]
pub(super) struct Events {
    /// Print each event as a JSON object
    #[arg(long)]
    json: bool,
    /// Include past events since a timestamp (2026-01-31T12:00:00) or a relative time (10m)
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Stop streaming at this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    #[command(flatten)]
    services: Services,
}

#[derive(clap::Args, Debug)]
pub(super) struct Stats {
    #[command(flatten)]
    options: top_and_stats::StatsOptions,
    /// Service to show [default: all]
    service: Option<String>,
}

#[derive(clap::Args, Debug)]
pub(super) struct Version {
    /// Output format
    #[arg(short, long, default_value = "pretty", value_parser = ["pretty", "json"])]
    format: String,
    /// Print only the version number
    #[arg(long)]
    short: bool,
}

/// Returns the state that the filter names.
fn parse_filter(text: &str) -> Result<String, String> {
    let state = text.strip_prefix("status=").filter(|state| STATES.contains(state));
    state.map(str::to_owned).ok_or_else(|| format!("use status={}", STATES.join("|")))
}

const STATES: [&str; 7] =
    ["created", "running", "paused", "restarting", "removing", "exited", "dead"];

const CONTAINERS: ListLayout = ListLayout {
    table: "{{.Name}}\t{{.Image}}\t{{.Command}}\t{{.Service}}\t{{.RunningFor}}\t{{.Status}}\t\
            {{.Ports}}",
    headers: &[
        ("ID", "CONTAINER ID"),
        ("Name", "NAME"),
        ("Image", "IMAGE"),
        ("Command", "COMMAND"),
        ("Project", "PROJECT"),
        ("Service", "SERVICE"),
        ("RunningFor", "CREATED"),
        ("State", "STATE"),
        ("Status", "STATUS"),
        ("Health", "HEALTH"),
        ("ExitCode", "EXIT CODE"),
        ("Ports", "PORTS"),
    ],
    id: "ID",
};

pub(super) async fn ps(at: ProjectLoader<'_>, args: &Ps) -> Result<(), CliError> {
    let context = at.open(&args.only.names).await?;
    let mut all = context.all().await?;
    let states = [&args.status[..], &args.filter].concat();
    all.retain(|item| {
        let by_default = args.all || item.is_active();
        (args.only.names.is_empty() || context.selected.contains(item.service()))
            && (args.all || !item.is_one_off())
            && if states.is_empty() { by_default } else { states.contains(&item.0.state) }
    });
    if args.services {
        return all
            .iter()
            .map(Container::service)
            .collect::<BTreeSet<_>>()
            .iter()
            .try_for_each(print_line);
    }
    let mut rows: Vec<Row> = Vec::new();
    for item in &all {
        let listed = docker_api::decode_value(json!(item.0))
            .map_err(|reason| CliError::invalid_response(&reason))?;
        let state = context.find(&item.path("/json")).await?.unwrap_or_default()["State"].take();
        let publisher = |port: &Json| {
            json!({
                "URL": port["IP"].as_str().unwrap_or_default(), "TargetPort": port["PrivatePort"],
                "PublishedPort": port["PublicPort"].as_u64().unwrap_or(0), "Protocol": port["Type"],
            })
        };
        let mut row = list::row(&listed, args.no_trunc || args.format.quiet, now());
        row.extend(row_of(json!({
            "Name": item.name(), "Project": context.project.name, "Service": item.service(),
            "Health": state["Health"]["Status"].as_str().filter(|_| item.is_active()).unwrap_or(""),
            "ExitCode": state["ExitCode"],
            "Publishers": item.0.ports.iter().map(publisher).collect::<Json>(),
        })));
        rows.push(row);
    }
    CONTAINERS.print(&args.format, &rows)
}

pub(super) async fn ls(host: &Host, args: &Ls) -> Result<(), CliError> {
    let path =
        ListFilters::labelled(label::HASH).append_to(&format!("/containers/json?all={}", args.all));
    let all: Vec<Container> = connect(host).await?.get(&path).await?;
    let mut projects = BTreeMap::<&str, (&str, BTreeMap<&str, u64>)>::new();
    for item in &all {
        let project = projects.entry(item.label(label::PROJECT));
        let (_, states) = project.or_insert((item.label(label::FILES), BTreeMap::new()));
        *states.entry(&item.0.state).or_default() += 1;
    }
    let rows = projects.iter().map(|(name, (files, states))| {
        let states: Vec<_> =
            states.iter().map(|(state, count)| format!("{state}({count})")).collect();
        row_of(json!({ "Name": name, "Status": states.join(", "), "ConfigFiles": files }))
    });
    let rows: Vec<Row> = rows.collect();
    if args.format.format.as_deref() == Some("json") {
        // Compose prints one list here, and one object a line elsewhere.
        return print_line(json!(rows));
    }
    let headers = &[("Name", "NAME"), ("Status", "STATUS"), ("ConfigFiles", "CONFIG FILES")];
    let list =
        ListLayout { table: "{{.Name}}\t{{.Status}}\t{{.ConfigFiles}}", headers, id: "Name" };
    list.print(&args.format, &rows)
}

pub(super) async fn top(at: ProjectLoader<'_>, args: &Top) -> Result<(), CliError> {
    let context = at.open(&args.only.names).await?;
    let mut daemon = context.daemon().await?;
    for item in context.containers().await?.iter().filter(|item| item.0.state == "running") {
        let listed = top_and_stats::ProcessList::of(&mut daemon, &item.0.id, &[]).await?;
        if args.format.format.is_none() {
            print_line(item.name())?;
        }
        listed.print(&args.format, item.name())?;
    }
    Ok(())
}

pub(super) async fn stats(at: ProjectLoader<'_>, args: Stats) -> Result<(), CliError> {
    let context = at.open(args.service.as_slice()).await?;
    let mut filters = context.filters();
    filters.add("label", label::HASH);
    if let Some(service) = args.service {
        filters.add("label", format!("{}={service}", label::SERVICE));
    }
    top_and_stats::show_stats(&mut context.daemon().await?, &args.options, &[], &filters).await
}

/// Scripts look for Docker's wording, and compare the number to decide which options to use.
pub(super) fn version(args: &Version) -> Result<(), CliError> {
    match (args.short, args.format.as_str()) {
        (true, _) => print_line(COMPOSE_VERSION),
        (false, "json") => print_line(json!({ "version": format!("v{COMPOSE_VERSION}") })),
        (false, _) => print_line(format!("Docker Compose version v{COMPOSE_VERSION}-shoal")),
    }
}

pub(super) async fn port(at: ProjectLoader<'_>, args: &Port) -> Result<(), CliError> {
    let Port { format, index, protocol, name, port } = args;
    let item = at.open(std::slice::from_ref(name)).await?.running(name, *index).await?;
    let mut ports = item
        .0
        .ports
        .iter()
        .filter(|item| item["PrivatePort"] == *port && item["Type"] == **protocol);
    let found = ports.find_map(|port| {
        let address = port["IP"].as_str()?.parse().ok()?;
        let port = port["PublicPort"].as_u64()?;
        Some(std::net::SocketAddr::new(address, port as u16))
    });
    let missing = || {
        CliError::failed(format!("{} does not publish {port}/{protocol}", item.progress_label()))
    };

    let address = found.ok_or_else(missing)?;
    let Some(format) = &format.format else { return print_line(address) };
    let fields = json!({
        "URL": address.ip(),
        "TargetPort": port,
        "PublishedPort": address.port(),
        "Protocol": protocol,
    });
    print_one(format, &fields)
}

pub(super) async fn events(at: ProjectLoader<'_>, args: &Events) -> Result<(), CliError> {
    let context = at.open(&args.services.names).await?;
    let mut filters = context.filters();
    let mut daemon = context.daemon().await?;
    filters.add("label", format!("{}=False", label::ONE_OFF));
    let mut path = filters.append_to("/events");
    for (name, text) in [("since", &args.since), ("until", &args.until)] {
        path +=
            &crate::commands::service_logs::time_param(name, text.as_deref().unwrap_or_default())?;
    }
    let mut lines = JsonLines::new(
        daemon.send(request(Method::GET, &path, docker_api::Body::default())?).await?,
    );
    while let Some(Event { action, mut actor, time_nano, .. }) = lines.next().await? {
        let service = actor.attributes.remove(label::SERVICE).unwrap_or_default();
        if !args.services.names.is_empty() && !context.selected.contains(&service) {
            continue;
        }
        actor.attributes.retain(|key, _| !key.starts_with("com.docker.compose."));
        let time = base::time::format_rfc3339_ns(time_nano);
        let id = actor.id;
        if args.json {
            print_line(json!({
                "action": action, "attributes": actor.attributes, "id": id, "service": service,
                "time": time, "type": "container",
            }))?;
        } else {
            let pairs: Vec<_> =
                actor.attributes.iter().map(|(key, value)| format!("{key}={value}")).collect();
            print_line(format!("{time} container {action} {id} ({})", pairs.join(", ")))?;
        }
    }
    Ok(())
}
