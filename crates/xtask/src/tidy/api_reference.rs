//! Checks that the API reference describes exactly the `/shoal/` routes in the route table, each
//! with the right permission and serving node.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};

use super::Finding;
use super::links::collect_files;

pub(super) fn check(root: &Path) -> Result<Vec<Finding>> {
    let read = |path: &Path| {
        std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
    };
    let mut pages = Vec::new();
    collect_files(root, &root.join(REFERENCE), &mut pages)?;
    let mut reference = String::new();
    for page in &pages {
        reference.push_str(&read(page)?);
    }

    let problems = differences(&read(&root.join(ROUTE_TABLE))?, &reference);
    Ok(problems.into_iter().map(|text| Finding::whole(Path::new(REFERENCE), text)).collect())
}

fn differences(table: &str, reference: &str) -> Vec<String> {
    let served: BTreeSet<String> = table.split(".on(").skip(1).filter_map(served_route).collect();
    let documented: BTreeSet<String> =
        reference.split("\n## `").skip(1).filter_map(documented_route).collect();
    let missing = served.difference(&documented).map(|route| format!("describe {route}"));
    let stale = documented.difference(&served).map(|route| format!("there is no route {route}"));
    missing.chain(stale).collect()
}

/// Formats the arguments of one `.on(…)` call in the way that the reference starts a section.
fn served_route(call: &str) -> Option<String> {
    let mut arguments = call.split(',').map(str::trim);
    let method = arguments.next()?;
    let path = arguments.next()?.trim_matches('"');
    let server = match arguments.next()?.rsplit("::").next()? {
        "Leader" | "Write" => "the leader",
        "Read" => "any manager",
        _ => "this node",
    };
    let permission = arguments.next()?.to_lowercase();
    path.starts_with("/shoal/")
        .then(|| format!("`{method} {path}` (Permission: {permission}. Served by: {server}.)"))
}

fn documented_route(section: &str) -> Option<String> {
    let (route, rest) = section.split_once('`')?;
    // The reference names each path parameter, and the route table doesn't.
    let segments: Vec<&str> =
        route.split('/').map(|part| if part.starts_with('{') { "{}" } else { part }).collect();
    let summary = rest.trim_start().lines().next().unwrap_or_default();
    Some(format!("`{}` ({summary})", segments.join("/")))
}

const ROUTE_TABLE: &str = "crates/api/api/src/routes.rs";
const REFERENCE: &str = "docs/reference/api";

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = r#"table
        .on(GET, "/nodes", Read, View, nodes::list)
        .on(
            POST,
            "/shoal/volumes/{}/move",
            RouteScope::Write,
            Deploy,
            volumes::relocate,
        )"#;
    const PAGE: &str = "# API\n\n## `POST /shoal/volumes/{name}/move`\n\n\
                        Permission: deploy. Served by: the leader.\n";

    #[test]
    fn a_complete_reference_passes() {
        assert_eq!(differences(TABLE, PAGE), Vec::<String>::new());
    }

    #[test]
    fn missing_removed_and_misdescribed_routes_are_found() {
        assert_eq!(differences(TABLE, "# API\n").len(), 1);
        assert_eq!(differences("", PAGE).len(), 1);
        assert_eq!(differences(TABLE, &PAGE.replace("deploy", "view")).len(), 2);
    }
}
