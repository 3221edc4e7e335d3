//! Parses simple flag values: switches, sizes, durations, CPUs and `key=value` pairs. Errors quote
//! the input and give a valid example.

use base::Millis;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use types::{Labels, parse_decimal, parse_switch};

pub(crate) use types::parse_duration;

/// A switch whose help shows `on` and `off`.
pub(crate) fn on_or_off() -> PossibleValuesParser {
    [PossibleValue::new("on").alias("true"), PossibleValue::new("off").alias("false")].into()
}

/// Lets every switch of a command take `on` and `off` too. If the command has no other arguments,
/// the value needs no `=`, as in `swarm update --autolock on`.
pub(crate) fn with_switch_words(command: clap::Command) -> clap::Command {
    let has_arguments = command.get_positionals().next().is_some() || command.has_subcommands();
    command.mut_args(|arg| {
        // A parser without a list of values, such as that of `--sbom`, has rules of its own.
        let parser = arg.get_value_parser();
        if parser.type_id() != std::any::TypeId::of::<bool>() || parser.possible_values().is_none()
        {
            return arg;
        }

        // Without `=`, the `q` in `-aq` would be the value of `-a`.
        let needs_equals =
            arg.is_require_equals_set() && (has_arguments || arg.get_short().is_some());
        let parser = on_or_off().map(|word| parse_switch(&word) == Some(true));
        arg.value_parser(parser).require_equals(needs_equals)
    })
}

/// The lifetime of a token.
pub(crate) fn parse_lifetime(text: &str) -> Result<Millis, String> {
    match text {
        "never" | types::OFF => Ok(types::limits::TOKEN_LIFETIME_UNLIMITED),
        _ => parse_duration(text),
    }
}

/// `512m`, `1.5GiB`, `4096`: binary units, as Docker reads memory.
pub(crate) fn parse_bytes(text: &str) -> Result<u64, String> {
    let wrong = || format!("`{text}` is not a size: use a value such as 512m or 2g");
    types::parse_size(text).ok_or_else(wrong)
}

/// Lets a limit take `off`, which means the same as 0.
pub(crate) fn limit<E: ToString>(
    parse: fn(&str) -> Result<u64, E>,
) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| if text == types::OFF { Ok(0) } else { parse(text).map_err(|it| it.to_string()) }
}

pub(crate) fn parse_subnet(text: &str) -> Result<ipnet::IpNet, String> {
    let example = "use an address and a prefix length, such as 10.20.0.0/24";
    text.parse().map_err(|_| format!("`{text}` is not a subnet: {example}"))
}

/// `0.5`, `2`: cores, to billionths of one.
pub(crate) fn parse_cpus(text: &str) -> Result<u64, String> {
    let wrong = || format!("`{text}` is not a number of CPUs: use a value such as 0.5 or 2");
    if text.split_once('.').is_some_and(|(_, decimals)| decimals.len() > 9) {
        return Err(format!("`{text}` is too precise: use at most nine decimal places"));
    }
    let (whole, billionths) = parse_decimal(text).ok_or_else(wrong)?;
    whole
        .checked_mul(1_000_000_000)
        .and_then(|nanos| nanos.checked_add(billionths))
        .ok_or_else(|| format!("`{text}` is too large"))
}

/// `key=value` or `key`, which has an empty value.
pub(crate) fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.trim().is_empty() {
        return Err(format!("`{text}` has no key: use key=value"));
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Later ones win, as Docker's.
pub(crate) fn labels(pairs: &[(String, String)]) -> Labels {
    pairs.iter().cloned().collect()
}

/// `spread=node.labels.zone`; gives the descriptor.
pub(crate) fn parse_preference(text: &str) -> Result<String, String> {
    match text.split_once('=') {
        Some(("spread", descriptor)) if !descriptor.is_empty() => Ok(descriptor.to_owned()),
        Some((strategy, _)) if strategy != "spread" => {
            Err(format!("`{strategy}` is not a strategy: use spread=node.labels.KEY"))
        }
        _ => Err(format!("`{text}` is not a preference: use spread=node.labels.KEY")),
    }
}

/// `SERVICE=REPLICAS` of `service scale`.
pub(crate) fn parse_scale(text: &str) -> Result<(String, u64), String> {
    let (name, count) =
        text.split_once('=').ok_or_else(|| format!("invalid scale specifier '{text}'."))?;
    let count = count
        .parse()
        .map_err(|_| format!("invalid replicas value {count}: use SERVICE=REPLICAS"))?;
    Ok((name.to_owned(), count))
}

/// A size, or -1 for no limit.
pub(crate) fn parse_swap(text: &str) -> Result<i64, String> {
    if text == "-1" {
        return Ok(-1);
    }
    let bytes = parse_bytes(text)?;
    i64::try_from(bytes).map_err(|_| format!("`{text}` is too large"))
}

/// `key=value` of `--filter`.
pub(crate) fn parse_filter(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => {
            Ok((key.trim().to_lowercase(), value.trim().to_owned()))
        }
        _ => Err(format!("invalid argument `{text}`: use key=value")),
    }
}

