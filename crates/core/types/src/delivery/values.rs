//! Parses the values of the delivery labels. Each error says what to write instead.

use base::Millis;

use crate::limits::{DURATION_MAX, LIST_ENTRIES_MAX, REPLICAS_MAX, TEXT_BYTES_MAX};
use crate::parse_go_duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Canary {
    pub size: CanarySize,
    /// How long the canaries are judged. `None` means until a user promotes them.
    pub period: Option<Millis>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CanarySize {
    Tasks(u64),
    Percent(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlueGreen {
    /// Only `service promote` switches the traffic.
    pub is_manual: bool,
    /// How long the old tasks keep running after the switch.
    pub keep: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScalePolicy {
    pub min: u64,
    pub max: u64,
    pub target: ScaleTarget,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScaleTarget {
    /// A percentage of [`crate::ServiceSpec::cpu_basis`].
    Cpu(u64),
    /// The number of requests in progress per task.
    Requests(u64),
}

impl Canary {
    pub fn parse(text: &str) -> Result<Self, String> {
        let usage = || format!("`{text}`: use a form such as `1 for 5m` or `25% manual`");
        let (size, period) = match words(text)[..] {
            [size, "manual"] => (size, None),
            [size, "for", period] => (size, Some(parse_period(period)?)),
            _ => return Err(usage()),
        };

        let size = match size.strip_suffix('%') {
            Some(percent) => CanarySize::Percent(parse_count(percent, 100)?),
            None => CanarySize::Tasks(parse_count(size, REPLICAS_MAX)?),
        };
        Ok(Self { size, period })
    }

    /// The number of canaries beside this many replicas. It never exceeds the replicas.
    #[must_use]
    pub fn tasks(self, replicas: u64) -> u64 {
        match self.size {
            CanarySize::Tasks(count) => count.min(replicas),
            CanarySize::Percent(percent) => replicas.saturating_mul(percent).div_ceil(100),
        }
    }
}

impl BlueGreen {
    pub fn parse(text: &str) -> Result<Self, String> {
        match words(text)[..] {
            ["keep", keep] => Ok(Self { is_manual: false, keep: parse_period(keep)? }),
            ["manual", "keep", keep] => Ok(Self { is_manual: true, keep: parse_period(keep)? }),
            _ => Err(format!("`{text}`: use a form such as `keep 10m` or `manual keep 10m`")),
        }
    }
}

impl ScalePolicy {
    const REQUESTS_MAX: u64 = 1_000_000;
    /// A task may use several times its reservation.
    const CPU_PERCENT_MAX: u64 = 1_000;

    pub fn parse(text: &str) -> Result<Self, String> {
        let usage = || format!("`{text}`: use a form such as `2-10 cpu=70%` or `2-10 requests=20`");
        let [range, target] = words(text)[..] else { return Err(usage()) };
        let (min, max) = range.split_once('-').ok_or_else(usage)?;
        if min == "0" {
            return Err("the minimum is 1: to scale to zero, add shoal.sleep-after".to_owned());
        }

        let min = parse_count(min, REPLICAS_MAX)?;
        let max = parse_count(max, REPLICAS_MAX)?;
        if min > max {
            return Err(format!("`{range}`: put the minimum first, as in {max}-{min}"));
        }

        let target = match target.split_once('=') {
            Some(("cpu", share)) => {
                let percent = share.strip_suffix('%').ok_or_else(usage)?;
                ScaleTarget::Cpu(parse_count(percent, Self::CPU_PERCENT_MAX)?)
            }
            Some(("requests", count)) => {
                ScaleTarget::Requests(parse_count(count, Self::REQUESTS_MAX)?)
            }
            _ => return Err(usage()),
        };
        Ok(Self { min, max, target })
    }
}

/// Parses a shell line or a JSON array into a program and its arguments.
pub fn parse_command(text: &str) -> Result<Vec<String>, String> {
    let text = text.trim();
    // A shell line may begin with the test command, as in `[ -f done ] || migrate`.
    let is_test = text.starts_with("[[ ") || text.starts_with("[ ") && !text.ends_with(']');
    let command = match serde_json::from_str::<Vec<String>>(text) {
        Ok(command) => command,
        Err(_) if text.is_empty() => Vec::new(),
        Err(_) if text.starts_with('[') && !is_test => {
            return Err(r#"is not a JSON array of strings, such as ["migrate", "up"]"#.to_owned());
        }
        Err(_) => vec!["/bin/sh".to_owned(), "-c".to_owned(), text.to_owned()],
    };

    if command.first().is_none_or(String::is_empty) {
        return Err("is empty: specify a command, or remove the label".to_owned());
    }
    if command.iter().any(|word| word.contains('\0')) {
        return Err("must not contain a NUL byte".to_owned());
    }
    if command.len() > LIST_ENTRIES_MAX || text.len() > TEXT_BYTES_MAX {
        return Err("is too long: put the command in a script".to_owned());
    }
    Ok(command)
}

pub(crate) fn parse_period(text: &str) -> Result<Millis, String> {
    let allowed = Millis::from_secs(1)..=DURATION_MAX;
    let period = parse_go_duration(text).ok().filter(|period| allowed.contains(period));
    period.ok_or_else(|| format!("`{text}`: use a duration between 1s and a year, such as 10m"))
}

fn parse_count(text: &str, max: u64) -> Result<u64, String> {
    let count = text.parse::<u64>().ok().filter(|count| (1..=max).contains(count));
    count.ok_or_else(|| format!("`{text}`: use a whole number between 1 and {max}"))
}

fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().collect()
}
