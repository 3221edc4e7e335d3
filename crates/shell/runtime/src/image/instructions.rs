//! Instructions of a Dockerfile that change only an image's configuration: `--change`.
//!
//! Owns: their syntax, and what each does to the `config` object.
//! Does not know: layers.
//! Invariant: any other instruction is refused by its name.

use std::path::Path;

use serde_json::{Map, Value, json};

use super::words::{expand, split};
use crate::spec::{inside, parse_signal};

/// Applies the instructions in their order; each text may have several lines.
pub(crate) fn apply(config: &mut Map<String, Value>, changes: &[String]) -> Result<(), String> {
    let text = changes.join("\n").replace("\\\n", "");
    let mut editor = Editor { config, has_own_command: false };
    let lines = text.lines().map(str::trim);
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    for (number, line) in lines.enumerate() {
        if number >= ITEMS_MAX || split(line).len() > ITEMS_MAX {
            return Err(format!("more than {ITEMS_MAX} changes, or words in one"));
        }
        editor.apply(line)?;
    }
    Ok(())
}

struct Editor<'a> {
    config: &'a mut Map<String, Value>,
    /// A new entrypoint drops only a command that was there before the changes.
    has_own_command: bool,
}

impl Editor<'_> {
    fn apply(&mut self, line: &str) -> Result<(), String> {
        let (written, rest) = first_word(line);
        let (name, env) = (written.to_ascii_uppercase(), self.list("Env"));
        let given = || match rest {
            "" => Err(format!("{name} requires at least one argument")),
            rest => Ok(rest),
        };
        let (key, value) = match name.as_str() {
            "CMD" => {
                self.has_own_command = true;
                ("Cmd", json!(self.command(rest)))
            }
            "ENTRYPOINT" => {
                if !self.has_own_command {
                    self.config.remove("Cmd");
                }
                ("Entrypoint", json!(self.command(rest)))
            }
            "ENV" => ("Env", json!(with_variables(&env, pairs(&name, given()?, &env)?)?)),
            "LABEL" => {
                let labels = pairs(&name, given()?, &env)?.into_iter();
                self.extended("Labels", labels.map(|(key, value)| (key, json!(value))))
            }
            "EXPOSE" => self.extended("ExposedPorts", set(ports(&expand(given()?, &env)?)?)),
            "VOLUME" => self.extended("Volumes", set(volumes(given()?, &env)?)),
            "USER" => ("User", json!(expand(given()?, &env)?)),
            "WORKDIR" => {
                let before = self.config.get("WorkingDir").and_then(Value::as_str);
                let path = Path::new(before.unwrap_or("/")).join(expand(given()?, &env)?);
                ("WorkingDir", json!(inside(&path).to_string_lossy()))
            }
            "STOPSIGNAL" => {
                let signal = expand(given()?, &env)?;
                parse_signal(&signal).ok_or_else(|| format!("invalid signal: {signal}"))?;
                ("StopSignal", json!(signal))
            }
            "HEALTHCHECK" => ("Healthcheck", healthcheck(given()?)?),
            "ONBUILD" => {
                let trigger = first_word(given()?).0.to_ascii_uppercase();
                if ["ONBUILD", "FROM", "MAINTAINER"].contains(&trigger.as_str()) {
                    return Err(format!("{trigger} isn't allowed as an ONBUILD trigger"));
                }
                ("OnBuild", json!([self.list("OnBuild"), vec![rest.to_owned()]].concat()))
            }
            _ => return Err(format!("{written} is not a valid change command")),
        };
        self.config.insert(key.to_owned(), value);
        Ok(())
    }

    fn list(&self, key: &str) -> Vec<String> {
        let list = self.config.get(key).cloned().unwrap_or_default();
        serde_json::from_value(list).unwrap_or_default()
    }

    fn extended(
        &self,
        key: &'static str,
        more: impl Iterator<Item = (String, Value)>,
    ) -> (&'static str, Value) {
        let mut all = self.config.get(key).and_then(Value::as_object).cloned().unwrap_or_default();
        all.extend(more);
        (key, all.into())
    }

    /// A list in JSON, or a text for the image's shell.
    fn command(&self, text: &str) -> Vec<String> {
        if text.is_empty() {
            return Vec::new();
        }
        serde_json::from_str(text).unwrap_or_else(|_| {
            let shell = Some(self.list("Shell")).filter(|shell| !shell.is_empty());
            let mut command = shell.unwrap_or_else(|| vec!["/bin/sh".into(), "-c".into()]);
            command.push(text.to_owned());
            command
        })
    }
}

