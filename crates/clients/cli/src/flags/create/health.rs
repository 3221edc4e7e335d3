//! The health check options of a standalone container. Unset ones are not sent, so the image's
//! settings apply.

use serde::Serialize;
use serde_json::{Value as Json, json};

use super::merge_objects;
use crate::flags::values::parse_duration;

#[derive(clap::Args, Debug, Serialize)]
#[command(next_help_heading = "Health")]
#[serde(rename_all = "PascalCase")]
pub(super) struct Health {
    /// Shell command that checks the container's health
    #[arg(long, value_name = "COMMAND")]
    #[serde(skip)]
    health_cmd: Option<String>,
    /// Time between health checks
    #[arg(long = "health-interval", value_name = "DURATION", value_parser = parse_nanos)]
    interval: Option<u64>,
    /// Time limit for one health check
    #[arg(long = "health-timeout", value_name = "DURATION", value_parser = parse_nanos)]
    timeout: Option<u64>,
    /// Startup period in which failed checks do not count
    #[arg(long = "health-start-period", value_name = "DURATION", value_parser = parse_nanos)]
    start_period: Option<u64>,
    /// Time between health checks during the start period
    #[arg(long = "health-start-interval", value_name = "DURATION", value_parser = parse_nanos)]
    start_interval: Option<u64>,
    /// Consecutive failed checks that make the container unhealthy
    #[arg(long = "health-retries", value_name = "N")]
    retries: Option<u32>,
    /// Disable the image's health check
    #[arg(long, conflicts_with_all = ["health_cmd", "interval", "timeout", "retries"])]
    #[arg(conflicts_with_all = ["start_period", "start_interval"])]
    #[serde(skip)]
    no_healthcheck: bool,
}

impl Health {
    pub(super) fn config(&self) -> Option<Json> {
        let test = match self.health_cmd.as_deref() {
            _ if self.no_healthcheck => json!(["NONE"]),
            None | Some("") => Json::Null,
            Some(command) => json!(["CMD-SHELL", command]),
        };
        Some(merge_objects([json!({ "Test": test }), json!(self)]))
            .filter(|config| *config != json!({}))
    }
}

fn parse_nanos(text: &str) -> Result<u64, String> {
    parse_duration(text)?.0.checked_mul(1_000_000).ok_or_else(|| format!("`{text}` is too long"))
}
