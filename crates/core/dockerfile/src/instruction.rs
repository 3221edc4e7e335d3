//! Parses one instruction with its flags and arguments.
//!
//! Every error that doesn't depend on a variable is reported here, even in a stage that is never
//! built.

use crate::error::{DockerfileError, suggestion};
use crate::expand::split_words;
use crate::flags::Flags;
use crate::lines::{self, Directives, Heredoc, LogicalLine, first_word, join_heredoc_words};
use crate::mount::MountSpec;
use crate::setting::{CommandLine, Pairs, Setting, one_argument};

#[derive(Clone, Debug)]
pub(crate) struct Instruction {
    /// In upper case.
    pub(crate) keyword: String,
    pub(crate) command: InstructionKind,
    pub(crate) line: LogicalLine,
}

#[derive(Clone, Debug)]
pub(crate) enum InstructionKind {
    From(FromArgs),
    Arg(Vec<(String, Option<String>)>),
    Maintainer(String),
    Setting(Setting),
    Copy(CopyArgs),
    Run(RunArgs),
}

#[derive(Clone, Debug)]
pub(crate) struct FromArgs {
    pub(crate) image: String,
    pub(crate) platform: String,
    /// `AS` and the name, as written.
    pub(crate) alias: Option<(String, String)>,
}

/// The arguments of COPY and ADD.
#[derive(Clone, Debug)]
pub(crate) struct CopyArgs {
    /// Without heredocs.
    pub(crate) sources: Vec<String>,
    pub(crate) destination: String,
    pub(crate) from: String,
    pub(crate) chown: String,
    pub(crate) chmod: String,
    pub(crate) checksum: String,
    pub(crate) exclude: Vec<String>,
    pub(crate) link: bool,
    pub(crate) parents: bool,
    pub(crate) keep_git_dir: bool,
    pub(crate) unpack: Option<bool>,
}

#[derive(Clone, Debug)]
pub(crate) struct RunArgs {
    pub(crate) command: CommandLine,
    pub(crate) mounts: Vec<MountSpec>,
    pub(crate) network: String,
    pub(crate) insecure: bool,
    pub(crate) devices: Vec<String>,
}

impl Instruction {
    pub(crate) fn parse(line: LogicalLine, escape: char) -> Result<Self, DockerfileError> {
        let (written, rest) = first_word(&line.text);
        let keyword = written.to_uppercase();
        let (flags, rest) = Flags::split(rest, escape);
        let command = match keyword.as_str() {
            "FROM" => FromArgs::parse(&flags, rest).map(InstructionKind::From),
            "COPY" | "ADD" => CopyArgs::parse(&keyword, &flags, rest).map(InstructionKind::Copy),
            "RUN" => RunArgs::parse(&flags, rest).map(InstructionKind::Run),
            "MAINTAINER" => {
                flags.allow(&[]).and(one_argument(&keyword, rest)).map(InstructionKind::Maintainer)
            }
            "ARG" => {
                let arg = |word: &str| match word.split_once('=') {
                    Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
                    None => (word.to_owned(), None),
                };
                let args: Vec<_> = split_words(rest, escape).into_iter().map(arg).collect();
                check_names(&keyword, &flags, &args).map(|()| InstructionKind::Arg(args))
            }
            "ENV" | "LABEL" => {
                let all = Pairs::parse(&keyword, rest, escape)
                    .map_err(|problem| line.lines.error(problem))?;
                let setting = if keyword == "ENV" { Setting::Env } else { Setting::Label };
                check_names(&keyword, &flags, &all.pairs)
                    .map(|()| InstructionKind::Setting(setting(all)))
            }
            _ => Setting::parse(&keyword, &flags, rest, &line).and_then(|setting| {
                let hint = || suggestion(&keyword, "", KEYWORDS.split(' '));
                setting
                    .map(InstructionKind::Setting)
                    .ok_or_else(|| format!("unknown instruction: {written}{}", hint()))
            }),
        };
        let number = line.lines.first;
        let wrong = |problem| {
            line.lines.error(format!("dockerfile parse error on line {number}: {problem}"))
        };
        Ok(Self { command: command.map_err(wrong)?, keyword, line })
    }

