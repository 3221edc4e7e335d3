//! Checks the responses of Shoal's own routes against the samples in `samples.txt`.
//!
//! Released clients and nodes read these fields, so a response may gain fields, but never lose or
//! change one.

use docker_api::object;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value as Json;

const SAMPLES: &str = include_str!("samples.txt");

/// Reads a sample as the CLI does, and writes it as the daemon does.
fn rewrite<T: Serialize + DeserializeOwned + Default>(sample: Json) -> Json {
    let response: T = docker_api::decode_value(sample).unwrap();
    serde_json::to_string(&response).unwrap().parse().unwrap()
}

fn response_of(route: &str) -> fn(Json) -> Json {
    match route {
        "alerts" => rewrite::<Vec<object::AlertSummary>>,
        "backup-key" => rewrite::<object::BackupKey>,
        "backup-targets" => rewrite::<Vec<object::BackupTargetObject>>,
        "csi-volumes" => rewrite::<Vec<object::csi::CsiVolumeObject>>,
        "explain/service/{}" => rewrite::<object::Explanation>,
        "images/{}/json" => rewrite::<object::SharedImageSummary>,
        "maintenance#Plan" => rewrite::<maintenance::Plan>,
        "maintenance#Step" => rewrite::<maintenance::Progress>,
        "network-key" => rewrite::<object::KeyRotationStatus>,
        "networks/check" => rewrite::<object::CheckLine>,
        "node/maintenance" => rewrite::<maintenance::HostState>,
        "node/paths" => rewrite::<Vec<types::site::PeerPath>>,
        "node/stop" => rewrite::<object::StoppedNode>,
        "node/usage" => rewrite::<usage::NodeReport>,
        "node/followed-volumes" => rewrite::<Vec<object::FollowedVolume>>,
        "node/volumes" => rewrite::<Vec<object::NodeVolume>>,
        "node/web" => rewrite::<Vec<node_network::NameStats>>,
        "node/web/logs" => rewrite::<types::request_log::NodeRequests>,
        "nodes/{}/df" => rewrite::<object::NodeDiskUsage>,
        "nodes/{}/import#Inventory" => rewrite::<swarm_import::NodeInventory>,
        "nodes/{}/prune" => rewrite::<object::PrunedSpace>,
        "overview" => rewrite::<object::Overview>,
        "overview/tasks" => rewrite::<Vec<object::OverviewTask>>,
        "overview/volumes" => rewrite::<object::VolumesByNode>,
        "placement/check" => rewrite::<object::PlacementCheck>,
        "plugins" => rewrite::<Vec<object::plugin::ClusterPluginStatus>>,
        "plugins/resolve" => rewrite::<object::plugin::ResolvedPlugin>,
        "problems" => rewrite::<Vec<object::Problem>>,
        "secrets/{}/compare" => rewrite::<object::ContentComparison>,
        "services/{}/history" => rewrite::<object::ServiceHistory>,
        "services/{}/progress" => rewrite::<object::ServiceProgress>,
        "services/{}/rebalance" => rewrite::<object::Rebalance>,
        "stacks" => rewrite::<Vec<object::Stack>>,
        "stacks/{}/check" => rewrite::<object::StackCheck>,
        "stacks/{}/follow" => rewrite::<object::FollowStatus>,
        "stacks/{}/rollback" => rewrite::<Vec<object::StackRollback>>,
        "stacks/{}/source" => rewrite::<object::StackFiles>,
        "stacks/{}/specs" => rewrite::<object::DeployedSpecs>,
        "swarm/address" => rewrite::<object::NodeAddress>,
        "swarm/backup/schedule#GET" => rewrite::<object::ClusterBackupStatus>,
        "swarm/backup/schedule#POST" => rewrite::<object::ScheduledBackup>,
        "swarm/restore" => rewrite::<object::RestoredCluster>,
        "swarm/unknown" => rewrite::<object::UnknownTasks>,
        "swarm/unknown/{}" => rewrite::<object::UnknownTemplates>,
        "swarm/unknown/{}/adopt" => rewrite::<object::Created>,
        "tokens" => rewrite::<Vec<object::TokenSummary>>,
        "tokens/create" => rewrite::<object::CreatedToken>,
        "usage" => rewrite::<usage::ClusterReport>,
        "volumes" => rewrite::<Vec<object::ClusterVolume>>,
        "volumes/{}/backup" => rewrite::<object::VolumeOutcome>,
        "volumes/{}/backups" => rewrite::<Vec<object::VolumeBackup>>,
        "web" => rewrite::<Vec<object::WebRouteSummary>>,
        "web/ca" => rewrite::<object::WebCa>,
        "web/import" => rewrite::<Vec<types::web::ImportedName>>,
        "web/keys" => rewrite::<object::WebKeys>,
        "web/logs" => rewrite::<types::request_log::ClusterRequests>,
        "web/ports" => rewrite::<object::WebPorts>,
        "web/preview" => rewrite::<types::web::WebPreview>,
        "web/stats" => rewrite::<object::WebStats>,
        other => panic!("{other} has a sample, but no type"),
    }
}

fn assert_kept(path: &str, sample: &Json, now: &Json) {
    match (sample, now) {
        (Json::Object(sample), Json::Object(now)) => {
            for (key, value) in sample {
                let kept = now.get(key).unwrap_or_else(|| panic!("{path}: {key} is missing"));
                assert_kept(&format!("{path} {key}"), value, kept);
            }
        }
        (Json::Array(sample), Json::Array(now)) if sample.len() == now.len() => {
            sample.iter().zip(now).for_each(|(sample, now)| assert_kept(path, sample, now));
        }
        _ => assert_eq!(sample, now, "{path}"),
    }
}

#[test]
fn every_recorded_field_keeps_its_name_and_value() {
    for line in SAMPLES.lines().filter(|line| !line.starts_with('#')) {
        let (route, sample) = line.split_once(' ').unwrap();
        let sample: Json = sample.parse().unwrap();
        assert_kept(route, &sample, &response_of(route)(sample.clone()));
    }
}
