//! Hints for a name that the daemon doesn't know: it may be misspelt, lack its stack's prefix, or
//! belong to another kind of object.

use super::{CommandLine, closest_name};
use crate::client::Daemon;
use crate::object_kind::ObjectKind;

const SUGGESTIONS_MAX: usize = 3;

/// The collections in the API's paths.
const PATHS: &[(&str, ObjectKind)] = &[
    ("/configs/", ObjectKind::Config),
    ("/containers/", ObjectKind::Container),
    ("/networks/", ObjectKind::Network),
    ("/nodes/", ObjectKind::Node),
    ("/secrets/", ObjectKind::Secret),
    ("/services/", ObjectKind::Service),
    ("/volumes/", ObjectKind::Volume),
    ("/shoal/alerts/", ObjectKind::Alert),
    ("/shoal/explain/any/", ObjectKind::Service),
    ("/shoal/explain/host/", ObjectKind::Host),
    ("/shoal/explain/node/", ObjectKind::Node),
    ("/shoal/explain/service/", ObjectKind::Service),
    ("/shoal/explain/stack/", ObjectKind::Stack),
    ("/shoal/explain/volume/", ObjectKind::AnyVolume),
    ("/shoal/services/", ObjectKind::Service),
    ("/shoal/stacks/", ObjectKind::Stack),
    ("/shoal/tokens/", ObjectKind::Token),
    ("/shoal/volumes/", ObjectKind::AnyVolume),
    ("/shoal/web/", ObjectKind::Host),
];

/// The object that a failed command was looking for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MissingObject {
    pub(crate) kind: ObjectKind,
    pub(crate) name: String,
}

impl MissingObject {
    /// Returns the object in a request's URL, if the daemon's message is about that one.
    pub(crate) fn in_request(uri: &http::Uri, message: &str) -> Option<Self> {
        let query = docker_api::Query::parse(uri.query().unwrap_or_default());
        let in_query = [
            ("target", ObjectKind::Service),
            ("service", ObjectKind::Service),
            ("node", ObjectKind::Node),
        ];
        let in_query = in_query
            .into_iter()
            .flat_map(|(key, kind)| query.all(key).map(move |name| (kind, name)));
        let in_path = PATHS.iter().filter_map(|(prefix, kind)| {
            let name = uri.path().strip_prefix(prefix)?.split('/').next()?;
            (!matches!(name, "create" | "prune" | "json")).then_some((*kind, name))
        });

        let is_mentioned = |name: &str| {
            !name.is_empty() && message.split([' ', ':', '"']).any(|word| word == name)
        };
        let (kind, name) = in_path.chain(in_query).find(|(_, name)| is_mentioned(name))?;
        Some(Self { kind, name: name.to_owned() })
    }

    /// Looks at the names that exist. Returns `None` if the object does, or if they can't be read.
    pub(super) async fn hint(&self, daemon: &mut Daemon, line: &CommandLine) -> Option<String> {
        let names = self.kind.names(daemon).await?;
        if names.contains(&self.name) {
            return None;
        }

        let mut related = Vec::new();
        for kind in self.related_kinds() {
            let names = kind.names(daemon).await.unwrap_or_default();
            if names.contains(&self.name) {
                return Some(self.of_other_kind(*kind, &self.name, line));
            }
            related.push((*kind, names));
        }

        let in_related = |(kind, names): &(ObjectKind, Vec<String>)| {
            let name = *self.similar_names(names).first()?;
            Some(match line.verb() {
                "explain" => format!("did you mean {name}?"),
                _ => self.of_other_kind(*kind, name, line),
            })
        };
        let suggestion = self.suggestion(&names).or_else(|| related.iter().find_map(in_related));
        Some(suggestion.unwrap_or_else(|| self.general_hint(line)))
    }

