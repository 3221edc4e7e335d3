//! Reads both clusters, and prints the plan.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt};
use serde_json::{Value as Json, json};
use swarm_import::json::{id_of, image_of, is_live, name_of, networks_of, text};
use swarm_import::{
    ClusterObjects, GroupPlan, ImportRecord, NodeInventory, NodePair, NodeRequest, Phase,
    PlanInput, Side, decide_plan, find_group, pair_nodes,
};

use super::clusters::Clusters;
use super::journal::Journal;
use super::{Import, SuppliedSecrets, trial};
use crate::commands::pin_image::{LookupError, look_up};
use crate::commands::{print, print_line};
use crate::error::CliError;
use crate::output::{align, human, printable};

/// A group and its state: `ready`, `blocked` or the phase of its import.
type Row = (GroupPlan, &'static str);

pub(super) async fn show(
    clusters: &Clusters,
    args: &Import,
    secrets: &SuppliedSecrets,
) -> Result<(), CliError> {
    let journals = Journal::list(clusters).await?;
    let mut input = observe(clusters, args, secrets, &journals).await?;
    let images = pinned_images(&input.swarm.services);
    ask_registries(clusters, args, images, &mut input).await?;
    let mut rows: Vec<Row> = journals.into_iter().map(|it| in_progress(it, &input)).collect();
    for mut plan in decide_plan(&input) {
        trial::check(clusters, &mut plan).await?;
        rows.push(planned(plan));
    }

    let nodes = pair_nodes(&input.swarm.nodes, &input.shoal.nodes);
    if args.format.is_some() {
        let groups: Vec<Json> = rows.iter().map(to_json).collect();
        return print_line(json!({ "Nodes": nodes, "Groups": groups }));
    }

    let labels: usize = nodes.iter().map(|node| node.new_labels.len()).sum();
    let total = input.swarm.nodes.len();
    print_line(format!("Nodes in Shoal: {} of {total}. Labels to copy: {labels}.", nodes.len()))?;
    print_table(&rows)
}

/// Prints the plan of the group with this stack or service, and fails if it can't move.
pub(super) async fn select(
    clusters: &Clusters,
    args: &Import,
    secrets: &SuppliedSecrets,
    name: &str,
) -> Result<ImportRecord, CliError> {
    let mut input = observe(clusters, args, secrets, &Journal::list(clusters).await?).await?;
    // Another group's registry may be slow, or may limit the number of requests.
    let images = pinned_images(find_group(&input.swarm, name));
    ask_registries(clusters, args, images, &mut input).await?;
    let found = decide_plan(&input).into_iter().find(|it| it.record.contains(name));
    let mut plan = found.ok_or_else(|| {
        CliError::failed(format!("Swarm has no stack or service named {name}"))
            .hint("run `shoal swarm import` to see the plan")
    })?;

    trial::check(clusters, &mut plan).await?;
    print_table(&[planned(plan.clone())])?;
    match plan.blockers.first() {
        Some(reason) => Err(CliError::failed(printable(&format!("cannot move {name}: {reason}")))),
        None => Ok(plan.record),
    }
}

/// Leaves out the services whose import has begun, and asks no registry.
async fn observe(
    clusters: &Clusters,
    args: &Import,
    secrets: &SuppliedSecrets,
    journals: &[Journal],
) -> Result<PlanInput, CliError> {
    let mut swarm = observe_cluster(clusters, Side::Swarm).await?;
    let shoal = observe_cluster(clusters, Side::Shoal).await?;
    for service in journals.iter().flat_map(|journal| &journal.record.services) {
        swarm.services.retain(|other| name_of(other) != service.name);
    }
    for name in secrets.keys() {
        if swarm.secrets.iter().all(|secret| name_of(secret) != name.as_str()) {
            return Err(CliError::usage("--secret", format!("Swarm has no secret named {name}")));
        }
    }

    // Services refer to `host` and `bridge` by IDs that Swarm doesn't list.
    for attachment in swarm.services.iter().flat_map(|service| networks_of(&service["Spec"])) {
        let id = text(&attachment["Target"]);
        if swarm.networks.iter().all(|network| id_of(network) != id) {
            swarm.networks.extend(clusters.get(Side::Swarm, &format!("/networks/{id}")).await.ok());
        }
    }

    let nodes = futures::stream::iter(pair_nodes(&swarm.nodes, &shoal.nodes));
    let inventories =
        nodes.map(|node| observe_node(clusters, node)).buffer_unordered(NODES_AT_ONCE);
    Ok(PlanInput {
        deleted_images: BTreeSet::new(),
        denied_images: BTreeSet::new(),
        swarm,
        shoal,
        inventories: inventories.collect().await,
        supplied_secrets: secrets.keys().cloned().collect(),
        drops_anonymous_volumes: args.drop_anonymous_volumes,
    })
}

/// Returns the images with a digest. The others are loaded from Docker.
fn pinned_images<'a>(services: impl IntoIterator<Item = &'a Json>) -> BTreeSet<String> {
    let images = services.into_iter().map(|service| image_of(&service["Spec"]));
    images.filter(|image| image.contains('@')).map(str::to_owned).collect()
}

