//! Hints for a command line that can't be parsed.
//!
//! clap suggests similar spellings. These hints cover the other guesses: the name that another
//! command or tool has for the same thing, and arguments in the wrong place.

use clap::Command;
use clap::error::{ContextKind, ErrorKind};

use super::CommandLine;
use super::command_line::find_option;
use crate::examples;

/// Options that people guess, and the candidates for what they mean. A candidate is the name of an
/// option, with an example value if the syntax differs.
const OPTION_SYNONYMS: &[(&str, &[&str])] = &[
    ("-v --volume --volumes", &["mount source=VOLUME,target=/PATH"]),
    ("--tmpfs", &["mount type=tmpfs,target=/PATH"]),
    ("-m --memory --mem", &["limit-memory", "max-memory"]),
    ("--cpus --cpu", &["limit-cpu", "max-cpu"]),
    ("--restart", &["restart-condition"]),
    ("--port --ports --expose", &["publish"]),
    ("--net", &["network"]),
    ("--add-host", &["host"]),
    ("--environment", &["env"]),
    ("--command --cmd", &["args"]),
    ("--node", &["constraint node.hostname==NAME"]),
    ("--global", &["mode global"]),
    ("--count --instances", &["replicas"]),
    ("--domain --https --url --ingress", &["http"]),
    ("--cron", &["schedule"]),
    ("--json -o --output", &["format json"]),
    ("-y --yes", &["force"]),
    ("--timeout", &["wait-timeout"]),
    ("--lines -n", &["tail"]),
    ("--ttl --expiry --expire", &["expires"]),
    ("--drain", &["availability drain"]),
    ("--encrypted", &["opt encrypted"]),
    ("-a --all", &["cluster"]),
    ("--age-key", &["age-secret"]),
    ("--age-secret", &["age-key"]),
    ("--webhook", &["url"]),
    ("--name", &["project-name", "cluster-name"]),
];

/// Commands that people guess, and the candidates for what they mean, best first.
const COMMAND_SYNONYMS: &[(&str, &str)] = &[
    ("add new set", "create add update"),
    ("create apply up install", "add deploy create init"),
    ("delete del destroy remove revoke down uninstall", "rm leave"),
    ("describe show get info settings", "inspect status ls"),
    ("inspect", "status ls"),
    ("status health", "ps ls inspect"),
    ("list ls", "ls ps"),
    ("edit change modify update rotate redeploy", "update deploy"),
    ("undo revert", "rollback"),
    ("log tail", "logs"),
    ("shell ssh sh", "exec"),
    ("cluster", "swarm"),
    ("dashboard gui", "ui"),
    ("certs cert certificates domain domains ingress proxy", "web"),
    ("token", "join-token"),
    ("cordon uncordon undrain activate label", "update"),
];

/// Returns a hint for the error, and takes out clap's own tips if they would mislead.
pub(crate) fn hint(error: &mut clap::Error, line: &CommandLine) -> Option<String> {
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let argument = context(ContextKind::InvalidArg);
    let hint = match error.kind() {
        ErrorKind::InvalidSubcommand => for_command(line, &context(ContextKind::InvalidSubcommand)),
        ErrorKind::UnknownArgument if argument.starts_with('-') => {
            let similar = error.get(ContextKind::SuggestedArg);
            let similar = similar.map(|option| format!("did you mean {option}?"));
            let hint = for_option(line, &argument).or(similar);
            Some(hint.unwrap_or_else(|| for_foreign_option(line, &argument)))
        }
        ErrorKind::ValueValidation if argument.starts_with('-') => return None,
        ErrorKind::UnknownArgument
        | ErrorKind::MissingRequiredArgument
        | ErrorKind::ValueValidation
        | ErrorKind::TooManyValues => for_arguments(line),
        _ => return None,
    }?;

    // `-- -v` is only good advice where a command follows.
    if !line.command().get_positionals().any(clap::Arg::is_last_set) {
        error.remove(ContextKind::Suggested);
    }
    error.remove(ContextKind::SuggestedArg);
    error.remove(ContextKind::SuggestedSubcommand);
    Some(hint)
}

