//! Every route of the HTTP API: its method, path, scope, required permission and handler. Workers
//! and managers use the same table.

pub(crate) mod cluster;
pub(crate) mod host_directories;
pub(crate) mod node;
pub(crate) mod node_queries;
pub(crate) mod port_access;
#[cfg(test)]
mod samples;

use cluster::{alerts, history, node_disks};
use cluster::{cluster_backup, networks as shared, overview, tasks, unknown_tasks};
use cluster::{
    containers as remote, explain, logs, network_check, nodes, secrets_and_configs, services,
    settings,
};
use http::Method;
use node::containers::{attach, control, inspect, list, logs as output};
use node::{archive, builds, stats, top};
use node::{container_fs, disk_usage, events, images, membership, networks, system, volumes};
use types::Permission::{Admin, Deploy, Open, View};

use crate::deploy;
use crate::router::RouteScope::{Both, Container, Here, Leader, Node, Read, Relay, Write};
use crate::router::RouteTable;

pub(crate) use node::exec;
pub(crate) use node::networks::explain_local_network;
pub(crate) use node::run_to_completion;

/// The first matching route wins.
pub(crate) fn table() -> RouteTable {
    let table = operations_routes(recovery_routes(web_routes(csi_routes(RouteTable::default()))));
    let table = preview_routes(team_routes(table));
    #[cfg(debug_assertions)]
    let table = table.on(GET, "/debug/settled", Leader, Admin, cluster::settled::wait);
    container_routes(cluster_routes(node_routes(plugin_routes(session_routes(table)))))
}

/// The routes of `service run` and `port-forward`.
fn session_routes(table: RouteTable) -> RouteTable {
    let start = (node::one_off::start, remote::forward);
    let connect = (node::port_forward::connect, remote::forward);
    table
        .on(POST, "/shoal/services/{}/one-off", Write, Deploy, services::create_one_off)
        .on(GET, "/shoal/services/{}/one-off", Leader, Deploy, services::poll_one_off)
        .on(POST, "/shoal/containers/{}/run", Container, Deploy, start)
        .on(POST, "/shoal/containers/{}/port-forward", Container, Deploy, connect)
}

fn node_routes(table: RouteTable) -> RouteTable {
    table
        .on(GET, "/_ping", Here, Open, system::ping)
        .on(GET, "/version", Here, View, system::version)
        .on(GET, "/info", Here, View, system::info)
        .on(GET, "/events", Here, View, events::follow)
        .on(GET, "/shoal/node/usage", Node, View, node_queries::node_usage)
        .on(GET, "/shoal/node/volumes", Node, View, node_queries::node_volumes)
        .on(GET, "/shoal/node/volumes/{}", Node, View, volumes::inspect_for_leader)
        .on(POST, "/shoal/node/volumes/{}/remove", Node, Admin, volumes::remove_for_leader)
        .on(GET, "/shoal/node/followed-volumes", Node, View, node_queries::followed_volumes)
        .on(POST, "/auth", Here, View, system::auth)
        .on(GET, "/system/df", Here, View, disk_usage::disk_usage)
        .on(POST, "/build/prune", Here, Admin, builds::prune)
        .on(POST, "/build", Here, Admin, builds::classic::build)
        .on(POST, "/grpc", Here, Admin, builds::grpc)
        .on(POST, "/session", Here, Admin, builds::session)
        .on(GET, "/shoal/builders", Leader, View, builds::placement::list)
        .on(POST, "/shoal/builders/{}", Leader, Admin, builds::placement::connect)
        .on(GET, "/shoal/node/builder", Node, View, builds::placement::load)
        .on(POST, "/shoal/node/builder", Node, Admin, builds::placement::serve)
        .on(POST, "/swarm/init", Here, Admin, membership::init)
        .on(POST, "/swarm/join", Here, Admin, membership::join)
        .on(POST, "/swarm/leave", Here, Admin, membership::leave)
        .on(POST, "/swarm/unlock", Here, Admin, membership::unlock)
        .on(GET, "/networks", Both, View, (networks::list, shared::list))
        .on(GET, "/networks/", Both, View, (networks::list, shared::list))
        .on(POST, "/networks/create", Both, Deploy, (networks::create, shared::create))
        .on(POST, "/networks/prune", Both, Admin, (networks::prune, shared::prune))
        .on(POST, "/networks/{}/connect", Here, Deploy, networks::connect)
        .on(POST, "/networks/{}/disconnect", Here, Deploy, networks::disconnect)
        .on(GET, "/networks/{}", Both, View, (networks::get, shared::get))
        .on(DELETE, "/networks/{}", Both, Deploy, (networks::remove, shared::remove))
        .on(GET, "/volumes", Here, View, volumes::list)
        .on(POST, "/volumes/create", Here, Deploy, volumes::create)
        .on(POST, "/volumes/prune", Here, Admin, volumes::prune)
        .on(GET, "/volumes/{}", Here, View, volumes::get)
        .on(DELETE, "/volumes/{}", Here, Deploy, volumes::remove)
        .on(GET, "/images/json", Here, View, images::list)
        .on(POST, "/images/create", Here, Admin, node::image_transfer::pull)
        .on(POST, "/images/load", Here, Admin, node::image_transfer::load)
        .on(POST, "/images/prune", Here, Admin, images::prune)
        .on(GET, "/images/get", Here, Admin, node::image_transfer::save)
        .on(GET, "/images/{}/get", Here, Admin, node::image_transfer::save)
        .on(GET, "/images/{}/json", Here, View, images::get)
        .on(GET, "/images/{}/history", Here, View, images::history)
        .on(GET, "/images/{}/attestations", Here, View, images::attestations)
        .on(GET, "/images/search", Here, View, node::registry::search)
        .on(POST, "/images/{}/push", Here, Admin, node::registry::push)
        .on(POST, "/images/{}/tag", Here, Admin, images::tag)
        .on(DELETE, "/images/{}", Here, Admin, images::remove)
        .on(GET, "/shoal/images/{}/json", Here, View, node::image_sharing::get)
        .on(GET, "/distribution/{}/json", Here, View, images::distribution)
}

