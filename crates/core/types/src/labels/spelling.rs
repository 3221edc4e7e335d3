//! Accepts one vocabulary in all labels: `true`, `false`, `on` and `off` for a switch, days in a
//! duration, and `off` for anything that can be turned off.
//!
//! A submitted value is rewritten to the one spelling that every release reads, and only that is
//! stored. So older workers and clients never meet a value that they would misread, and the
//! managers apply stored entries as before. A value that an object already has is left alone: if an
//! earlier release stored and ignored it, it doesn't start to take effect.

use super::definition::{LabelValue, OffRule};
use super::table::{BACKUP, COPIES};
use super::{Label, LabelObject, find};
use crate::volume_policy::BACKUP_LABELS;
use crate::{
    Labels, Mount, OFF, ServiceSpec, format_go_duration, parse_duration, parse_go_duration,
    parse_switch,
};

impl Label {
    /// Returns the value to store for `text`, or `None` if the label is to be removed. Invalid
    /// values are returned as they are.
    #[must_use]
    pub fn stored_spelling(&self, text: &str) -> Option<String> {
        let word = match (self.value, parse_switch(text)) {
            (LabelValue::Switch(on, _), Some(true)) => on,
            (LabelValue::Switch(_, off), Some(false)) => off,
            (LabelValue::SwitchOr(_), Some(is_on)) => return Some(is_on.to_string()),
            _ if text == OFF => match self.off {
                OffRule::Ordinary => text,
                OffRule::RemovesLabel => return None,
                OffRule::StoredAs(value) => value,
            },
            (LabelValue::Duration | LabelValue::Timed(_), _) => return Some(without_days(text)),
            _ => text,
        };
        Some(word.to_owned())
    }

    pub(super) fn takes_off(&self) -> bool {
        matches!(self.value, LabelValue::Switch(..) | LabelValue::SwitchOr(_))
            || self.off != OffRule::Ordinary
    }
}

/// Rewrites an object's submitted labels to their stored spellings. `stored` are the labels that it
/// has now.
pub fn respell(object: LabelObject, labels: &mut Labels, stored: Option<&Labels>) {
    let had_backup = labels.contains_key(BACKUP);
    for (key, text) in labels.clone() {
        let Some(label) = find(&key).filter(|it| it.objects.contains(&object)) else { continue };
        let spelling = label.stored_spelling(&text);
        let is_left_alone = stored.is_some_and(|stored| stored.get(&key) == Some(&text));
        if is_left_alone || spelling.as_ref() == Some(&text) {
            continue;
        }

        match spelling {
            Some(value) => labels.insert(key, value),
            None => labels.remove(&key),
        };
    }

    if had_backup && !labels.contains_key(BACKUP) {
        labels.retain(|key, _| !BACKUP_LABELS.contains(&key.as_str()));
        // A mount without any label would leave the volume's earlier backups running.
        labels.entry(COPIES.to_owned()).or_insert_with(|| "0".to_owned());
    }
}

impl ServiceSpec {
    /// Applies [`respell`] to the labels of the service, its containers and its volumes.
    pub fn respell_labels(&mut self, stored: Option<&Self>) {
        respell(LabelObject::Service, &mut self.labels, stored.map(|it| &it.labels));

        let container = &mut self.task.container;
        let stored = stored.map(|it| &it.task.container);
        let stored_labels = stored.map(|it| &it.labels);
        respell(LabelObject::TaskContainer, &mut container.labels, stored_labels);

        for mount in &mut container.mounts {
            let same = stored.and_then(|it| it.mounts.iter().find(|it| it.source == mount.source));
            if let Some(options) = &mut mount.volume {
                let stored_labels = same.map(Mount::volume_labels);
                respell(LabelObject::Volume, &mut options.labels, stored_labels);
            }
        }
    }
}

/// Converts the days in a value such as `7d`, `1 for 2d` or `100/d` to hours.
fn without_days(text: &str) -> String {
    let is_separator = |it: char| it.is_whitespace() || it == '/';
    let mut result = String::new();
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        let length = if word == "d" && result.ends_with('/') { "1d" } else { word };

        match parse_duration(length).ok().filter(|_| parse_go_duration(length).is_err()) {
            Some(length) => result += &format_go_duration(length).replace("h0m0s", "h"),
            None => result += word,
        }
        result += &piece[word.len()..];
    }
    result
}
