//! Parses the instructions that only change an image's config, such as ENV, CMD and HEALTHCHECK.

use base::Millis;

use crate::expand::split_words;
use crate::flags::Flags;
use crate::lines::{LogicalLine, first_word, with_heredocs};

#[derive(Clone, Debug)]
pub(crate) enum Setting {
    Env(Pairs),
    Label(Pairs),
    Cmd(CommandLine),
    Entrypoint(CommandLine),
    Expose(Vec<String>),
    Volume(Vec<String>),
    User(String),
    Workdir(String),
    Shell(Vec<String>),
    StopSignal(String),
    Healthcheck(Healthcheck),
    Onbuild(String),
}

#[derive(Clone, Debug)]
pub(crate) struct Pairs {
    pub(crate) pairs: Vec<(String, String)>,
    /// Written as `name value`.
    pub(crate) is_legacy: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum CommandLine {
    Shell(String),
    Exec(Vec<String>),
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Healthcheck {
    pub(crate) test: Vec<String>,
    /// In the order of [`HEALTH_FLAGS`].
    pub(crate) periods: [Millis; 4],
    pub(crate) retries: u32,
}

impl Setting {
    /// `None` for another instruction, and for ENV and LABEL: see [`Pairs::parse`].
    pub(crate) fn parse(
        keyword: &str,
        flags: &Flags,
        rest: &str,
        line: &LogicalLine,
    ) -> Result<Option<Self>, String> {
        let item = || one_argument(keyword, rest);
        let some = |words: Vec<String>| match words.is_empty() {
            true => Err(format!("{keyword} requires at least one argument")),
            false => Ok(words),
        };
        let setting = match keyword {
            "CMD" => Self::Cmd(CommandLine::parse(rest)?),
            "ENTRYPOINT" => Self::Entrypoint(CommandLine::parse(rest)?),
            "EXPOSE" => Self::Expose(some(rest.split_whitespace().map(str::to_owned).collect())?),
            "VOLUME" => match some(CommandLine::parse(rest)?.words())? {
                paths if paths.iter().all(|path| !path.trim().is_empty()) => Self::Volume(paths),
                _ => return Err(EMPTY_VOLUME.into()),
            },
            "USER" => Self::User(item()?),
            "WORKDIR" => Self::Workdir(item()?),
            "STOPSIGNAL" => Self::StopSignal(item()?),
            "SHELL" => match CommandLine::parse(rest)? {
                CommandLine::Exec(words) => Self::Shell(some(words)?),
                CommandLine::Shell(_) => {
                    return Err("SHELL requires the arguments to be in JSON form".into());
                }
            },
            "HEALTHCHECK" => return Ok(Some(Self::Healthcheck(Healthcheck::parse(flags, rest)?))),
            "ONBUILD" => match first_word(rest).0.to_uppercase().as_str() {
                "" => return Err("ONBUILD requires at least one argument".into()),
                "ONBUILD" => {
                    return Err("Chaining ONBUILD via `ONBUILD ONBUILD` isn't allowed".into());
                }
                name @ ("FROM" | "MAINTAINER") => {
                    return Err(format!("{name} isn't allowed as an ONBUILD trigger"));
                }
                _ => Self::Onbuild(with_heredocs(rest, &line.heredocs)),
            },
            _ => return Ok(None),
        };
        flags.allow(&[])?;
        Ok(Some(setting))
    }
}

pub(crate) fn one_argument(keyword: &str, rest: &str) -> Result<String, String> {
    match rest {
        "" => Err(format!("{keyword} requires exactly one argument")),
        _ => Ok(rest.to_owned()),
    }
}

impl Pairs {
    /// Reads `a=1 b=2`, or the older `a the rest`.
    pub(crate) fn parse(keyword: &str, text: &str, escape: char) -> Result<Self, String> {
        let words = split_words(text, escape);
        let is_legacy = words.first().is_some_and(|word| !word.contains('='));
        let pair = |word: &&str| match word.split_once('=') {
            Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
            None => Err(format!(
                "Syntax error - can't find = in {word:?}. Must be of the form: name=value"
            )),
        };
        let pairs = match words[..] {
            [_] if is_legacy => return Err(format!("{keyword} must have two arguments")),
            [name, ..] if is_legacy => {
                let value = text.split_once(name).map_or("", |(_, value)| value.trim_start());
                vec![(name.to_owned(), value.to_owned())]
            }
            _ => words.iter().map(pair).collect::<Result<_, _>>()?,
        };
        Ok(Self { pairs, is_legacy })
    }
}

impl CommandLine {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        match serde_json::from_str(text) {
            Ok(list @ serde_json::Value::Array(_)) => {
                serde_json::from_value(list).map(Self::Exec).map_err(|_| {
                    "when using JSON array syntax, arrays must be comprised of strings only".into()
                })
            }
            _ => Ok(Self::Shell(text.to_owned())),
        }
    }

    pub(crate) fn words(self) -> Vec<String> {
        match self {
            Self::Exec(words) => words,
            Self::Shell(text) => text.split_ascii_whitespace().map(str::to_owned).collect(),
        }
    }
}

impl Healthcheck {
    fn parse(flags: &Flags, text: &str) -> Result<Self, String> {
        flags.allow(&HEALTH_FLAGS)?;
        let (kind, command) = first_word(text);
        let test = match (kind.to_uppercase().as_str(), command) {
            ("", _) => return Err("HEALTHCHECK requires at least one argument".into()),
            ("NONE", "") => return Ok(Self { test: vec!["NONE".into()], ..Self::default() }),
            ("NONE", _) => return Err("HEALTHCHECK NONE takes no arguments".into()),
            ("CMD", "" | "[]") => return Err("Missing command after HEALTHCHECK CMD".into()),
            ("CMD", _) => match CommandLine::parse(command)? {
                CommandLine::Exec(words) => [vec!["CMD".to_owned()], words].concat(),
                CommandLine::Shell(text) => vec!["CMD-SHELL".into(), text],
            },
            _ => return Err(format!("Unknown type {kind:?} in HEALTHCHECK (try CMD)")),
        };
        let mut check = Self { test, ..Self::default() };
        for (period, name) in check.periods.iter_mut().zip(HEALTH_FLAGS) {
            *period = parse_period(name, &flags.text(name)?)?;
        }
        if let Some(text) = Some(flags.text("retries")?).filter(|text| !text.is_empty()) {
            check.retries =
                text.parse().map_err(|_| format!("--retries must be a count, not {text:?}"))?;
        }
        Ok(check)
    }
}

fn parse_period(name: &str, text: &str) -> Result<Millis, String> {
    if text.is_empty() {
        return Ok(Millis::ZERO);
    }
    types::parse_go_duration(text).map_err(|problem| {
        match types::parse_go_duration(&format!("1s{text}")) {
            Ok(_) => format!("Interval {name:?} cannot be less than 1ms"),
            Err(_) if text.parse::<f64>().is_ok() => {
                format!("time: missing unit in duration {text:?}")
            }
            Err(_) => format!("--{name}: {problem}"),
        }
    })
}

pub(crate) const EMPTY_VOLUME: &str = "VOLUME specified can not be an empty string";
const HEALTH_FLAGS: [&str; 5] =
    ["interval", "timeout", "start-period", "start-interval", "retries"];