fn cluster_routes(table: RouteTable) -> RouteTable {
    table
        .on(GET, "/swarm", Read, Admin, settings::get)
        .on(POST, "/swarm/update", Write, Admin, settings::update)
        .on(GET, "/swarm/unlockkey", Read, Admin, settings::unlock_key)
        .on(GET, "/shoal/network-key", Read, View, settings::network_key)
        .on(POST, "/shoal/network-key/rotate", Write, Admin, settings::rotate_network_key)
        .on(GET, "/nodes", Read, View, nodes::list)
        .on(GET, "/nodes/{}", Read, View, nodes::get)
        .on(POST, "/nodes/{}/update", Write, Admin, nodes::update)
        .on(DELETE, "/nodes/{}", Write, Admin, nodes::remove)
        .on(POST, "/shoal/replace-tasks", Write, Admin, nodes::replace_tasks)
        .on(GET, "/services", Read, View, services::list)
        .on(POST, "/services/create", Write, Deploy, services::create)
        .on(GET, "/services/{}/logs", Leader, View, logs::service_logs)
        .on(GET, "/services/{}", Read, View, services::get)
        .on(POST, "/services/{}/update", Write, Deploy, services::update)
        .on(DELETE, "/services/{}", Write, Deploy, services::remove)
        .on(POST, "/shoal/services/{}/accept-data", Write, Admin, services::accept_data)
        .on(POST, "/shoal/services/{}/rebalance", Write, Deploy, services::rebalance)
        .on(GET, "/tasks", Read, View, tasks::list)
        .on(GET, "/tasks/{}/logs", Leader, View, logs::task_logs)
        .on(GET, "/tasks/{}", Read, View, tasks::get)
        .on(GET, "/shoal/logs", Leader, View, logs::combined_logs)
        .on(GET, "/shoal/overview", Read, View, overview::cluster)
        .on(GET, "/shoal/overview/tasks", Read, View, overview::tasks)
        .on(GET, "/shoal/overview/volumes", Leader, View, node_queries::volumes)
        .on(GET, "/shoal/usage", Leader, View, node_queries::usage)
        .on(GET, "/shoal/explain/service/{}", Leader, View, explain::service)
        .on(GET, "/shoal/explain/task/{}", Leader, View, explain::task)
        .on(GET, "/shoal/explain/node/{}", Leader, View, explain::node)
        .on(GET, "/shoal/explain/stack/{}", Leader, View, explain::stack)
        .on(GET, "/shoal/explain/volume/{}", Leader, View, explain::volume)
        .on(GET, "/shoal/explain/host/{}", Leader, View, explain::host)
        .on(GET, "/secrets", Read, View, secrets_and_configs::secrets::list)
        .on(POST, "/secrets/create", Write, Deploy, secrets_and_configs::secrets::create)
        .on(GET, "/secrets/{}", Read, View, secrets_and_configs::secrets::get)
        .on(POST, "/secrets/{}/update", Write, Deploy, secrets_and_configs::secrets::update)
        .on(POST, "/shoal/secrets/{}/compare", Write, Deploy, secrets_and_configs::secrets::compare)
        .on(DELETE, "/secrets/{}", Write, Deploy, secrets_and_configs::secrets::remove)
        .on(GET, "/configs", Read, View, secrets_and_configs::configs::list)
        .on(POST, "/configs/create", Write, Deploy, secrets_and_configs::configs::create)
        .on(GET, "/configs/{}", Read, View, secrets_and_configs::configs::get)
        .on(POST, "/configs/{}/update", Write, Deploy, secrets_and_configs::configs::update)
        .on(POST, "/shoal/configs/{}/compare", Write, Deploy, secrets_and_configs::configs::compare)
        .on(DELETE, "/configs/{}", Write, Deploy, secrets_and_configs::configs::remove)
        .on(GET, "/shoal/networks/check", Leader, View, network_check::paths)
}