fn for_command(line: &CommandLine, word: &str) -> Option<String> {
    let path = line.path();
    let here = line.command();
    match word {
        "buildx" => return Some("use `shoal build` or `shoal builder`".to_owned()),
        "context" => return Some("to choose a daemon, use -H or set SHOAL_HOST".to_owned()),
        "help" => return Some(format!("use `{path} --help`")),
        _ => {}
    }

    let synonyms = COMMAND_SYNONYMS.iter().filter(|(guesses, _)| has_word(guesses, word));
    let synonyms: Vec<&str> = synonyms.flat_map(|(_, meant)| meant.split(' ')).collect();
    let is_top_level = line.names.is_empty();
    let synonym = synonyms.iter().find_map(|name| here.find_subcommand(name));
    let synonym = synonym.map(|command| format!("`{path} {}`", command.get_name()));

    // At the top level, a verb without its object is more likely than a synonym.
    let mut meant = Vec::from_iter(synonym.clone().filter(|_| !is_top_level));
    if is_top_level {
        meant.extend(groups_with(&line.root, word));
    } else if meant.is_empty() || matches!(word, "status" | "info") {
        let general = [word].into_iter().chain(synonyms).find(|it| is_general(it));
        meant.extend(general.map(|name| format!("`shoal {name}`")));
    }
    if meant.is_empty() && line.names == ["stack"] && line.find(["service", word]).is_some() {
        meant.push(format!("`shoal service {word}`"));
    }
    if meant.is_empty() {
        meant.extend(synonym);
    }
    (!meant.is_empty()).then(|| format!("did you mean {}?", meant.join(" or ")))
}

/// The top-level commands that also work on the cluster's objects.
fn is_general(name: &str) -> bool {
    has_word("status info explain exec cp top port-forward events", name)
}

/// The groups that have the command, such as `shoal stack deploy` for `deploy`.
fn groups_with(root: &Command, word: &str) -> Vec<String> {
    let groups = ["stack", "service", "swarm", "node", "volume", "system", "compose"].into_iter();
    let found = groups.filter_map(|group| {
        let command = root.find_subcommand(group)?.find_subcommand(word)?;
        (!command.is_hide_set()).then(|| format!("`shoal {group} {word}`"))
    });
    found.take(3).collect()
}

fn for_option(line: &CommandLine, flag: &str) -> Option<String> {
    let command = line.command();
    if flag == "-H" || flag == "--host" && find_option(command, "--host-add").is_none() {
        return Some(format!(
            "put it before the command, as in `shoal -H URL {}`",
            line.names.join(" ")
        ));
    }
    if flag == "--image" && command.get_positionals().any(clap::Arg::is_trailing_var_arg_set) {
        return Some("the image is an argument: put its name after the options".to_owned());
    }

    // `create` and `update` have the same settings, under slightly different names.
    let group = line.names.first().map_or("", String::as_str);
    let created = line.find([group, "create"]).and_then(|create| find_option(create, flag));
    let long = created.and_then(clap::Arg::get_long).or(flag.strip_prefix("--"));
    let stem = long.map(|long| long.strip_suffix("-add").unwrap_or(long));
    let removal = long.and_then(|it| it.strip_suffix("-remove").or(it.strip_suffix("-delete")));
    let removal = removal.map(|stem| format!("{stem}-rm"));

    let synonyms = OPTION_SYNONYMS.iter().filter(|(guesses, _)| has_word(guesses, flag));
    let synonyms = synonyms.flat_map(|(_, meant)| meant.iter().copied());
    let found = removal.as_deref().into_iter().chain(stem).chain(synonyms).find_map(|meant| {
        let (name, value) = meant.split_at(meant.find(' ').unwrap_or(meant.len()));
        let has = |suffix: &str| find_option(command, &format!("--{name}{suffix}")).is_some();
        match (has(""), has("-add")) {
            (true, _) => Some(format!("use --{name}{value}")),
            (false, true) => Some(format!("use --{name}-add{value}, or --{name}-rm to remove one")),
            (false, false) => None,
        }
    });
    found.or_else(|| for_positional(command, flag.strip_prefix("--")?))
}

/// Catches `--name NAME` and the like, where the command takes a plain argument.
fn for_positional(command: &Command, long: &str) -> Option<String> {
    let name = if long == "from-file" { "FILE".to_owned() } else { long.to_uppercase() };
    let mut names = command.get_positionals().filter_map(clap::Arg::get_value_names).flatten();
    names
        .any(|it| it.as_str() == name)
        .then(|| format!("{name} is an argument: leave out --{long}"))
}

/// Names a sibling command that has the option, or else shows how this one is used.
fn for_foreign_option(line: &CommandLine, flag: &str) -> String {
    let path = line.path();
    let group = line.names.first().map_or("", String::as_str);
    let siblings = line.find([group]).into_iter().flat_map(Command::get_subcommands);
    let mut owners = siblings.filter(|it| !it.is_hide_set() && find_option(it, flag).is_some());

    match owners.next().filter(|_| flag.starts_with("--")) {
        Some(owner) if owner.get_name() == "create" && path == "shoal service update" => format!(
            "only `shoal service create` takes {flag}: to change it, remove the service and create \
             it again"
        ),
        Some(owner) => format!(
            "{flag} is an option of `shoal {group} {}`; `{path} --help` lists the options of this \
             command",
            owner.get_name()
        ),
        None => format!("this command has no such option: see `{path} --help`"),
    }
}