/// Splits a command into words, honouring only quotes and backslashes.
///
/// This is not POSIX splitting, so the `shlex` crate would change existing commands: here `#` does
/// not start a comment, and a backslash in double quotes escapes any character.
pub(crate) fn parse_command(text: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote: Option<char> = None;
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match (c, quote) {
            ('\\', None | Some('"')) => {
                let next = chars.next().ok_or_else(|| format!("`{text}` ends in a backslash"))?;
                word.get_or_insert_default().push(next);
            }
            (c, Some(open)) if c == open => quote = None,
            (c, Some(_)) => word.get_or_insert_default().push(c),
            ('"' | '\'', None) => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (c, None) if c.is_whitespace() => words.extend(word.take()),
            (c, None) => word.get_or_insert_default().push(c),
        }
    }
    if quote.is_some() {
        return Err(format!("`{text}` has an unclosed quote"));
    }
    words.extend(word);
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Option<String> {
        let words: Vec<_> = line.split(' ').map(Into::into).collect();
        let args = crate::parse_args(crate::BuildInfo { version: "0", commit: "0" }, &words);
        args.ok().map(|args| format!("{:?}", args.command))
    }

    #[test]
    fn flags_share_one_vocabulary() {
        for (released, new) in [
            ("swarm update --autolock=true", "swarm update --autolock=on"),
            ("swarm update --autolock=false", "swarm update --autolock off"),
            ("service update --init=false web", "service update --init=off web"),
            ("run --rm -t=false web", "run --rm=on -t=off web"),
            ("swarm update --cert-expiry 2160h", "swarm update --cert-expiry 90d"),
            ("stack deploy --expires never a", "stack deploy --expires off a"),
            (
                "token create --role view --expires never a",
                "token create --role view --expires off a",
            ),
        ] {
            let expected = parse(&format!("shoal {released}")).unwrap();
            assert_eq!(parse(&format!("shoal {new}")), Some(expected), "{new}");
        }
        assert!(parse("shoal swarm update --dashboard true").is_some());
        for wrong in ["swarm update --autolock=yes", "build --sbom=true .", "build --sbom=on ."] {
            assert_eq!(parse(&format!("shoal {wrong}")), None, "{wrong}");
        }
    }

    #[test]
    fn cpus() {
        for (text, nanos) in [("2", 2_000_000_000), ("0.5", 500_000_000), (".001", 1_000_000)] {
            assert_eq!(parse_cpus(text), Ok(nanos), "{text}");
        }
        for text in ["", "x", "-1", "1e3", "0.0000000001", "99999999999"] {
            assert!(parse_cpus(text).is_err(), "{text}");
        }
    }

    #[test]
    fn commands_are_split_as_a_shell_does() {
        for (text, words) in [
            ("", vec![]),
            ("/bin/sh -c 'a b'", vec!["/bin/sh", "-c", "a b"]),
            ("a \"b \\\" c\" d\\ e ''", vec!["a", "b \" c", "d e", ""]),
            (r#"echo #1 "\d""#, vec!["echo", "#1", "d"]),
        ] {
            assert_eq!(parse_command(text).unwrap(), words, "{text}");
        }
        for text in ["'a", "a\\", "\"x"] {
            assert!(parse_command(text).is_err(), "{text}");
        }
    }

    #[test]
    fn pairs() {
        assert_eq!(parse_label("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert_eq!(parse_label("a"), Ok(("a".into(), String::new())));
        assert!(parse_label("=b").is_err());
        assert_eq!(parse_preference("spread=node.labels.x"), Ok("node.labels.x".into()));
        assert!(parse_preference("pack=node.labels.x").is_err());
        assert!(parse_preference("spread=").is_err());
        assert_eq!(parse_scale("web=3"), Ok(("web".into(), 3)));
        assert_eq!(parse_scale("web"), Err("invalid scale specifier 'web'.".into()));
        assert!(parse_scale("web=-1").is_err());
        assert_eq!(parse_filter("Name=x"), Ok(("name".into(), "x".into())));
        assert!(parse_filter("name").is_err());
    }
}