/// The routes of cluster volumes. The handlers of `/volumes` pass requests on to these.
fn csi_routes(table: RouteTable) -> RouteTable {
    use cluster::csi_volumes;

    table
        .on(PUT, "/volumes/{}", Write, Admin, csi_volumes::update)
        .on(GET, "/shoal/csi-volumes", Read, Admin, csi_volumes::list)
        .on(POST, "/shoal/csi-volumes", Write, Admin, csi_volumes::create)
        .on(GET, "/shoal/csi-volumes/{}", Read, Admin, csi_volumes::get)
        .on(DELETE, "/shoal/csi-volumes/{}", Write, Admin, csi_volumes::remove)
}

fn plugin_routes(table: RouteTable) -> RouteTable {
    table
        .on(GET, "/plugins", Here, View, node::plugins::list)
        .on(GET, "/plugins/privileges", Here, Admin, node::plugins::privileges)
        .on(POST, "/plugins/pull", Here, Admin, node::plugins::pull)
        .on(POST, "/plugins/create", Here, Admin, node::plugins::create)
        .on(GET, "/plugins/{}/json", Here, View, node::plugins::get)
        .on(POST, "/plugins/{}/enable", Here, Admin, node::plugins::enable)
        .on(POST, "/plugins/{}/disable", Here, Admin, node::plugins::disable)
        .on(POST, "/plugins/{}/upgrade", Here, Admin, node::plugins::upgrade)
        .on(POST, "/plugins/{}/push", Here, Admin, node::plugins::push)
        .on(POST, "/plugins/{}/set", Here, Admin, node::plugins::set)
        .on(DELETE, "/plugins/{}", Here, Admin, node::plugins::remove)
        .on(GET, "/shoal/plugins/{}/logs", Here, Admin, node::plugins::logs)
        .on(POST, "/shoal/plugins/resolve", Here, Admin, node::plugins::resolve)
        .on(GET, "/shoal/node/plugins", Node, View, node::plugins::cluster_status)
        .on(GET, "/shoal/plugins", Leader, View, cluster::plugins::list)
        .on(POST, "/shoal/plugins/create", Write, Admin, cluster::plugins::create)
        .on(POST, "/shoal/plugins/{}/update", Write, Admin, cluster::plugins::update)
        .on(DELETE, "/shoal/plugins/{}", Write, Admin, cluster::plugins::remove)
}

