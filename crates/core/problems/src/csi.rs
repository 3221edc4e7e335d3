//! The problems of cluster volumes (CSI) and of their drivers.

use std::collections::BTreeSet;

use state::{CsiObstacle, Snapshot};
use types::csi::{CsiPhase, CsiVolume};
use types::{Node, PluginKind, PluginRef};

use crate::{Problem, ProblemKind, Subject};

pub(crate) fn add(view: &Snapshot, found: &mut Vec<Problem>) {
    if view.is_rehearsal() {
        return;
    }
    found.extend(view.csi_volumes().filter_map(|volume| of_volume(view, volume)));

    let drivers: BTreeSet<&str> = view.csi_volumes().map(CsiVolume::driver).collect();
    for driver in drivers {
        let controller = PluginRef { kind: PluginKind::CsiController, name: driver.to_owned() };
        let managers = view.managers().filter(|node| !node.is_lost());
        for node in managers.filter(|node| !controller.is_among(&node.description.plugins)) {
            let message = format!(
                "manager {} lacks the CSI plugin {driver}, so no volume is attached while it leads",
                node.hostname()
            );
            let hint = "install the plugin on every manager: see `shoal plugin ls --cluster`";
            found.push(of_node(node, message, hint.to_owned()));
        }

        for (node, owner) in view.csi_duplicates(driver) {
            let message = CsiObstacle::DuplicateId { node, owner }.describe(view);
            let hint = format!(
                "it gets no volumes of {driver} until you correct the plugin's settings, or remove \
                 the other node"
            );
            found.extend(view.node(node).map(|node| of_node(node, message, hint)));
        }
    }
}

fn of_node(node: &Node, message: String, hint: String) -> Problem {
    let subject = Subject { id: node.id.to_string(), ..Subject::named("node", node.hostname()) };
    Problem::new(ProblemKind::NodeUnhealthy, subject, message, hint).about("csi")
}

fn of_volume(view: &Snapshot, volume: &CsiVolume) -> Option<Problem> {
    let name = volume.name();
    let problem = |message: String, hint: String| {
        Problem::new(ProblemKind::VolumeUnavailable, Subject::named("volume", name), message, hint)
    };
    let status = || format!("volume {name} is {}", view.csi_status(volume));
    let see_logs = |place: &str| format!("run `shoal plugin logs {}` on {place}", volume.driver());

    if let Some(node) = view.csi_awaited_node(volume) {
        let host = view.unambiguous_node_name(node);
        let message = format!("volume {name} may be mounted on {host}, which has not reconnected");
        let hint = format!("if that host is gone, run `shoal node rm --force {host}`");
        return Some(problem(message, hint));
    }
    if volume.phase == CsiPhase::Rejected {
        return Some(problem(
            status(),
            format!("run `shoal volume rm {name}`, and create it again"),
        ));
    }
    if volume.error.is_some() {
        return Some(problem(status(), see_logs("the leader")));
    }

    volume.attachments.iter().find_map(|(node, attachment)| {
        let message = || format!("volume {name} is {}", view.csi_node_status(volume, *node));
        if let Some(advice) = view.csi_advice(volume, *node) {
            return Some(problem(message(), advice).caused_by(Some(*node)));
        }

        view.csi_node_error(volume, *node)?;
        let is_leaders = attachment.error.is_some();
        let place = if is_leaders { "the leader".to_owned() } else { view.node_name(*node) };
        Some(problem(message(), see_logs(&place)))
    })
}