    /// The advice that needs no request.
    pub(super) fn general_hint(&self, line: &CommandLine) -> String {
        let name = &self.name;
        let command = self.kind.command();
        let list = match self.kind {
            ObjectKind::Container => "`shoal ps -a` lists the containers on this node".to_owned(),
            ObjectKind::AnyVolume => "`shoal volume ls --cluster` lists the volumes".to_owned(),
            ObjectKind::Volume => {
                "`shoal volume ls --cluster` shows each node's volumes".to_owned()
            }
            kind => {
                let list = format!("shoal {command} ls");
                format!("`{list}` lists the {}s", kind.noun())
            }
        };

        // Someone who inspects or removes an object doesn't want to create it.
        let is_reference = line.names.first().is_some_and(|group| group != command);
        match self.kind {
            ObjectKind::Secret | ObjectKind::Config if is_reference => {
                format!("create it with `shoal {command} create {name} FILE`; {list}")
            }
            ObjectKind::Network
                if matches!(line.names.first().map(String::as_str), Some("service" | "stack")) =>
            {
                format!("create it with `shoal network create --driver overlay {name}`; {list}")
            }
            _ => list,
        }
    }

    /// The kinds that people confuse with this one.
    const fn related_kinds(&self) -> &'static [ObjectKind] {
        match self.kind {
            ObjectKind::Container => &[ObjectKind::Service, ObjectKind::Stack],
            ObjectKind::Service => &[ObjectKind::Stack, ObjectKind::Container],
            ObjectKind::Stack => &[ObjectKind::Service],
            ObjectKind::Secret => &[ObjectKind::Config],
            ObjectKind::Config => &[ObjectKind::Secret],
            _ => &[],
        }
    }

    /// The names that only add a stack's prefix, or else the closest spelling.
    fn similar_names<'a>(&self, names: &'a [String]) -> Vec<&'a str> {
        let names = names.iter().map(String::as_str);
        let suffix = format!("_{}", self.name);
        let prefixed = names.clone().filter(|name| name.ends_with(&suffix));
        let mut similar: Vec<&str> = prefixed.take(SUGGESTIONS_MAX).collect();
        if similar.is_empty() {
            similar.extend(closest_name(&self.name, names));
        }
        similar
    }

    fn suggestion(&self, names: &[String]) -> Option<String> {
        let similar = self.similar_names(names);
        let has_prefix = similar.first()?.ends_with(&format!("_{}", self.name));
        let reason = if has_prefix { " A stack adds its name as a prefix." } else { "" };
        Some(format!("did you mean {}?{reason}", similar.join(" or ")))
    }

    fn of_other_kind(&self, kind: ObjectKind, name: &str, line: &CommandLine) -> String {
        let group = kind.command();
        let verb = line.verb();
        let is_own_command = self.kind == ObjectKind::Container
            || line.names.first().is_some_and(|it| it == self.kind.command());
        let advice = match (kind, line.find([group, verb])) {
            (ObjectKind::Secret | ObjectKind::Config, _) if !is_own_command => {
                format!("use --{group}, or `{group}s:` in a Compose file")
            }
            (ObjectKind::Service, None) if self.kind == ObjectKind::Container => {
                format!("name one of its tasks, such as {name}.1, or see `shoal service --help`")
            }
            (_, Some(_)) if verb != "update" => format!("use `shoal {group} {verb} {name}`"),
            (ObjectKind::Stack, _) => format!("`shoal stack services {name}` lists its services"),
            _ => format!("see `shoal {group} --help`"),
        };
        format!("{name} is a {}: {advice}", kind.noun())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_missing_object_is_the_one_that_the_message_names() {
        let find = |url: &str, message| {
            let missing = MissingObject::in_request(&url.parse().unwrap(), message)?;
            Some(format!("{} {}", missing.kind.noun(), missing.name))
        };
        assert_eq!(find("/containers/a/stop", "No such container: a").unwrap(), "container a");
        assert_eq!(find("/shoal/logs?target=a&target=b", "no service b").unwrap(), "service b");
        assert_eq!(find("/shoal/volumes/a/move?node=b", "node b not found").unwrap(), "node b");
        assert_eq!(find("/containers/a/start", "network back not found"), None);
        assert_eq!(find("/services/create", "cannot create it"), None);
    }
}