fn web_routes(table: RouteTable) -> RouteTable {
    table
        .on(GET, "/shoal/web", Read, View, cluster::web::list)
        .on(GET, "/shoal/web/ca", Leader, View, cluster::web::ca)
        .on(GET, "/shoal/web/stats", Leader, View, cluster::web::stats)
        .on(GET, "/shoal/web/logs", Leader, View, cluster::web_logs::logs)
        .on(GET, "/shoal/node/web/logs", Node, View, cluster::web_logs::node_logs)
        .on(GET, "/shoal/nodes/{}/paths", Leader, View, cluster::sites::paths)
        .on(GET, "/shoal/node/paths", Node, View, cluster::sites::node_paths)
        .on(GET, "/shoal/node/trial-port/{}", Node, Admin, cluster::sites::open_trial_port)
        .on(GET, "/shoal/node/web", Node, View, cluster::web::node_stats)
        .on(POST, "/shoal/web/{}/renew", Write, Deploy, cluster::web::renew)
        .on(GET, "/shoal/web/keys", Leader, Admin, cluster::web::keys)
        .on(POST, "/shoal/web/keys/rotate", Write, Admin, cluster::web::rotate_keys)
        .on(GET, "/shoal/node/web/keys", Node, View, cluster::web::node_keys)
        .on(GET, "/shoal/web/preview", Read, Admin, cluster::web::preview)
        .on(POST, "/shoal/web/import", Write, Admin, cluster::web::import)
        .on(GET, "/shoal/web/ports", Leader, Admin, cluster::web::ports)
        .on(GET, "/shoal/node/web/ports", Node, View, cluster::web::node_ports)
        .on(GET, "/shoal/tokens", Read, Admin, cluster::tokens::list)
        .on(POST, "/shoal/tokens/create", Write, Admin, cluster::tokens::create)
        .on(DELETE, "/shoal/tokens/{}", Write, Admin, cluster::tokens::remove)
}

fn preview_routes(table: RouteTable) -> RouteTable {
    use cluster::preview::{of, remove_stack};
    use secrets_and_configs::{configs, secrets};

    table
        .on(DELETE, "/shoal/preview/services/{}", Leader, Deploy, of(services::remove))
        .on(POST, "/shoal/preview/services/{}/update", Leader, Deploy, of(services::update))
        .on(POST, "/shoal/preview/shoal/services/{}/rollback", Leader, Deploy, of(history::restore))
        .on(DELETE, "/shoal/preview/secrets/{}", Leader, Deploy, of(secrets::remove))
        .on(POST, "/shoal/preview/secrets/{}/update", Leader, Deploy, of(secrets::update))
        .on(DELETE, "/shoal/preview/configs/{}", Leader, Deploy, of(configs::remove))
        .on(POST, "/shoal/preview/configs/{}/update", Leader, Deploy, of(configs::update))
        .on(DELETE, "/shoal/preview/networks/{}", Leader, Deploy, of(cluster::networks::remove))
        .on(DELETE, "/shoal/preview/nodes/{}", Leader, Admin, of(nodes::remove))
        .on(DELETE, "/shoal/preview/shoal/stacks/{}", Leader, Deploy, of(remove_stack))
}

fn team_routes(table: RouteTable) -> RouteTable {
    use cluster::sign_in;

    table
        .on(GET, "/shoal/audit", Here, Deploy, crate::audit::list)
        .on(GET, "/shoal/sign-in", Read, Open, sign_in::choices)
        .on(POST, "/shoal/sign-in/begin", Leader, Open, sign_in::begin)
        .on(GET, "/shoal/sign-in/callback/{}", Here, Open, sign_in::callback)
        .on(POST, "/shoal/sign-in/finish", Leader, Open, sign_in::finish)
        .on(POST, "/shoal/sign-out", Leader, View, sign_in::sign_out)
        .on(GET, "/shoal/providers", Read, Admin, sign_in::providers)
        .on(POST, "/shoal/providers/{}", Write, Admin, sign_in::set_provider)
        .on(DELETE, "/shoal/providers/{}", Write, Admin, sign_in::remove_provider)
        .on(GET, "/shoal/rules", Read, Admin, sign_in::rules)
        .on(POST, "/shoal/rules/create", Write, Admin, sign_in::create_rule)
        .on(DELETE, "/shoal/rules/{}", Write, Admin, sign_in::remove_rule)
        .on(GET, "/shoal/sessions", Read, Admin, sign_in::sessions)
        .on(DELETE, "/shoal/sessions/{}", Write, Admin, sign_in::end_sessions)
}