/// Finds the images that are deleted or private. Any other failure is left to the pull.
async fn ask_registries(
    clusters: &Clusters,
    args: &Import,
    images: BTreeSet<String>,
    input: &mut PlanInput,
) -> Result<(), CliError> {
    let checks = futures::stream::iter(images).map(|image: String| async move {
        let login = args.login(&image).await.unwrap_or_default();
        let found = look_up(&mut clusters.open(Side::Shoal).await?, &image, login.as_ref()).await;
        Ok::<_, CliError>((image, found))
    });

    let results: Vec<_> = checks.buffer_unordered(IMAGES_AT_ONCE).try_collect().await?;
    for (image, found) in results {
        match found {
            Err(LookupError::TagMissing) => _ = input.deleted_images.insert(image),
            Err(LookupError::Denied) => _ = input.denied_images.insert(image),
            Ok(_) | Err(LookupError::NoAnswer) => {}
        }
    }
    Ok(())
}

async fn observe_cluster(clusters: &Clusters, side: Side) -> Result<ClusterObjects, CliError> {
    Ok(ClusterObjects {
        nodes: clusters.list(side, "/nodes").await?,
        services: clusters.list(side, "/services").await?,
        tasks: clusters.list(side, "/tasks").await?,
        networks: clusters.list(side, "/networks").await?,
        secrets: clusters.list(side, "/secrets").await?,
        configs: clusters.list(side, "/configs").await?,
    })
}

async fn observe_node(
    clusters: &Clusters,
    node: NodePair,
) -> (String, Result<NodeInventory, String>) {
    let inventory = match clusters.ask(&node, &NodeRequest::Inventory, None).await {
        Ok(inventory) => Ok(inventory),
        Err(error) if error.hint.is_empty() => Err(error.message),
        Err(error) => Err(format!("{}: {}", error.message, error.hint)),
    };
    (node.hostname, inventory)
}

fn planned(plan: GroupPlan) -> Row {
    let state = if plan.blockers.is_empty() { "ready" } else { "blocked" };
    (plan, state)
}

fn in_progress(journal: Journal, input: &PlanInput) -> Row {
    let mut plan = GroupPlan { record: journal.record, ..GroupPlan::default() };
    for service in &plan.record.services {
        let runs = |task: &Json| text(&task["ServiceID"]) == service.swarm_id && is_live(task);
        if journal.phase == Phase::Moved && input.swarm.tasks.iter().any(runs) {
            plan.notes.insert(format!(
                "{} also has tasks in Swarm: use --apply to stop them",
                service.name
            ));
        }
    }
    (plan, journal.phase.name())
}

fn service_names(record: &ImportRecord) -> Vec<&str> {
    record.services.iter().map(|service| service.name.as_str()).collect()
}

fn downtime(record: &ImportRecord) -> &'static str {
    if record.may_overlap() { "ports only" } else { "one restart" }
}

fn to_json((plan, state): &Row) -> Json {
    let record = &plan.record;
    let volumes = record.volumes.iter().map(|it| {
        let node = &it.node.hostname;
        json!({ "Name": it.name, "Node": node, "Bytes": it.bytes, "Copied": it.is_copied })
    });
    let volumes: Vec<Json> = volumes.collect();
    json!({
        "Name": record.name(),
        "State": state,
        "Services": service_names(record),
        "Volumes": volumes,
        "Downtime": downtime(record),
        "Notes": plan.notes,
        "Blockers": plan.blockers,
    })
}

fn print_table(rows: &[Row]) -> Result<(), CliError> {
    let mut table = vec!["NAME\tSTATE\tSERVICES\tDATA\tDOWNTIME".to_owned()];
    let mut remarks = Vec::new();
    for (plan, state) in rows {
        let record = &plan.record;
        let name = printable(record.name());
        let services = service_names(record).join(", ");
        let bytes = record.volumes.iter().map(|volume| volume.bytes).fold(0, u64::saturating_add);
        let size = human::size(bytes);
        table.push(format!("{name}\t{state}\t{services}\t{size}\t{}", downtime(record)));

        remarks.extend(plan.blockers.iter().map(|reason| format!("{name} cannot move: {reason}")));
        remarks.extend(plan.notes.iter().map(|note| format!("{name}: {note}")));
    }

    print(&align(&table))?;
    remarks.iter().try_for_each(|remark| print_line(printable(remark)))
}

const NODES_AT_ONCE: usize = 16;
const IMAGES_AT_ONCE: usize = 16;