/// For arguments that are missing, left over or malformed.
fn for_arguments(line: &CommandLine) -> Option<String> {
    let path = line.path();
    let mut words = line.rest.iter().filter(|word| !word.starts_with('-'));
    let has_flag = |flags: &str| line.rest.iter().any(|word| has_word(flags, word));

    if let Some(file) = words.clone().find(|word| is_compose_file(word))
        && find_option(line.command(), "--compose-file").is_some()
        && !has_flag("-c -f --compose-file")
    {
        return Some(compose_file_hint(&path, file));
    }
    if path == "shoal swarm join"
        && words.clone().any(|word| word.starts_with("SWMTKN-"))
        && !has_flag("--token")
    {
        let example = "shoal swarm join --token TOKEN HOST:2377";
        return Some(format!("put --token before the join token: `{example}`"));
    }
    if path == "shoal service scale"
        && let (Some(name), Some(count)) = (words.next(), words.next())
        && !name.contains('=')
        && count.parse::<u64>().is_ok()
    {
        return Some(format!("join the name and the number with =: `{path} {name}={count}`"));
    }
    let takes_equals = |flag: &str| {
        find_option(line.command(), flag).is_some_and(clap::Arg::is_require_equals_set)
    };
    let mut pairs = line.rest.iter().zip(line.rest.iter().skip(1));
    if let Some((flag, value)) =
        pairs.find(|(flag, value)| takes_equals(flag) && types::parse_switch(value).is_some())
    {
        return Some(format!("a switch takes its value after =: `{flag}={value}`"));
    }
    examples::of(&path).first().map(|example| format!("for example, `{example}`"))
}

pub(super) fn is_compose_file(word: &str) -> bool {
    word.rsplit_once('.').is_some_and(|(_, extension)| matches!(extension, "yml" | "yaml"))
}

pub(super) fn compose_file_hint(path: &str, file: &str) -> String {
    format!("the argument is the stack's name, and the file needs -c: `{path} -c {file} STACK`")
}

fn has_word(words: &str, word: &str) -> bool {
    words.split(' ').any(|it| it == word)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;

    const CASES: &str = "
        buildx build: use `shoal build` or `shoal builder`
        deploy shop: did you mean `shoal stack deploy`?
        cluster init: did you mean `shoal swarm`?
        alert create a: did you mean `shoal alert add`?
        token add a: did you mean `shoal token create`?
        -H unix:///a service delete a: did you mean `shoal service rm`?
        service exec web sh: did you mean `shoal exec`?
        swarm status: did you mean `shoal swarm inspect` or `shoal status`?
        stack restart shop: did you mean `shoal service restart`?
        node ls -H unix:///a: put it before the command, as in `shoal -H URL node ls`
        node ls --json: use --format json
        node update --label a=b h1: use --label-add, or --label-rm to remove one
        swarm update --floating-ip-add 10.0.0.1: use --floating-ip
        stack follow --age-key k a b: use --age-secret
        service create --env-add A=b x: use --env
        service create --image x: the image is an argument: put its name after the options
        service create --memory 1g x: use --limit-memory
        service update --env-remove A x: use --env-rm
        service update -v a:/b x: use --mount-add source=VOLUME,target=/PATH, or --mount-rm to \
            remove one
        token create --name ci: NAME is an argument: leave out --name
        service ls -z: this command has no such option: see `shoal service ls --help`
        volume move data: for example, `shoal volume move data node2`
        stack deploy a.yml shop: the argument is the stack's name, and the file needs -c: `shoal \
            stack deploy -c a.yml STACK`
    ";

    fn root() -> Command {
        crate::command(crate::BuildInfo { version: "0", commit: "0" })
    }

    #[test]
    fn a_guess_leads_to_the_real_command_or_option() {
        for case in CASES.trim().lines() {
            let (typed, expected) = case.trim().split_once(": ").unwrap();
            let words = Vec::from_iter(format!("shoal {typed}").split(' ').map(OsString::from));
            let mut error = root().try_get_matches_from(&words).unwrap_err();

            let found = hint(&mut error, &CommandLine::new(root(), &words));
            assert_eq!(found.as_deref(), Some(expected), "{typed}");
            assert!(!error.to_string().contains("tip:"), "{error}");
        }
    }

    #[test]
    fn every_synonym_stands_for_something_that_exists() {
        fn all(command: &Command) -> Vec<&Command> {
            command.get_subcommands().flat_map(all).chain([command]).collect()
        }
        let root = root();
        let commands = all(&root);

        for meant in OPTION_SYNONYMS.iter().flat_map(|(_, meant)| *meant) {
            let flag = format!("--{}", meant.split(' ').next().unwrap());
            assert!(commands.iter().any(|it| find_option(it, &flag).is_some()), "{flag}");
        }
        for name in COMMAND_SYNONYMS.iter().flat_map(|(_, meant)| meant.split(' ')) {
            assert!(commands.iter().any(|it| it.get_name() == name), "{name}");
        }
    }
}