fn operations_routes(table: RouteTable) -> RouteTable {
    table
        .on(GET, "/shoal/problems", Read, View, alerts::problems)
        .on(GET, "/shoal/alerts", Leader, View, alerts::list)
        .on(POST, "/shoal/alerts/create", Write, Admin, alerts::create)
        .on(POST, "/shoal/alerts/{}/test", Write, Admin, alerts::test)
        .on(DELETE, "/shoal/alerts/{}", Write, Admin, alerts::remove)
        .on(GET, "/shoal/services/{}/history", Read, View, history::list)
        .on(GET, "/shoal/services/{}/changes", Read, View, history::last_changes)
        .on(GET, "/shoal/services/{}/progress", Leader, View, cluster::progress::get)
        .on(GET, "/shoal/progress", Read, View, cluster::progress::list)
        .on(POST, "/shoal/services/{}/rollback", Write, Deploy, history::restore)
        .on(POST, "/shoal/services/{}/promote", Write, Deploy, services::promote)
        .on(POST, "/shoal/services/{}/run", Write, Deploy, services::run)
        .on(POST, "/shoal/stacks/{}/rollback", Write, Deploy, history::roll_back_stack)
        .on(GET, "/shoal/stacks/{}/rollback", Leader, Deploy, history::preview_stack_rollback)
        .on(POST, "/shoal/stacks/{}/restore", Write, Deploy, history::restore_stack)
        .on(GET, "/shoal/stacks/{}/history", Read, View, history::list_stack)
        .on(GET, "/shoal/stacks/{}/inputs", Read, Deploy, cluster::stacks::inputs)
        .on(GET, "/shoal/stacks", Read, View, cluster::stacks::list)
        .on(GET, "/shoal/stacks/{}/source", Read, Deploy, cluster::stacks::source)
        .on(GET, "/shoal/stacks/{}/specs", Read, Deploy, cluster::stacks::specs)
        .on(POST, "/shoal/stacks/{}/check", Leader, View, cluster::stacks::check)
        .on(GET, "/shoal/stacks/{}/status", Read, View, cluster::stack_health::status)
        .on(POST, "/shoal/stacks/{}/deploy", Relay, Deploy, (deploy::receive, deploy::carry_out))
        .on(POST, "/shoal/stacks/{}/outcome", Write, Deploy, deploy::outcome)
        .on(POST, "/shoal/stacks/{}/begin", Write, Deploy, cluster::stacks::begin)
        .on(POST, "/shoal/stacks/{}/finish", Write, Deploy, cluster::stacks::finish)
        .on(DELETE, "/shoal/stacks/{}/services", Write, Deploy, cluster::stacks::remove_services)
        .on(DELETE, "/shoal/stacks/{}", Write, Deploy, cluster::stacks::remove)
        .on(GET, "/shoal/stacks/{}/follow", Read, View, cluster::git_follows::inspect)
        .on(POST, "/shoal/stacks/{}/follow", Write, Admin, cluster::git_follows::follow)
        .on(POST, "/shoal/stacks/{}/unfollow", Write, Deploy, cluster::git_follows::unfollow)
        .on(POST, "/shoal/stacks/{}/sync", Write, Deploy, cluster::git_follows::sync)
        .on(DELETE, "/shoal/node/volumes/{}", Node, Admin, volumes::remove_expired)
        .on(GET, "/shoal/explain/any/{}", Leader, View, explain::any)
        .on(GET, "/shoal/nodes/{}/df", Leader, View, node_disks::usage)
        .on(POST, "/shoal/nodes/{}/prune", Leader, Admin, node_disks::prune)
        .on(GET, "/shoal/node/has-image", Node, View, images::is_present)
        .on(GET, "/shoal/node/directories", Node, Admin, host_directories::with_files)
        .on(GET, "/shoal/node/firewall", Node, Admin, port_access::closed_ports)
        .on(GET, "/shoal/node/df", Node, View, node_disks::local_usage)
        .on(POST, "/shoal/node/prune", Node, Admin, node_disks::prune_locally)
        .on(POST, "/shoal/nodes/{}/import", Leader, Admin, cluster::imports::forward)
        .on(POST, "/shoal/placement/check", Leader, Admin, cluster::imports::check_placement)
        .on(POST, "/shoal/node/import", Node, Admin, cluster::imports::handle)
        .on(POST, "/shoal/maintenance", Write, Admin, cluster::maintenance::handle)
        .on(POST, "/shoal/maintenance/unlock", Here, Admin, node::host_maintenance::unlock)
        .on(PUT, "/shoal/nodes/{}/package", Leader, Admin, cluster::maintenance::upload)
        .on(GET, "/shoal/node/maintenance", Node, Admin, node::host_maintenance::inspect)
        .on(PUT, "/shoal/node/maintenance", Node, Admin, node::host_maintenance::receive)
        .on(POST, "/shoal/node/maintenance", Node, Admin, node::host_maintenance::handle)
        .on(POST, "/shoal/swarm/address", Here, Admin, membership::set_address)
        .on(POST, "/shoal/swarm/confirm-host", Here, Admin, membership::confirm_host)
        .on(POST, "/shoal/node/stop", Here, Admin, membership::stop_everything)
}

