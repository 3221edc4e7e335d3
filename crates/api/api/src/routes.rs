//! Every route of the HTTP API: its method, path, scope, required permission and handler. Workers
//! and managers use the same table.

pub(crate) mod cluster;
pub(crate) mod node;
pub(crate) mod survey;

use cluster::{check, containers as remote, data_files, explain, logs, nodes, services, settings};
use cluster::{networks as shared, overview, restore, tasks};
use http::Method;
use node::containers::{attach, commands, inspect, list, logs as output};
use node::{archive, builds, stats, top};
use node::{events, images, layers, membership, networks, space, system, volumes};
use types::Right::{Admin, Deploy, Open, View};

use crate::router::At::{Both, Container, Here, Leader, Node, Read, Write};
use crate::router::Table;

pub(crate) use node::exec;
pub(crate) use node::networks::for_services;
pub(crate) use node::{fault, finish};

/// The first matching route wins.
pub(crate) fn table() -> Table {
    of_containers(of_cluster(of_node(of_survival(Table::default()))))
}

fn of_node(table: Table) -> Table {
    table
        .on(GET, "/_ping", Here, Open, system::ping)
        .on(GET, "/version", Here, View, system::version)
        .on(GET, "/info", Here, View, system::info)
        .on(GET, "/events", Here, View, events::follow)
        .on(GET, "/shoal/node/usage", Node, View, survey::node_usage)
        .on(GET, "/shoal/node/volumes", Node, View, survey::node_volumes)
        .on(POST, "/auth", Here, View, system::auth)
        .on(GET, "/system/df", Here, View, space::disk_usage)
        .on(GET, "/plugins", Here, View, system::no_plugins)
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
        .on(POST, "/images/create", Here, Admin, images::pull)
        .on(POST, "/images/load", Here, Admin, images::load)
        .on(POST, "/images/prune", Here, Admin, images::prune)
        .on(GET, "/images/get", Here, Admin, images::save)
        .on(GET, "/images/{}/get", Here, Admin, images::save)
        .on(GET, "/images/{}/json", Here, View, images::get)
        .on(GET, "/images/{}/history", Here, View, images::history)
        .on(GET, "/images/search", Here, View, node::registry::search)
        .on(POST, "/images/{}/push", Here, Admin, node::registry::push)
        .on(POST, "/images/{}/tag", Here, Admin, images::tag)
        .on(DELETE, "/images/{}", Here, Admin, images::remove)
        .on(GET, "/shoal/images/{}/json", Here, View, node::sharing::get)
        .on(GET, "/distribution/{}/json", Here, View, images::distribution)
}

fn of_cluster(table: Table) -> Table {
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
        .on(GET, "/services", Read, View, services::list)
        .on(POST, "/services/create", Write, Deploy, services::create)
        .on(GET, "/services/{}/logs", Leader, View, logs::of_service)
        .on(GET, "/services/{}", Read, View, services::get)
        .on(POST, "/services/{}/update", Write, Deploy, services::update)
        .on(DELETE, "/services/{}", Write, Deploy, services::remove)
        .on(POST, "/shoal/services/{}/rebalance", Write, Deploy, services::rebalance)
        .on(GET, "/tasks", Read, View, tasks::list)
        .on(GET, "/tasks/{}/logs", Leader, View, logs::of_task)
        .on(GET, "/tasks/{}", Read, View, tasks::get)
        .on(GET, "/shoal/logs", Leader, View, logs::of_several)
        .on(GET, "/shoal/overview", Read, View, overview::cluster)
        .on(GET, "/shoal/overview/tasks", Read, View, overview::tasks)
        .on(GET, "/shoal/overview/volumes", Leader, View, survey::volumes)
        .on(GET, "/shoal/usage", Leader, View, survey::usage)
        .on(GET, "/shoal/explain/service/{}", Leader, View, explain::service)
        .on(GET, "/shoal/explain/task/{}", Leader, View, explain::task)
        .on(GET, "/shoal/explain/node/{}", Leader, View, explain::node)
        .on(GET, "/secrets", Read, View, data_files::secrets::list)
        .on(POST, "/secrets/create", Write, Deploy, data_files::secrets::create)
        .on(GET, "/secrets/{}", Read, View, data_files::secrets::get)
        .on(POST, "/secrets/{}/update", Write, Deploy, data_files::secrets::update)
        .on(POST, "/shoal/secrets/{}/compare", Write, Deploy, data_files::secrets::compare)
        .on(DELETE, "/secrets/{}", Write, Deploy, data_files::secrets::remove)
        .on(GET, "/configs", Read, View, data_files::configs::list)
        .on(POST, "/configs/create", Write, Deploy, data_files::configs::create)
        .on(GET, "/configs/{}", Read, View, data_files::configs::get)
        .on(POST, "/configs/{}/update", Write, Deploy, data_files::configs::update)
        .on(POST, "/shoal/configs/{}/compare", Write, Deploy, data_files::configs::compare)
        .on(DELETE, "/configs/{}", Write, Deploy, data_files::configs::remove)
        .on(GET, "/shoal/networks/check", Leader, View, check::paths)
}

