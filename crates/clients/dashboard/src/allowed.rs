//! Lists the commands that the dashboard may run, and the API routes that it may read.
//!
//! The daemon still checks the caller's role for each of them.

/// How a response is passed on to the browser.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Read {
    Stream,
    Whole,
}

/// Each command, with the options that may follow it in any order and number. `_` matches any
/// argument that is not an option.
const COMMANDS: &[(&str, &[&str])] = &[
    ("alert add _ --url -", &["--format _", "--after _", "--heartbeat _"]),
    ("alert rm _", &[]),
    ("alert test _", &[]),
    ("auth session end _", &[]),
    ("config create _ -", &["--label _"]),
    ("config rm _", &["--dry-run"]),
    ("config update _ -", &["--if-version _", "--dry-run"]),
    ("network create _ --driver overlay", NETWORK_OPTIONS),
    ("network rm _", &["--dry-run"]),
    ("node demote _", &[]),
    ("node rm _", &["--dry-run"]),
    ("node update --availability _ _", &[]),
    ("node update _", &["--label-add _", "--label-rm _"]),
    ("secret create _ -", &["--label _"]),
    ("secret rm _", &["--dry-run"]),
    ("secret update _ -", &["--if-version _", "--dry-run"]),
    ("service promote _", &[]),
    ("service restart _", &[]),
    ("service rm _", &["--dry-run"]),
    ("service rollback --to _ _", &["--dry-run"]),
    ("service rollback _", &["--dry-run"]),
    ("service run _", &[]),
    ("service scale _", &[]),
    ("service start _", &[]),
    ("service update _ --if-version _", UPDATE_OPTIONS),
    ("stack deploy -c - _", STACK_OPTIONS),
    ("stack deploy _ -c _", STACK_OPTIONS),
    ("stack diff -c - _", STACK_OPTIONS),
    ("stack diff _ -c _", STACK_OPTIONS),
    ("stack rm _", &["--dry-run"]),
    ("stack rollback _", &["--to _", "--if-version _", "--force"]),
    ("stack sync _", &[]),
    ("swarm join-token _", &[]),
    ("token create _ --role _", TOKEN_OPTIONS),
    ("token rm _", &[]),
    ("volume backup _", &[]),
];
const UPDATE_OPTIONS: &[&str] = &["--dry-run", "--image _", "--env-add _", "--env-rm _"];
const NETWORK_OPTIONS: &[&str] =
    &["--attachable", "--internal", "--label _", "--opt encrypted", "--subnet _"];
const STACK_OPTIONS: &[&str] = &[
    "-c _",
    "--expire-volumes",
    "--expires _",
    "--if-version _",
    "--keep-missing",
    "--profile _",
    "--project-directory .",
    "--prune",
    "--resolve-image _",
    "--with-registry-auth",
];
const TOKEN_OPTIONS: &[&str] = &[
    "--expires _",
    "--http _",
    "--max-cpu _",
    "--max-memory _",
    "--max-tasks _",
    "--require-userns",
    "--stack _",
];

pub(crate) fn is_command(words: &[String]) -> bool {
    COMMANDS.iter().any(|(command, options)| {
        let Some(mut rest) = strip_pattern(words, command) else { return false };
        while let Some(after) = options.iter().find_map(|option| strip_pattern(rest, option)) {
            rest = after;
        }
        rest.is_empty()
    })
}

pub(crate) fn reads_compose_files(words: &[String]) -> bool {
    ["stack deploy", "stack diff"].iter().any(|command| strip_pattern(words, command).is_some())
}

/// Returns the remaining words if the first ones match the pattern.
fn strip_pattern<'a>(words: &'a [String], pattern: &str) -> Option<&'a [String]> {
    pattern.split(' ').try_fold(words, |words, wanted| {
        let (word, rest) = words.split_first()?;
        let fits = if wanted == "_" { !word.starts_with('-') } else { word == wanted };
        fits.then_some(rest)
    })
}

/// Returns `None` unless the dashboard may `GET` the path with these segments.
pub(crate) fn read(segments: &[&str]) -> Option<Read> {
    match segments {
        ["events"] | ["shoal", "logs"] => Some(Read::Stream),
        ["shoal", "overview" | "usage" | "explain", ..]
        | ["shoal", "alerts" | "audit" | "sessions" | "stacks" | "tokens" | "volumes" | "web"]
        | ["shoal", "nodes", _, "paths"]
        | ["shoal", "services", _, "changes" | "history"]
        | ["shoal", "stacks", _, "history" | "rollback" | "source"]
        | ["shoal", "swarm", "backup", "schedule"]
        | ["shoal", "volumes", _, "backups"]
        | ["shoal", "web", "logs" | "stats"]
        | ["containers" | "images", "json"]
        | ["configs" | "secrets" | "services", _]
        | ["configs" | "info" | "networks" | "secrets"] => Some(Read::Whole),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed(line: &str) -> bool {
        is_command(&line.split(' ').map(Into::into).collect::<Vec<_>>())
    }

    #[test]
    fn only_listed_commands_run_and_no_name_becomes_an_option() {
        assert!(allowed("service scale web=3") && allowed("stack deploy -c - shop --prune"));
        for line in ["", "--prune", "swarm leave", "node rm --force", "service rm a b"] {
            assert!(!allowed(line), "{line}");
        }
    }

    #[test]
    fn a_command_takes_only_its_own_options() {
        assert!(allowed("stack deploy shop -c a.yml -c b.yml --keep-missing --if-version 7"));
        for line in [
            "stack deploy shop -c a.yml --build",
            "stack deploy shop -c a.yml --expires",
            "stack deploy shop -c a.yml --profile --build",
            "service update web --image app",
            "secret create key key.txt",
            "service rm web --prune",
        ] {
            assert!(!allowed(line), "{line}");
        }
    }

    #[test]
    fn routes_that_return_keys_cannot_be_read() {
        assert_eq!(read(&["shoal", "stacks", "shop", "source"]), Some(Read::Whole));
        for path in ["swarm", "swarm/unlockkey", "shoal/backup-key", "shoal/stacks/shop/inputs"] {
            assert_eq!(read(&path.split('/').collect::<Vec<_>>()), None, "{path}");
        }
    }
}
