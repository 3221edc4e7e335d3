//! Finds the volume that a command means. Several nodes can have a different volume with the same
//! name, so a command can add the node, as in `data@node2`.

use std::sync::Arc;

use state::Snapshot;
use types::{ErrorCode, Fault, NodeId, Volume};
use volumes::{ListedVolume, VolumeInput};

/// No volume name contains this character, so an earlier release rejects such a request instead of
/// acting on the wrong volume.
pub(super) const NODE_SEPARATOR: char = '@';

/// A command's name for a volume.
#[derive(Clone, Copy)]
pub(super) struct Selector<'a> {
    pub(super) name: &'a str,
    node: Option<&'a str>,
    /// The option that gives the node.
    option: &'static str,
}

impl<'a> Selector<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        let (name, node) =
            text.split_once(NODE_SEPARATOR).map_or((text, None), |(name, node)| (name, Some(node)));
        Self { name, node, option: "--node" }
    }

    /// For the volume whose backups a restore reads.
    pub(super) fn of_source(text: &'a str) -> Self {
        Self { option: "--from-node", ..Self::new(text) }
    }

    /// The node that the command names. One that has been removed can still be a primary, and goes
    /// by its ID.
    pub(super) fn named_node(self, view: &Snapshot) -> Result<Option<NodeId>, Fault> {
        let Some(text) = self.node else { return Ok(None) };
        if text.is_empty() {
            return Err(Fault::invalid(self.option, "specify the node that has the volume"));
        }
        let found = super::find::node(view, text).map(|node| node.id);
        found.or_else(|fault| text.parse().or(Err(fault))).map(Some)
    }

    /// Without a node, the name means the volume that suits the command, or else the one in use.
    /// For example, a service's `data` wins over a `data` that `shoal run` has left elsewhere.
    pub(super) fn find(
        self,
        input: VolumeInput<'_>,
        is_suitable: impl Fn(&Volume) -> bool,
    ) -> Result<ListedVolume, Fault> {
        let mut candidates = volumes::listed(input, self.name);
        if self.node.is_none() {
            let is_in_use = |volume: &Volume| volume.primary.is_some() && !volume.is_dormant();
            for prefers in [&is_suitable as &dyn Fn(&Volume) -> bool, &is_in_use] {
                let is_preferred = |it: &ListedVolume| it.record().is_some_and(|it| prefers(it));
                if candidates.iter().any(is_preferred) {
                    candidates.retain(is_preferred);
                }
            }
        }
        self.choose(input.view, candidates)
    }

    /// Like [`Self::find`], for a command that is about a volume's copy or its backups.
    pub(super) fn find_record(
        self,
        input: VolumeInput<'_>,
        is_suitable: impl Fn(&Volume) -> bool,
    ) -> Result<Arc<Volume>, Fault> {
        self.find(input, is_suitable)?.record().cloned().ok_or_else(|| {
            let message = format!("volume {} is neither replicated nor backed up", self.name);
            let hint = "set shoal.copies or shoal.backup on a service's mount, or restore another \
                        volume's backup into it with `volume restore --from`";
            Fault::new(ErrorCode::FailedPrecondition, message).hint(hint)
        })
    }

    /// Returns the only candidate, or the one on the named node.
    pub(super) fn choose(
        self,
        view: &Snapshot,
        mut candidates: Vec<ListedVolume>,
    ) -> Result<ListedVolume, Fault> {
        let name = self.name;
        if candidates.is_empty() {
            return Err(not_found(view, name));
        }

        let hint = self.choices(view, &candidates);
        if let Some(node) = self.named_node(view)? {
            let message = format!("volume {name} is not on {}", view.node_name(node));
            let found = candidates.into_iter().find(|volume| volume.node() == Some(node));
            return found.ok_or_else(|| Fault::new(ErrorCode::NotFound, message).hint(hint));
        }
        let count = candidates.len();
        candidates.pop().filter(|_| count == 1).ok_or_else(|| {
            let message = format!("{name} is ambiguous: {count} different volumes have that name");
            Fault::new(ErrorCode::FailedPrecondition, message).hint(hint)
        })
    }

    fn choices(self, view: &Snapshot, candidates: &[ListedVolume]) -> String {
        let choice = |volume: &ListedVolume| {
            let node = view.unambiguous_node_name(volume.node()?);
            let ids = volume.record().into_iter().flat_map(|record| &record.services);
            let services = ids.filter_map(|id| view.service(*id));
            let names: Vec<&str> = services.map(|service| service.spec.name.as_str()).collect();
            let users = if names.is_empty() { "no service".to_owned() } else { names.join(", ") };
            Some(format!("{} {node} (used by {users})", self.option))
        };
        let all: Vec<String> = candidates.iter().filter_map(choice).collect();
        match all.is_empty() {
            true => "no task has used it yet: see `shoal volume ls --cluster`".to_owned(),
            false => format!("use {}", all.join(" or ")),
        }
    }
}

fn not_found(view: &Snapshot, name: &str) -> Fault {
    if let Some(volume) = view.csi_volume_by_name(name) {
        let message = format!("volume {name} is stored by the CSI plugin {}", volume.driver());
        return Fault::new(ErrorCode::FailedPrecondition, message)
            .hint("Shoal moves, replicates and backs up only volumes of the local driver");
    }
    Fault::new(ErrorCode::NotFound, format!("the swarm has no volume {name}"))
        .hint("see `shoal volume ls --cluster`")
}