    /// Instructions outside a Dockerfile: ONBUILD triggers.
    pub(crate) fn parse_all(text: &str) -> Result<Vec<Self>, DockerfileError> {
        let lines = lines::split(text, &Directives::default())?;
        lines.into_iter().map(|line| Self::parse(line, '\\')).collect()
    }
}

fn check_names<T>(keyword: &str, flags: &Flags, pairs: &[(String, T)]) -> Result<(), String> {
    if pairs.is_empty() {
        return Err(format!("{keyword} requires at least one argument"));
    }
    if pairs.iter().any(|(name, _)| name.is_empty()) {
        return Err(format!("{keyword} names can not be blank"));
    }
    flags.allow(&[])
}

impl FromArgs {
    fn parse(flags: &Flags, text: &str) -> Result<Self, String> {
        let (image, alias) = match text.split_whitespace().collect::<Vec<_>>()[..] {
            [image] => (image, None),
            [image, word, name] if word.eq_ignore_ascii_case("as") => {
                let fits = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
                if !name.starts_with(|c: char| c.is_ascii_alphabetic()) || !name.chars().all(fits) {
                    return Err(format!(
                        "invalid name for build stage: {name:?}, name can't start with a number or \
                         contain symbols"
                    ));
                }
                (image, Some((word.to_owned(), name.to_owned())))
            }
            _ => return Err("FROM requires either one or three arguments".into()),
        };
        flags.allow(&["platform"])?;
        Ok(Self { image: image.to_owned(), platform: flags.text("platform")?, alias })
    }
}

impl CopyArgs {
    fn parse(keyword: &str, flags: &Flags, text: &str) -> Result<Self, String> {
        let words = CommandLine::parse(text)?.words();
        let mut sources = join_heredoc_words(words.iter().map(String::as_str));
        let Some(destination) = sources.pop().filter(|_| !sources.is_empty()) else {
            return Err(format!(
                "{keyword} requires at least two arguments, but only one was provided. Destination \
                 could not be determined"
            ));
        };
        let own: &[&str] = if keyword == "ADD" {
            &["checksum", "keep-git-dir", "unpack"]
        } else {
            &["from", "parents"]
        };
        flags.allow(&[&["chown", "chmod", "link", "exclude"], own].concat())?;
        if Heredoc::opened_by(&destination).is_some() {
            return Err(format!("{keyword} cannot accept a heredoc as a destination"));
        }
        sources.retain(|source| Heredoc::opened_by(source).is_none());
        Ok(Self {
            sources,
            destination,
            from: flags.text("from")?,
            chown: flags.text("chown")?,
            chmod: flags.text("chmod")?,
            checksum: flags.text("checksum")?,
            exclude: flags.list("exclude")?,
            link: flags.get_bool("link")?.unwrap_or_default(),
            parents: flags.get_bool("parents")?.unwrap_or_default(),
            keep_git_dir: flags.get_bool("keep-git-dir")?.unwrap_or_default(),
            unpack: flags.get_bool("unpack")?,
        })
    }
}

impl RunArgs {
    fn parse(flags: &Flags, text: &str) -> Result<Self, String> {
        flags.allow(&["mount", "network", "security", "device"])?;
        let network = flags.text("network")?;
        let security = flags.text("security")?;
        if !["", "default", "none", "host"].contains(&network.as_str()) {
            return Err(format!("invalid network mode {network:?}"));
        }
        if !["", "sandbox", "insecure"].contains(&security.as_str()) {
            return Err(format!("security {security:?} is not valid"));
        }
        Ok(Self {
            command: CommandLine::parse(text)?,
            mounts: flags
                .list("mount")?
                .iter()
                .map(|text| MountSpec::parse(text))
                .collect::<Result<_, _>>()?,
            network,
            insecure: security == "insecure",
            devices: flags.list("device")?,
        })
    }
}

const KEYWORDS: &str = "ADD ARG CMD COPY ENTRYPOINT ENV EXPOSE FROM HEALTHCHECK LABEL MAINTAINER \
                        ONBUILD RUN SHELL STOPSIGNAL USER VOLUME WORKDIR";