fn first_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    (word, rest.trim_start())
}

fn set(names: Vec<String>) -> impl Iterator<Item = (String, Value)> {
    names.into_iter().map(|name| (name, json!({})))
}

/// Reads `a=1 b=2`, or the older `a the rest`.
fn pairs(name: &str, text: &str, env: &[String]) -> Result<Vec<(String, String)>, String> {
    let pair = |(key, value)| match expand(key, env)? {
        key if key.is_empty() => Err(format!("{name} names can not be blank")),
        key => Ok((key, expand(value, env)?)),
    };
    let words = split(text);
    match words.as_slice() {
        [only] if !only.contains('=') => Err(format!("{name} must have two arguments")),
        [key, ..] if !key.contains('=') => Ok(vec![pair((*key, text[key.len()..].trim_start()))?]),
        _ => {
            let wrong = |word| format!("{name}: {word:?} must be of the form name=value");
            words
                .iter()
                .map(|word| pair(word.split_once('=').ok_or_else(|| wrong(word))?))
                .collect()
        }
    }
}

fn with_variables(env: &[String], more: Vec<(String, String)>) -> Result<Vec<String>, String> {
    let mut env = env.to_vec();
    for (name, value) in more {
        let entry = format!("{name}={value}");
        match env.iter_mut().find(|old| old.split('=').next() == Some(&name)) {
            Some(old) => *old = entry,
            None => env.push(entry),
        }
    }
    if env.iter().map(String::len).sum::<usize>() > ENV_BYTES_MAX {
        return Err(format!("ENV: the variables have more than {ENV_BYTES_MAX} bytes"));
    }
    Ok(env)
}

fn ports(text: &str) -> Result<Vec<String>, String> {
    let mut all = std::collections::BTreeSet::new();
    for word in text.split_whitespace() {
        let (range, protocol) = word.split_once('/').unwrap_or((word, "tcp"));
        let known = ["tcp", "udp", "sctp"].into_iter().find(|p| p.eq_ignore_ascii_case(protocol));
        let protocol = known.ok_or_else(|| format!("invalid proto: {protocol}"))?;
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        match (first.parse::<u16>(), last.parse::<u16>()) {
            (Ok(first), Ok(last)) if first <= last => {
                all.extend((first..=last).map(|port| (port, protocol)));
            }
            _ => return Err(format!("invalid containerPort: {range}")),
        }
    }
    Ok(all.into_iter().map(|(port, protocol)| format!("{port}/{protocol}")).collect())
}

fn volumes(text: &str, env: &[String]) -> Result<Vec<String>, String> {
    let plain = |_| split(text).into_iter().map(str::to_owned).collect();
    let written: Vec<String> = serde_json::from_str(text).unwrap_or_else(plain);
    let one = |path: &String| match expand(path.trim(), env)? {
        path if path.is_empty() => Err("VOLUME specified can not be an empty string".to_owned()),
        path => Ok(path),
    };
    written.iter().map(one).collect()
}

fn healthcheck(mut text: &str) -> Result<Value, String> {
    let mut check = Map::new();
    while let Some(flagged) = text.strip_prefix("--") {
        let (flag, rest) = first_word(flagged);
        let (name, value) = flag.split_once('=').unwrap_or((flag, ""));
        let nanos = || types::parse_duration(value).map(|time| time.0.saturating_mul(1_000_000));
        let (key, number) = match name {
            "interval" => ("Interval", nanos()),
            "timeout" => ("Timeout", nanos()),
            "start-period" => ("StartPeriod", nanos()),
            "start-interval" => ("StartInterval", nanos()),
            "retries" => ("Retries", value.parse().map_err(|_| format!("{value:?} is no count"))),
            _ => return Err(format!("unknown flag: --{name}")),
        };
        let number = number.map_err(|problem| format!("HEALTHCHECK --{name}: {problem}"))?;
        check.extend((number > 0).then(|| (key.to_owned(), json!(number))));
        text = rest;
    }
    let (kind, command) = first_word(text);
    let test = match (kind.to_ascii_uppercase().as_str(), command) {
        ("NONE", "") => return Ok(json!({ "Test": ["NONE"] })),
        ("NONE", _) => return Err("HEALTHCHECK NONE takes no arguments".into()),
        ("CMD", "" | "[]") => return Err("Missing command after HEALTHCHECK CMD".into()),
        ("CMD", _) => match serde_json::from_str::<Vec<String>>(command) {
            Ok(args) => json!([vec!["CMD".to_owned()], args].concat()),
            Err(_) => json!(["CMD-SHELL", command]),
        },
        _ => return Err(format!("Unknown type {kind:?} in HEALTHCHECK (try CMD)")),
    };
    check.insert("Test".into(), test);
    Ok(check.into())
}

