//! Parses the Traefik rules that consist of `Host` and `PathPrefix`, joined by `&&` and `||`.

use crate::web::ROUTES_PER_SERVICE_MAX;
use crate::web::names::{check_path, parse_host};

const DEPTH_MAX: usize = 8;

/// One alternative of a rule.
#[derive(Clone, Default)]
struct Condition {
    host: Option<String>,
    path: Option<String>,
}

/// Returns the host name and the path of each alternative.
pub(super) fn parse(rule: &str) -> Result<Vec<(String, String)>, String> {
    let mut parser = Parser { rest: rule };
    let conditions = parser.any(0)?;
    if !parser.rest.trim().is_empty() {
        return Err(unsupported());
    }
    let complete = |condition: Condition| {
        let host = condition.host.ok_or("its rule doesn't name a host")?;
        Ok((host, condition.path.filter(|path| path != "/").unwrap_or_default()))
    };
    let mut all = conditions.into_iter().map(complete).collect::<Result<Vec<_>, String>>()?;
    all.sort();
    all.dedup();
    Ok(all)
}

fn unsupported() -> String {
    "its rule may only use Host and PathPrefix, joined by && and ||".to_owned()
}

fn bounded(conditions: Vec<Condition>) -> Result<Vec<Condition>, String> {
    if conditions.len() > ROUTES_PER_SERVICE_MAX {
        return Err(format!("its rule has more than {ROUTES_PER_SERVICE_MAX} alternatives"));
    }
    Ok(conditions)
}

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn take(&mut self, word: &str) -> bool {
        let rest = self.rest.trim_start();
        let is_there = rest.get(..word.len()).is_some_and(|it| it.eq_ignore_ascii_case(word));
        if is_there {
            self.rest = &rest[word.len()..];
        }
        is_there
    }

    fn any(&mut self, depth: usize) -> Result<Vec<Condition>, String> {
        let mut conditions = self.all(depth)?;
        while self.take("||") {
            conditions.extend(self.all(depth)?);
            conditions = bounded(conditions)?;
        }
        Ok(conditions)
    }

    fn all(&mut self, depth: usize) -> Result<Vec<Condition>, String> {
        let mut conditions = self.term(depth)?;
        while self.take("&&") {
            let others = self.term(depth)?;
            let pairs =
                conditions.iter().flat_map(|it| others.iter().map(move |other| (it, other)));
            let both = |(first, second): (&Condition, &Condition)| {
                let host = only(&first.host, &second.host)?;
                Ok(Condition { host, path: only(&first.path, &second.path)? })
            };
            conditions = bounded(pairs.map(both).collect::<Result<_, String>>()?)?;
        }
        Ok(conditions)
    }

    fn term(&mut self, depth: usize) -> Result<Vec<Condition>, String> {
        let mut conditions = Vec::new();
        if depth < DEPTH_MAX && self.take("(") {
            conditions = self.any(depth + 1)?;
        } else {
            let is_host = self.take("Host(");
            if !is_host && !self.take("PathPrefix(") {
                return Err(unsupported());
            }
            while conditions.is_empty() || self.take(",") {
                let text = self.quoted().ok_or_else(unsupported)?;
                conditions.push(match is_host {
                    true => Condition { host: Some(parse_host(text)?), path: None },
                    false => {
                        check_path(text)?;
                        Condition { host: None, path: Some(text.to_owned()) }
                    }
                });
                conditions = bounded(conditions)?;
            }
        }
        if self.take(")") { Ok(conditions) } else { Err(unsupported()) }
    }

    fn quoted(&mut self) -> Option<&'a str> {
        let quote = ["`", "\""].into_iter().find(|quote| self.take(quote))?;
        let (text, rest) = self.rest.split_once(quote)?;
        self.rest = rest;
        Some(text)
    }
}

fn only(first: &Option<String>, second: &Option<String>) -> Result<Option<String>, String> {
    match (first, second) {
        (Some(_), Some(_)) => Err("its rule requires two hosts or two paths at once".to_owned()),
        _ => Ok(first.clone().or_else(|| second.clone())),
    }
}
