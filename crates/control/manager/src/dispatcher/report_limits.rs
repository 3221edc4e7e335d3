//! Cuts what a node reports down to a size that the managers can store and pass on.
//!
//! Honest nodes stay within these limits by themselves. The leader applies them again because it
//! writes reports to Raft and sends parts of them to every other node.

use prost::Message;
use types::limits;
use wire::v1;

/// Bytes of a host name, as when a node joins.
const HOSTNAME_BYTES_MAX: usize = 255;
/// Bytes of a description, or of a task's status with every port of its node.
const REPORT_BYTES_MAX: usize = 1 << 20;
/// The smallest link that IPv4 allows for. New networks take the smallest MTU of all nodes.
const MTU_MIN: u32 = 576;
/// Two paths of the greatest length, and a little more.
const BINDING_BYTES_MAX: usize = 9 * 1024;
/// Bytes of a volume's name.
const VOLUME_NAME_BYTES_MAX: usize = 255;
/// Far above any real generation, and far below an overflow.
const GENERATION_MAX: u64 = u32::MAX as u64;

/// A SHA-256 in hexadecimal.
const REPOSITORY_ID_BYTES: usize = 64;

fn shorten(text: &mut String, bytes_max: usize) {
    text.truncate(text.floor_char_boundary(bytes_max));
}

/// `None` if the description is too large even without its images.
pub(super) fn description(mut form: v1::NodeDescription) -> Option<v1::NodeDescription> {
    shorten(&mut form.hostname, HOSTNAME_BYTES_MAX);
    form.images.truncate(limits::REPORTED_IMAGES_MAX);
    form.devices.truncate(limits::REPORTED_DEVICES_MAX);
    form.plugins.retain(|plugin| types::validate_plugin_name("", &plugin.name).is_ok());
    form.plugins.truncate(limits::PLUGINS_MAX * types::PluginKind::ALL.len());
    form.runtimes.retain(|name| types::sandbox::is_valid_runtime_name(name));
    form.runtimes.truncate(types::sandbox::RUNTIMES_MAX);
    form.volumes.take_if(|volumes| volumes.names.len() > limits::DESCRIBED_VOLUMES_MAX);
    if let Some(path) = &mut form.data_path {
        path.routes.truncate(limits::REPORTED_ROUTES_MAX);
        if path.mtu < MTU_MIN {
            path.mtu = 0;
        }
    }
    if form.encoded_len() > REPORT_BYTES_MAX {
        form.images.clear();
    }
    (form.encoded_len() <= REPORT_BYTES_MAX).then_some(form)
}

pub(super) fn status(form: Option<v1::TaskStatus>) -> v1::TaskStatus {
    let mut form = form.unwrap_or_default();
    shorten(&mut form.message, limits::STATUS_TEXT_BYTES_MAX);
    shorten(&mut form.error, limits::STATUS_TEXT_BYTES_MAX);
    if let Some(missing) = &mut form.missing_binds {
        missing.indexes.truncate(limits::LIST_ENTRIES_MAX);
    }
    form.file_binds.truncate(limits::LIST_ENTRIES_MAX);
    form.written.truncate(types::slot_data::WRITTEN_BINDINGS_MAX);
    form.written.retain(|it| it.encoded_len() <= BINDING_BYTES_MAX);
    if form.encoded_len() > REPORT_BYTES_MAX {
        form.ports.clear();
    }
    form
}

pub(super) fn volumes(mut form: v1::NodeVolumes) -> v1::NodeVolumes {
    form.local.truncate(limits::REPORTED_VOLUMES_MAX);
    form.replicas.truncate(limits::REPORTED_VOLUMES_MAX);
    form.removed.truncate(limits::REPORTED_VOLUMES_MAX);
    form.local.retain(|local| local.name.len() <= VOLUME_NAME_BYTES_MAX);
    for local in &mut form.local {
        // Only the labels go: a volume that isn't reported would count as lost.
        let bytes: usize = local.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        if bytes > limits::LABEL_BYTES_MAX {
            local.labels.clear();
        }
    }
    form.replicas.retain(|replica| replica.generation <= GENERATION_MAX);
    for replica in &mut form.replicas {
        replica.outcome.iter_mut().flat_map(|outcome| &mut outcome.findings).for_each(findings);
        let outcome = replica.outcome.iter_mut().map(|outcome| &mut outcome.text);
        let reasons = replica.problem.iter_mut().chain(&mut replica.failure);
        let reasons = reasons.chain(&mut replica.missing_image);
        for text in reasons.chain(&mut replica.remark).chain(outcome) {
            shorten(text, limits::STATUS_TEXT_BYTES_MAX);
        }
    }
    form
}

fn findings(form: &mut v1::JobFindings) {
    for text in form.warning.iter_mut().chain([&mut form.prune_error]) {
        shorten(text, limits::STATUS_TEXT_BYTES_MAX);
    }
    // The decider stores the target only if it equals the volume's label.
    form.repository.take_if(|repository| {
        repository.id.len() > REPOSITORY_ID_BYTES
            || repository.target.len() > limits::LABEL_BYTES_MAX
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_cut_to_what_one_proposal_holds() {
        let huge = "ü".repeat(2 * REPORT_BYTES_MAX);
        let data_path = Some(v1::DataPath { mtu: 1, ..v1::DataPath::default() });
        let images = vec![huge.clone()];
        let named =
            v1::NodeDescription { hostname: huge.clone(), images, data_path, ..Default::default() };
        let cut = description(named).unwrap();
        assert_eq!((cut.hostname.len(), cut.images.len(), cut.data_path.unwrap().mtu), (254, 0, 0));
        let versioned = v1::NodeDescription { engine_version: huge.clone(), ..Default::default() };
        assert_eq!(description(versioned), None);

        let failed = v1::TaskStatus { error: huge.clone(), ..v1::TaskStatus::default() };
        assert_eq!(status(Some(failed)).error.len(), limits::STATUS_TEXT_BYTES_MAX);

        let repository = Some(v1::RepositoryId { target: "/share".into(), id: huge.clone() });
        let mut found =
            v1::JobFindings { repository, warning: Some(huge.clone()), ..Default::default() };
        findings(&mut found);
        assert_eq!(found.repository, None);
        assert_eq!(found.warning.unwrap().len(), limits::STATUS_TEXT_BYTES_MAX);

        let labels = [("shoal.backup".to_owned(), huge.clone())].into();
        let local = vec![
            v1::LocalVolume { name: huge, ..v1::LocalVolume::default() },
            v1::LocalVolume { name: "data".into(), labels, ..v1::LocalVolume::default() },
        ];
        let replicas = vec![v1::ReplicaReport { generation: u64::MAX, ..Default::default() }];
        let cut = volumes(v1::NodeVolumes { local, replicas, ..v1::NodeVolumes::default() });
        assert_eq!(cut.local, [v1::LocalVolume { name: "data".into(), ..Default::default() }]);
        assert_eq!(cut.replicas, []);
    }
}
