//! Parses Traefik's rules, including the forms of version 2 that have several arguments.

use crate::web::names::{parse_host, parse_subnet};
use crate::web::{Matcher, compile_pattern};

const DEPTH_MAX: usize = 12;
/// A request may be matched against every pattern.
const PATTERNS_MAX: usize = 16;

pub(super) struct Rule {
    pub matcher: Matcher,
    /// If a part isn't supported, `matcher` includes every request that the rule might match.
    pub problem: Option<String>,
}

/// Returns `None` if the syntax is invalid.
pub(super) fn parse(text: &str) -> Option<Rule> {
    let mut parser = Parser { rest: text, is_negated: false, patterns: 0, problem: None };
    let matcher = parser.any(0)?;
    parser.rest.trim().is_empty().then_some(Rule { matcher, problem: parser.problem })
}

struct Parser<'a> {
    rest: &'a str,
    is_negated: bool,
    patterns: usize,
    problem: Option<String>,
}

impl Parser<'_> {
    fn take(&mut self, word: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(word);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn any(&mut self, depth: usize) -> Option<Matcher> {
        let mut parts = vec![self.all(depth)?];
        while self.take("||") {
            parts.push(self.all(depth)?);
        }
        Some(join(parts, Matcher::Any))
    }

    fn all(&mut self, depth: usize) -> Option<Matcher> {
        let mut parts = vec![self.term(depth)?];
        while self.take("&&") {
            parts.push(self.term(depth)?);
        }
        Some(join(parts, Matcher::All))
    }

    fn term(&mut self, depth: usize) -> Option<Matcher> {
        if depth > DEPTH_MAX {
            return None;
        }
        if self.take("!") {
            self.is_negated = !self.is_negated;
            let inner = self.term(depth + 1)?;
            self.is_negated = !self.is_negated;
            return Some(Matcher::Not(Box::new(inner)));
        }

        let matcher = if self.take("(") { self.any(depth + 1)? } else { self.call()? };
        self.take(")").then_some(matcher)
    }

    fn call(&mut self) -> Option<Matcher> {
        let (name, rest) = self.rest.split_once('(')?;
        let name = name.trim();
        if !name.bytes().all(|byte| byte.is_ascii_alphabetic()) {
            return None;
        }
        self.rest = rest;
        let mut arguments = vec![self.quoted()?];
        while self.take(",") {
            arguments.push(self.quoted()?);
        }

        let matcher = self.matcher(&name.to_ascii_lowercase(), &arguments);
        Some(matcher.unwrap_or_else(|reason| {
            self.problem = Some(format!("{name} in its rule: {reason}"));
            let is_host = name.to_ascii_lowercase().starts_with("host");
            match self.is_negated {
                true => Matcher::Any(Vec::new()),
                // A mistyped name must not block every other name.
                false if is_host && !name.to_ascii_lowercase().ends_with("regexp") => {
                    let hosts = arguments.iter().filter_map(|it| requestable_host(it));
                    Matcher::Any(hosts.map(Matcher::Host).collect())
                }
                false => Matcher::All(Vec::new()),
            }
        }))
    }

    fn matcher(&mut self, name: &str, arguments: &[String]) -> Result<Matcher, String> {
        Ok(match (name, arguments) {
            ("header" | "headers", [key, value]) => {
                Matcher::Header(key.to_ascii_lowercase(), value.clone())
            }
            ("headerregexp" | "headersregexp", [key, value]) => {
                Matcher::HeaderRegexp(key.to_ascii_lowercase(), self.pattern(value)?)
            }
            ("query", [key, value]) if !key.contains('=') => {
                Matcher::Query(key.clone(), value.clone())
            }
            ("queryregexp", [key, value]) => {
                Matcher::QueryRegexp(key.clone(), self.pattern(value)?)
            }
            _ => {
                let parts = arguments.iter().map(|text| self.single(name, text));
                let parts = parts.collect::<Result<_, _>>()?;
                if name == "query" { join(parts, Matcher::All) } else { join(parts, Matcher::Any) }
            }
        })
    }

    fn single(&mut self, name: &str, text: &str) -> Result<Matcher, String> {
        Ok(match name {
            _ if text.is_empty() => return Err("its argument is empty".to_owned()),
            "host" | "hostheader" => Matcher::Host(parse_host(text)?),
            "hostregexp" => {
                Matcher::HostRegexp(self.pattern(from_template(text).as_deref().unwrap_or(text))?)
            }
            "path" | "pathprefix" if !text.starts_with('/') => {
                return Err(format!("`{text}` must start with a slash"));
            }
            "path" | "pathprefix" | "query" if text.contains('{') => {
                return Err(format!("`{text}` has a placeholder: use PathRegexp or QueryRegexp"));
            }
            "path" => Matcher::Path(text.to_owned()),
            "pathprefix" => Matcher::PathPrefix(text.to_owned()),
            "pathregexp" => Matcher::PathRegexp(self.pattern(text)?),
            "method" => Matcher::Method(text.to_ascii_uppercase()),
            "clientip" => Matcher::ClientIp(parse_subnet(text)?),
            "query" => {
                let (key, value) = text.split_once('=').unwrap_or((text, ""));
                Matcher::Query(key.to_owned(), value.to_owned())
            }
            _ => return Err("no matcher has this name and number of arguments".to_owned()),
        })
    }

    fn pattern(&mut self, text: &str) -> Result<String, String> {
        self.patterns += 1;
        if self.patterns > PATTERNS_MAX {
            return Err(format!("a rule can have at most {PATTERNS_MAX} regular expressions"));
        }
        compile_pattern(text).map(|_| text.to_owned())
    }

    fn quoted(&mut self) -> Option<String> {
        if self.take("`") {
            let (text, rest) = self.rest.split_once('`')?;
            self.rest = rest;
            return Some(text.to_owned());
        }

        // Go's common escapes are the same as JSON's.
        let mut strings = serde_json::Deserializer::from_str(self.rest).into_iter::<String>();
        let text = strings.next()?.ok()?;
        self.rest = self.rest.get(strings.byte_offset()..)?;
        Some(text)
    }
}

/// Also accepts a name such as `a_b.example.com`, which only a wildcard's route can match.
fn requestable_host(text: &str) -> Option<String> {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    let has_empty_label = name.split('.').any(str::is_empty);
    parse_host(text).ok().or((is_plain && !has_empty_label).then_some(name))
}

fn join(mut parts: Vec<Matcher>, combine: fn(Vec<Matcher>) -> Matcher) -> Matcher {
    if parts.len() == 1 { parts.remove(0) } else { combine(parts) }
}

/// Translates a host of Traefik 2 that starts with a placeholder, such as `{sub:[a-z]+}.a.com`.
fn from_template(text: &str) -> Option<String> {
    let (placeholder, rest) = text.strip_prefix('{')?.split_once('}')?;
    let pattern = placeholder.split_once(':').map_or("[^.]+", |(_, pattern)| pattern);
    (!rest.contains('}')).then(|| format!("^(?:{pattern}){}$", rest.replace('.', "\\.")))
}
