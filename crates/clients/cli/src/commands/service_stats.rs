//! `shoal service stats`: a table and charts of service usage across all nodes. Nodes that are
//! missing from the totals are named.

use docker_api::{object, percent_encode};
use usage::{ClusterReport, Load, UsageReport};

use super::{print, print_line};
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::{align, human};

#[derive(clap::Args, Debug)]
pub(crate) struct Stats {
    /// Time span of the charts
    #[arg(long, value_parser = ["day", "hour"], default_value = "day")]
    span: String,
    /// Print all data points as JSON
    #[arg(long, value_parser = ["json"])]
    format: Option<String>,
    /// Service to show [default: the total, and one row per service]
    service: Option<String>,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Stats) -> Result<(), CliError> {
    let service = percent_encode(args.service.as_deref().unwrap_or_default());
    let response =
        daemon.get_raw(&format!("/shoal/usage?span={}&service={service}", args.span)).await?;
    if args.format.is_some() {
        return print_line(response);
    }
    let report: ClusterReport =
        serde_json::from_value(response).map_err(|error| CliError::invalid_response(&error))?;
    report.missing.iter().for_each(|reason| eprintln!("WARNING: no data from node {reason}"));
    print(&align(&charts(&report.usage, &args.span)))?;
    if args.service.is_some() {
        return Ok(());
    }
    let mut services: Vec<object::Service> = daemon.get("/services").await?;
    services.sort_by(|a, b| human::natural_cmp(&a.spec.name, &b.spec.name));
    let mut lines = vec![format!("SERVICE\t{}", FIGURES.join("\t").to_uppercase())];
    for service in services {
        let load = report.usage.services.get(&service.id).copied().unwrap_or_default();
        lines.push(format!("{}\t{}", service.spec.name, cells(load).join("\t")));
    }
    print(&format!("\n{}", align(&lines)))
}

const FIGURES: [&str; 4] = ["Processor", "Memory", "New connections", "Traffic"];

fn cells(load: Load) -> [String; 4] {
    [
        format!("{:.3} cores", load.cores),
        human::memory(load.memory_bytes as u64),
        format!("{:.1}/s", load.connections_per_s),
        format!("{}/s", human::size(load.traffic_bytes_per_s as u64)),
    ]
}

fn charts(report: &UsageReport, span: &str) -> Vec<String> {
    let mut now = Load::default();
    report.services.values().for_each(|load| now += *load);
    let top = peak(&report.points).unwrap_or_default();
    let mut lines = vec![format!("FIGURE\tNOW\tPEAK\tLAST {}", span.to_uppercase())];
    for (index, name) in FIGURES.iter().enumerate() {
        let value = |load| <[f32; 4]>::from(load)[index];
        let bar = |load| BARS[((value(load) / value(top) * 7.).round() as usize).min(7)];
        let bars = report.points.chunks(POINTS_PER_BAR).map(|part| peak(part).map_or('·', bar));
        let top = &cells(top.zip(now, f32::max))[index];
        let now = &cells(now)[index];
        lines.push(format!("{name}\t{now}\t{top}\t{}", bars.collect::<String>()));
    }
    lines
}

fn peak(points: &[Option<Load>]) -> Option<Load> {
    points.iter().flatten().copied().reduce(|peak, load| peak.zip(load, f32::max))
}

const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
/// A line fits 80 columns.
const POINTS_PER_BAR: usize = 9;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_differs_from_no_load() {
        let load = |cores| Load { cores, ..Load::default() };
        let points =
            [None, Some(0.), Some(1.), Some(7.)].map(|item| [item.map(load); POINTS_PER_BAR]);
        let services = [("web".to_owned(), load(2.))].into();
        let lines = charts(
            &UsageReport { points: points.concat(), services, ..UsageReport::default() },
            "day",
        );
        assert_eq!(lines[1], "Processor\t2.000 cores\t7.000 cores\t·▁▂█");
        assert_eq!(lines[3], "New connections\t0.0/s\t0.0/s\t·▁▁▁");
    }
}