fn recovery_routes(table: RouteTable) -> RouteTable {
    table
        .on(POST, "/shoal/swarm/backup", Write, Admin, cluster_backup::backup)
        .on(GET, "/shoal/swarm/backup/schedule", Read, View, cluster_backup::schedule_status)
        .on(POST, "/shoal/swarm/backup/schedule", Write, Admin, cluster_backup::schedule)
        .on(DELETE, "/shoal/swarm/backup/schedule", Write, Admin, cluster_backup::unschedule)
        .on(POST, "/shoal/swarm/restore", Here, Admin, cluster_backup::restore)
        .on(POST, "/shoal/swarm/rehearse", Here, Admin, cluster_backup::rehearse)
        .on(POST, "/shoal/swarm/rejoin", Here, Admin, cluster_backup::rejoin)
        .on(GET, "/shoal/swarm/unknown", Leader, View, unknown_tasks::list)
        .on(GET, "/shoal/swarm/unknown/{}", Leader, View, unknown_tasks::templates)
        .on(POST, "/shoal/swarm/unknown/{}/adopt", Write, Deploy, unknown_tasks::adopt)
        .on(DELETE, "/shoal/swarm/unknown/{}", Write, Deploy, unknown_tasks::remove)
        .on(GET, "/shoal/volumes", Leader, View, cluster::volumes::list)
        .on(POST, "/shoal/volumes/{}/move", Write, Deploy, cluster::volumes::relocate)
        .on(POST, "/shoal/volumes/{}/start", Write, Admin, cluster::volumes::start)
        .on(POST, "/shoal/volumes/{}/dismiss-loss", Write, Admin, cluster::volumes::dismiss_loss)
        .on(POST, "/shoal/volumes/{}/use", Write, Admin, cluster::volumes::use_retained)
        .on(POST, "/shoal/volumes/{}/backup", Write, Deploy, cluster::volumes::backup)
        .on(POST, "/shoal/volumes/{}/cancel", Write, Deploy, cluster::volumes::cancel)
        .on(POST, "/shoal/volumes/{}/verify", Write, Deploy, cluster::volumes::verify)
        .on(POST, "/shoal/volumes/{}/restore", Write, Deploy, cluster::volumes::restore)
        .on(POST, "/shoal/volumes/{}/restore-from", Write, Admin, cluster::volumes::restore_from)
        .on(GET, "/shoal/volumes/{}/backups", Leader, View, cluster::volumes::backups)
        .on(GET, "/shoal/volumes/{}", Leader, Admin, cluster::remote_volumes::inspect)
        .on(DELETE, "/shoal/volumes/{}", Write, Admin, cluster::remote_volumes::remove)
        .on(
            GET,
            "/shoal/node/backups/{}",
            crate::router::RouteScope::Node,
            View,
            cluster::volumes::local_backups,
        )
        .on(GET, "/shoal/backup-targets", Read, Admin, cluster::backup_targets::list)
        .on(POST, "/shoal/backup-targets/{}", Write, Admin, cluster::backup_targets::set)
        .on(DELETE, "/shoal/backup-targets/{}", Write, Admin, cluster::backup_targets::remove)
        .on(GET, "/shoal/backup-key", Read, Admin, cluster::volumes::key)
        .on(POST, "/shoal/backup-key", Write, Admin, cluster::volumes::use_key)
        .on(POST, "/shoal/backup-key/confirm", Write, Admin, cluster::volumes::confirm_key)
}

