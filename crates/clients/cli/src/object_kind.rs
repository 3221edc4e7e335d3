//! The kinds of object that commands name, and how to list the names of each. Completion and the
//! hints for a misspelt name share it.

use serde_json::Value as Json;
use types::labels::STACK;

use crate::client::{Daemon, ListFilters};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObjectKind {
    Alert,
    Config,
    Container,
    Host,
    Image,
    Network,
    Node,
    Plugin,
    Secret,
    Service,
    Stack,
    Task,
    Token,
    /// A volume that this node lists.
    Volume,
    /// A volume on any node.
    AnyVolume,
}

impl ObjectKind {
    pub(crate) const fn noun(self) -> &'static str {
        match self {
            Self::Host => "host name",
            Self::Task => "task",
            _ => self.command(),
        }
    }

    /// The top-level command that manages such objects.
    pub(crate) const fn command(self) -> &'static str {
        match self {
            Self::Alert => "alert",
            Self::Config => "config",
            Self::Container => "container",
            Self::Host => "web",
            Self::Image => "image",
            Self::Network => "network",
            Self::Node => "node",
            Self::Plugin => "plugin",
            Self::Secret => "secret",
            Self::Service | Self::Task => "service",
            Self::Stack => "stack",
            Self::Token => "token",
            Self::Volume | Self::AnyVolume => "volume",
        }
    }

    /// Returns the sorted names, or `None` if the daemon doesn't list them to this caller.
    pub(crate) async fn names(self, daemon: &mut Daemon) -> Option<Vec<String>> {
        let response = daemon.get_raw(&self.list_path()).await.ok()?;
        // Volumes are nested one level deeper than other lists.
        let objects = response.get("Volumes").unwrap_or(&response).as_array()?;

        let mut names: Vec<String> = objects.iter().filter_map(|it| self.name_of(it)).collect();
        names.sort();
        names.dedup();
        Some(names)
    }

    fn list_path(self) -> String {
        match self {
            Self::Alert | Self::Token | Self::AnyVolume => format!("/shoal/{}s", self.command()),
            Self::Container => "/containers/json?all=1".to_owned(),
            Self::Host => "/shoal/web".to_owned(),
            Self::Image => "/images/json".to_owned(),
            // A stack that Docker's CLI has deployed has no record.
            Self::Stack => ListFilters::labelled(STACK).append_to("/services"),
            Self::Task => {
                let mut running = ListFilters::default();
                running.add("desired-state", "running");
                running.append_to("/tasks")
            }
            _ => format!("/{}s", self.command()),
        }
    }

    fn name_of(self, object: &Json) -> Option<String> {
        let name = match self {
            Self::Config | Self::Secret | Self::Service => &object["Spec"]["Name"],
            Self::Container => &object["Names"][0],
            Self::Host => &object["Host"],
            Self::Image => &object["RepoTags"][0],
            Self::Node => &object["Description"]["Hostname"],
            Self::Stack => &object["Spec"]["Labels"][STACK],
            Self::Task => {
                let slot = object["Slot"].as_u64().filter(|slot| *slot > 0);
                let slot = slot.map(|slot| slot.to_string());
                let place = slot.as_deref().or(object["NodeID"].as_str())?;
                return Some(format!("{}.{place}", object["ServiceName"].as_str()?));
            }
            _ => &object["Name"],
        };
        Some(name.as_str()?.trim_start_matches('/').to_owned())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_task_is_named_by_its_slot_or_else_its_node() {
        let name = |task| ObjectKind::Task.name_of(&task);
        assert_eq!(
            name(json!({ "ServiceName": "web", "Slot": 2, "NodeID": "n" })).unwrap(),
            "web.2"
        );
        assert_eq!(name(json!({ "ServiceName": "web", "NodeID": "n" })).unwrap(), "web.n");
        assert_eq!(name(json!({ "Slot": 2 })), None);
    }
}
