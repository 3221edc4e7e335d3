//! Resolves names and IDs to this node's containers, both standalone ones and those of tasks.

pub(crate) mod attach;
pub(crate) mod control;
pub(crate) mod inspect;
pub(crate) mod list;
pub(crate) mod logs;
mod view;

use docker_api::object::container_id_for_name;
use node::Node;
use runtime::ContainerInfo;

use types::{ErrorCode, Fault};

use super::system::is_running;

/// Finds a container of this node by ID, name or ID prefix, or by a link's name such as `web/db`.
pub(crate) fn find(node: &Node, reference: &str) -> Result<ContainerInfo, Fault> {
    let linked = || {
        let (owner, alias) = reference.trim_start_matches('/').split_once('/')?;
        let owner = standalone::find(&node.runtime, owner).ok().filter(|it| it.name == owner)?;
        let settings = node.containers.get(&owner.id)?.settings();
        node.runtime.inspect(&settings.links.iter().find(|link| link.alias == alias)?.container)
    };
    standalone::find(&node.runtime, reference).or_else(|missing| linked().ok_or(missing))
}

/// The id that clients see: 64 digits.
pub(crate) fn long_id(facts: &ContainerInfo) -> String {
    container_id_for_name(&facts.id)
}

/// `true` if the text is a container's full name or ID, and not just an ID prefix.
pub(crate) fn is_named(facts: &ContainerInfo, text: &str) -> bool {
    let name = text.trim_start_matches('/');
    [facts.id.as_str(), &facts.name, &long_id(facts)].contains(&name)
}

pub(crate) fn find_running(node: &Node, text: &str) -> Result<ContainerInfo, Fault> {
    let facts = find(node, text)?;
    if is_running(&facts.state) { Ok(facts) } else { Err(standalone::not_running(&facts.id)) }
}

pub(crate) fn refuse_paused(facts: &ContainerInfo, command: &str) -> Result<(), Fault> {
    if !facts.paused {
        return Ok(());
    }
    let name = &facts.name;
    let message = format!("Container {name} is paused, unpause the container before {command}");
    Err(Fault::new(ErrorCode::Conflict, message))
}