fn container_routes(table: RouteTable) -> RouteTable {
    table
        .on(GET, "/containers/json", Here, View, list::get)
        .on(POST, "/containers/create", Here, Deploy, control::create)
        .on(POST, "/containers/prune", Here, Admin, control::prune)
        .on(POST, "/shoal/containers/stop", Here, Admin, control::halt_all)
        .on(POST, "/containers/{}/start", Here, Deploy, control::start)
        .on(POST, "/containers/{}/restart", Here, Deploy, control::restart)
        .on(POST, "/containers/{}/pause", Here, Deploy, control::pause)
        .on(POST, "/containers/{}/unpause", Here, Deploy, control::unpause)
        .on(POST, "/containers/{}/rename", Here, Deploy, control::rename)
        .on(POST, "/containers/{}/update", Here, Deploy, control::update)
        .on(DELETE, "/containers/{}", Here, Deploy, control::remove)
        .on(POST, "/commit", Here, Admin, container_fs::commit)
        .on(
            GET,
            "/containers/{}/changes",
            Container,
            View,
            (container_fs::changes, remote::forward),
        )
        .on(
            GET,
            "/containers/{}/export",
            Container,
            Deploy,
            (container_fs::export, remote::forward),
        )
        .on(GET, "/containers/{}/json", Container, View, (inspect::get, remote::inspect))
        .on(GET, "/containers/{}/logs", Container, View, (output::get, remote::forward))
        .on(GET, "/containers/{}/top", Container, View, (top::top, remote::forward))
        .on(GET, "/containers/{}/stats", Container, View, (stats::stats, remote::forward))
        .on(POST, "/containers/{}/wait", Container, View, (control::wait, remote::forward))
        .on(GET, "/containers/{}/archive", Container, Deploy, (archive::copy_out, remote::forward))
        .on(PUT, "/containers/{}/archive", Container, Deploy, (archive::copy_in, remote::forward))
        .on(POST, "/containers/{}/kill", Container, Deploy, (control::kill, remote::forward))
        .on(POST, "/containers/{}/stop", Container, Deploy, (control::stop, remote::forward))
        .on(POST, "/containers/{}/attach", Container, Deploy, (attach::streams, remote::forward))
        .on(GET, "/containers/{}/attach/ws", Here, Deploy, attach::websocket)
        .on(
            POST,
            "/containers/{}/resize",
            Container,
            Deploy,
            (exec::resize_container, remote::forward),
        )
        .on(POST, "/containers/{}/exec", Container, Deploy, (exec::create, remote::forward))
        .on(POST, "/exec/{}/start", Container, Deploy, (exec::start, remote::forward))
        .on(POST, "/exec/{}/resize", Container, Deploy, (exec::resize, remote::forward))
        .on(GET, "/exec/{}/json", Container, View, (exec::get, remote::forward))
}

const GET: Method = Method::GET;
const POST: Method = Method::POST;
const PUT: Method = Method::PUT;
const DELETE: Method = Method::DELETE;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use types::Permission;

    use super::*;
    use crate::router::RouteScope;

    #[test]
    fn every_route_is_unique_and_reachable() {
        let table = table();
        let mut seen = BTreeSet::new();
        for row in table.rows() {
            assert!(seen.insert((row.method.as_str().to_owned(), row.pattern)), "{}", row.pattern);
            let path = row.pattern.replace("{}", "reg.local:5000/a/b:1");
            let found = table.find(&row.method, &path).expect(&path);
            assert_eq!(found.route.pattern, row.pattern);
        }
    }

    /// `Lab::settle` takes a 404 for a release build, so it wouldn't notice a new name.
    #[test]
    fn only_debug_builds_have_the_route_that_the_harness_waits_on() {
        assert_eq!(table().find(&GET, "/debug/settled").is_some(), cfg!(debug_assertions));
    }

    #[test]
    fn every_route_has_a_permission_and_the_handlers_for_its_scope() {
        for row in table().rows() {
            let handlers = (row.local.is_some(), row.leader.is_some());
            let expected = match row.scope {
                RouteScope::Here | RouteScope::Node => (true, false),
                RouteScope::Read | RouteScope::Leader | RouteScope::Write => (false, true),
                RouteScope::Both | RouteScope::Container | RouteScope::Relay => (true, true),
            };
            assert_eq!(handlers, expected, "{}", row.pattern);
            assert_eq!(
                row.permission == Permission::Open,
                row.pattern == "/_ping" || row.pattern.starts_with(cluster::sign_in::ROOT),
                "{}",
                row.pattern
            );
            let changes = row.scope == RouteScope::Write || row.method == Method::DELETE;
            assert!(!changes || row.permission >= Permission::Deploy, "{}", row.pattern);
        }
    }
}