/// Variables can double with each instruction.
const ITEMS_MAX: usize = 1_000;
const ENV_BYTES_MAX: usize = 2 * 1024 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(text: &str) -> Result<Value, String> {
        let mut config = json!({ "Env": ["A=1", "E="], "Cmd": ["old"], "WorkingDir": "/srv" });
        apply(config.as_object_mut().unwrap(), &[text.to_owned()])?;
        Ok(config)
    }

    #[test]
    fn instructions_set_their_fields() {
        for (text, key, expected) in [
            ("cmd echo $A", "Cmd", json!(["/bin/sh", "-c", "echo $A"])),
            ("ENTRYPOINT [\"a\"]", "Cmd", Value::Null),
            ("CMD [\"b\"]\n# note\nENTRYPOINT [\"a\"]", "Cmd", json!(["b"])),
            ("ENV A=2 \\\n B=\"$A '\" C='$A'", "Env", json!(["A=2", "E=", "B=1 '", "C=$A"])),
            ("ENV E two  words", "Env", json!(["A=1", "E=two  words"])),
            ("LABEL \"a b\"=${E:-x y}${E-z}${A:+!}", "Labels", json!({ "a b": "x y!" })),
            ("EXPOSE 1-2 5/UDP", "ExposedPorts", json!({ "1/tcp": {}, "2/tcp": {}, "5/udp": {} })),
            ("VOLUME /a\nVOLUME [\"/$A\"]", "Volumes", json!({ "/a": {}, "/1": {} })),
            ("WORKDIR a/../b", "WorkingDir", json!("/srv/b")),
            ("ONBUILD RUN a", "OnBuild", json!(["RUN a"])),
            (
                "HEALTHCHECK --timeout=1s CMD [\"a\"]",
                "Healthcheck",
                json!({ "Test": ["CMD", "a"], "Timeout": 1_000_000_000 }),
            ),
        ] {
            assert_eq!(changed(text).unwrap()[key], expected, "{text}");
        }
    }

    #[test]
    fn wrong_instructions_are_refused() {
        assert_eq!(changed("RUN true").unwrap_err(), "RUN is not a valid change command");
        let (deep, doubling) = (format!("USER {}", "${A-".repeat(9999)), "ENV A=$A$A\n".repeat(99));
        for text in [
            "ENV A",
            "ENV =1",
            "USER",
            "USER \"a",
            "EXPOSE 2-1",
            "STOPSIGNAL X",
            "HEALTHCHECK --x=1 CMD a",
            &deep,
            &doubling,
        ] {
            assert!(changed(text).is_err(), "{text}");
        }
    }

    #[test]
    fn generated_values_come_back_when_quoted_and_never_panic_when_not() {
        let letters: Vec<char> = "aA1 \t\"'\\${}:-+=[]/é\u{a0}".chars().collect();
        for seed in 0..2_000_u64 {
            let mut state = seed;
            let mut letter = || {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                letters[(state >> 33) as usize % letters.len()]
            };
            let value: String = (0..seed % 13).map(|_| letter()).collect();
            let quoted = value.replace('\\', "\\\\").replace('"', "\\\"").replace('$', "\\$");
            let labels = changed(&format!("LABEL a=\"{quoted}\" b=2")).unwrap()["Labels"].take();
            assert_eq!(labels, json!({ "a": value, "b": "2" }), "seed {seed}");
            for name in ["ENV ", "CMD ", "EXPOSE ", "VOLUME ", "WORKDIR ", "HEALTHCHECK --", ""] {
                drop(changed(&format!("{name}{value}")));
            }
        }
    }
}