fn of_survival(table: Table) -> Table {
    table
        .on(POST, "/shoal/swarm/backup", Write, Admin, restore::backup)
        .on(GET, "/shoal/swarm/backup/schedule", Read, View, restore::schedule_status)
        .on(POST, "/shoal/swarm/backup/schedule", Write, Admin, restore::schedule)
        .on(DELETE, "/shoal/swarm/backup/schedule", Write, Admin, restore::unschedule)
        .on(POST, "/shoal/swarm/restore", Here, Admin, restore::restore)
        .on(POST, "/shoal/swarm/rejoin", Here, Admin, restore::rejoin)
        .on(GET, "/shoal/swarm/unknown", Leader, View, restore::unknown)
        .on(GET, "/shoal/swarm/unknown/{}", Leader, View, restore::templates)
        .on(POST, "/shoal/swarm/unknown/{}/adopt", Write, Deploy, restore::adopt)
        .on(DELETE, "/shoal/swarm/unknown/{}", Write, Deploy, restore::remove)
        .on(GET, "/shoal/volumes", Leader, View, cluster::volumes::list)
        .on(POST, "/shoal/volumes/{}/move", Write, Deploy, cluster::volumes::relocate)
        .on(POST, "/shoal/volumes/{}/start", Write, Admin, cluster::volumes::start)
        .on(POST, "/shoal/volumes/{}/use", Write, Admin, cluster::volumes::use_kept)
        .on(POST, "/shoal/volumes/{}/backup", Write, Deploy, cluster::volumes::backup)
        .on(POST, "/shoal/volumes/{}/cancel", Write, Deploy, cluster::volumes::cancel)
        .on(POST, "/shoal/volumes/{}/verify", Write, Deploy, cluster::volumes::verify)
        .on(POST, "/shoal/volumes/{}/restore", Write, Admin, cluster::volumes::restore)
        .on(GET, "/shoal/volumes/{}/backups", Leader, View, cluster::volumes::backups)
        .on(
            GET,
            "/shoal/node/backups/{}",
            crate::router::At::Node,
            View,
            cluster::volumes::backups_here,
        )
        .on(GET, "/shoal/backup-key", Read, Admin, cluster::volumes::key)
}

fn of_containers(table: Table) -> Table {
    table
        .on(GET, "/containers/json", Here, View, list::get)
        .on(POST, "/containers/create", Here, Deploy, commands::create)
        .on(POST, "/containers/prune", Here, Admin, commands::prune)
        .on(POST, "/shoal/containers/stop", Here, Admin, commands::halt_all)
        .on(POST, "/containers/{}/start", Here, Deploy, commands::start)
        .on(POST, "/containers/{}/restart", Here, Deploy, commands::restart)
        .on(POST, "/containers/{}/pause", Here, Deploy, commands::pause)
        .on(POST, "/containers/{}/unpause", Here, Deploy, commands::unpause)
        .on(POST, "/containers/{}/rename", Here, Deploy, commands::rename)
        .on(POST, "/containers/{}/update", Here, Deploy, commands::update)
        .on(DELETE, "/containers/{}", Here, Deploy, commands::remove)
        .on(POST, "/commit", Here, Admin, layers::commit)
        .on(GET, "/containers/{}/changes", Container, View, (layers::changes, remote::forward))
        .on(GET, "/containers/{}/export", Container, Deploy, (layers::export, remote::forward))
        .on(GET, "/containers/{}/json", Container, View, (inspect::get, remote::inspect))
        .on(GET, "/containers/{}/logs", Container, View, (output::get, remote::forward))
        .on(GET, "/containers/{}/top", Container, View, (top::top, remote::forward))
        .on(GET, "/containers/{}/stats", Container, View, (stats::stats, remote::forward))
        .on(POST, "/containers/{}/wait", Container, View, (commands::wait, remote::forward))
        .on(GET, "/containers/{}/archive", Container, Deploy, (archive::copy_out, remote::forward))
        .on(PUT, "/containers/{}/archive", Container, Deploy, (archive::copy_in, remote::forward))
        .on(POST, "/containers/{}/kill", Container, Deploy, (commands::kill, remote::forward))
        .on(POST, "/containers/{}/stop", Container, Deploy, (commands::stop, remote::forward))
        .on(POST, "/containers/{}/attach", Container, Deploy, (attach::streams, remote::forward))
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

    use types::Right;

    use super::*;
    use crate::router::At;

    #[test]
    fn no_path_stands_twice_and_each_is_reached() {
        let table = table();
        let mut seen = BTreeSet::new();
        for row in table.rows() {
            assert!(seen.insert((row.method.as_str().to_owned(), row.pattern)), "{}", row.pattern);
            let path = row.pattern.replace("{}", "reg.local:5000/a/b:1");
            let found = table.find(&row.method, &path).expect(&path);
            assert_eq!(found.row.pattern, row.pattern);
        }
    }

    #[test]
    fn each_row_names_a_right_and_has_the_handlers_of_who_answers() {
        for row in table().rows() {
            let handlers = (row.here.is_some(), row.leader.is_some());
            let expected = match row.at {
                At::Here | At::Node => (true, false),
                At::Read | At::Leader | At::Write => (false, true),
                At::Both | At::Container => (true, true),
            };
            assert_eq!(handlers, expected, "{}", row.pattern);
            assert_eq!(row.right == Right::Open, row.pattern == "/_ping", "{}", row.pattern);
            let changes = row.at == At::Write || row.method == Method::DELETE;
            assert!(!changes || row.right >= Right::Deploy, "{}", row.pattern);
        }
    }
}
