//! Checks that the API reference describes exactly the `/shoal/` routes in the route table, each
//! with its serving node and a token that has its permission.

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
    let served: Vec<Vec<String>> = table.split(".on(").skip(1).filter_map(served_route).collect();
    let documented: BTreeSet<String> =
        reference.split("\n## `").skip(1).filter_map(documented_route).collect();
    let missing = served
        .iter()
        .filter(|forms| !forms.iter().any(|form| documented.contains(form)))
        .map(|forms| format!("describe {}", forms[0]));
    let stale = documented
        .iter()
        .filter(|route| !served.iter().any(|forms| forms.contains(route)))
        .map(|route| format!("there is no route {route}"));
    missing.chain(stale).collect()
}

/// Formats the arguments of one `.on(…)` call in the way that the reference starts a section.
/// A route can need a higher token than its permission, so there is one form for each such token.
fn served_route(call: &str) -> Option<Vec<String>> {
    let mut arguments = call.split(',').map(str::trim);
    let method = arguments.next()?;
    let path = arguments.next()?.trim_matches('"');
    let server = match arguments.next()?.rsplit("::").next()? {
        "Leader" | "Write" => "the leader",
        "Read" => "any manager",
        _ => "this node",
    };
    let permission = arguments.next()?.to_lowercase();
    let form = |token: &str| format!("`{method} {path}` (Token: `{token}`. Served by: {server}.)");
    let lowest = TOKENS.iter().position(|token| *token == permission).unwrap_or(0);
    path.starts_with("/shoal/").then(|| TOKENS[lowest..].iter().copied().map(form).collect())
}

fn documented_route(section: &str) -> Option<String> {
    let (route, rest) = section.split_once('`')?;
    // The reference names each path parameter, and the route table doesn't.
    let segments: Vec<&str> =
        route.split('/').map(|part| if part.starts_with('{') { "{}" } else { part }).collect();
    let summary = rest.trim_start().lines().next().unwrap_or_default();
    let summary = summary.replace(" for all stacks", "");
    Some(format!("`{}` ({summary})", segments.join("/")))
}

const TOKENS: [&str; 4] = ["open", "view", "deploy", "admin"];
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
                        Token: `deploy`. Served by: the leader.\n";

    #[test]
    fn a_complete_reference_passes() {
        assert_eq!(differences(TABLE, PAGE), Vec::<String>::new());
        assert_eq!(differences(TABLE, &PAGE.replace("deploy", "admin")), Vec::<String>::new());
    }

    #[test]
    fn missing_removed_and_misdescribed_routes_are_found() {
        assert_eq!(differences(TABLE, "# API\n").len(), 1);
        assert_eq!(differences("", PAGE).len(), 1);
        assert_eq!(differences(TABLE, &PAGE.replace("deploy", "view")).len(), 2);
    }
}
