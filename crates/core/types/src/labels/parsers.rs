//! Parsers for the labels whose values are too simple to have a module of their own. Each error
//! says what to write instead.

use base::Millis;

use super::{STACK_RULES_COMPOSE, STACK_RULES_SWARM};
use crate::{limits, parse_go_duration};

pub(super) fn follow_tag(text: &str) -> Result<Millis, String> {
    let period = parse_go_duration(text).ok().filter(|it| *it >= limits::FOLLOW_TAG_PERIOD_MIN);
    period.ok_or_else(|| format!("`{text}`: use an interval of at least 5s, such as 5m"))
}

pub(super) fn down_time(text: &str) -> Result<Millis, String> {
    let time = parse_go_duration(text).ok().filter(|it| *it >= limits::REMOVE_DOWN_NODES_MIN);
    time.ok_or_else(|| format!("`{text}`: use a duration of at least 10s, such as 3d, or off"))
}

pub(super) fn isolation_stop(text: &str) -> Result<(), String> {
    let allowed = limits::ISOLATION_STOP_MIN..=limits::ISOLATION_STOP_MAX;
    match allowed.contains(&parse_go_duration(text)?) {
        true => Ok(()),
        false => Err("must be between 15s and 12h, because heartbeats are 5 seconds apart".into()),
    }
}

pub(super) fn task_count(text: &str) -> Result<(), String> {
    text.parse::<usize>().map(drop).map_err(|_| format!("`{text}` is not a number of tasks"))
}

pub(super) fn stack_patterns(text: &str) -> Result<(), String> {
    let patterns = crate::web::items(text).map(str::to_owned).collect();
    crate::stack::check_patterns("", &patterns).map_err(|fault| fault.message)
}

pub(super) fn stack_rules(text: &str) -> Result<(), String> {
    match text {
        STACK_RULES_SWARM | STACK_RULES_COMPOSE => Ok(()),
        _ => Err(format!("`{text}`: use {STACK_RULES_SWARM} or {STACK_RULES_COMPOSE}")),
    }
}

/// Without this check, `None` would be a site's name, and turn encryption off between its nodes.
pub(super) fn site(text: &str) -> Result<(), String> {
    let is_allowed = |it: char| matches!(it, 'a'..='z' | '0'..='9' | '-' | '_' | '.');
    if text.is_empty() || !text.chars().all(is_allowed) {
        let message = "must be `none`, or a name with lowercase letters, digits, `-`, `_` and `.`";
        return Err(message.to_owned());
    }
    Ok(())
}
