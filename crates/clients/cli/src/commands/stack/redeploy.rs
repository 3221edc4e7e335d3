//! `--keep-missing`: deploys a stack's files away from their original environment and directory,
//! without losing any value that came from there.

use std::collections::BTreeSet;

use compose::{Project, YamlNode, YamlValue};
use serde_json::Value as Json;
use types::stack::StackSource;

use super::lost_variables::unset_variables;
use super::record::{self, relative_name};
use super::{plan, stack_filter};
use crate::client::Daemon;
use crate::error::CliError;

/// Keeps the deployed secrets and configs whose content is missing, and fails with a list of
/// everything else that is.
pub(super) async fn keep_missing(
    daemon: &mut Daemon,
    project: &mut Project,
) -> Result<(), CliError> {
    let stored = record::files(daemon, &project.name, false).await?;
    let mut missing = BTreeSet::new();
    // The services may still have the values of the deploy before one that has failed.
    if stored.as_ref().is_some_and(|stored| !stored.is_finished)
        && let Some(earlier) = record::files(daemon, &project.name, true).await?
    {
        missing.extend(missing_inputs(project, Some(&earlier.source)));
    }
    let services: Vec<Json> = daemon.list("/services", &stack_filter(&project.name)).await?;
    let source = stored.map(|stored| stored.source);
    let source = source.or_else(|| services.is_empty().then(|| record::source_of(project)));
    missing.extend(missing_inputs(project, source.as_ref()));

    for kind in ["secrets", "configs"] {
        let deployed: Vec<Json> =
            daemon.list(&format!("/{kind}"), &stack_filter(&project.name)).await?;
        let keys: Vec<String> = project.root[kind].keys().map(str::to_owned).collect();
        for key in &keys {
            let node = &project.root[kind][key.as_str()];
            let Some(input) = missing_content(project, node) else { continue };
            if deployed.iter().any(|it| plan::name_of(it) == node["name"].text()) {
                // A deploy refers to an external object without changing it.
                project.root.entry(kind).entry(key).set("external", YamlValue::Bool(true));
            } else {
                missing.insert(node.hide_in(input));
            }
        }
    }
    if missing.is_empty() {
        return Ok(());
    }

    let list = Vec::from_iter(missing).join("\n  ");
    let error =
        CliError::failed(format!("nothing was changed, because the stack needs:\n  {list}"));
    Err(error.hint("supply these, or write their values in the Compose file"))
}

fn missing_content(project: &Project, node: &YamlNode) -> Option<String> {
    let file = node["file"].text();
    let variable = node["environment"].text();
    if !file.is_empty() && crate::compose_files::is_missing(file) {
        return Some(format!("file {}", relative_name(project, file)));
    }
    let is_unset = !variable.is_empty() && !project.environment.contains_key(variable);
    is_unset.then(|| format!("variable {variable}"))
}

/// An optional input is only missing if the last deploy had it, or if that deploy is unknown.
fn missing_inputs(project: &Project, last: Option<&StackSource>) -> BTreeSet<String> {
    let inputs = &project.inputs;
    let mut missing: BTreeSet<_> = inputs.unset_places.iter().map(ToString::to_string).collect();
    missing.extend(inputs.unset.iter().map(|name| format!("variable {name}")));

    let mut optional = unset_variables(project);
    optional.retain(|name| match last {
        Some(last) => last.variables.iter().any(|it| it == name),
        // Anything else may be part of a password, which must not be printed.
        None => !name.contains(char::is_lowercase),
    });
    missing.extend(optional.iter().map(|name| format!("variable {name}")));

    for (path, _) in inputs.env_files.iter().filter(|(_, exists)| !**exists) {
        let name = relative_name(project, path);
        if last.is_none_or(|last| last.env_files.contains(&name)) {
            missing.insert(format!("file {name}"));
        }
    }

    // From another directory, a relative bind mount would get a new, empty source.
    let has_moved = last.is_none_or(|last| last.directory != project.dir);
    for mount in project.services().flat_map(|(_, service)| service["volumes"].items()) {
        let path = mount["source"].text();
        let dotted = format!(".{path}");
        let is_absolute = |text: &String| text.contains(path) && !text.contains(&dotted);
        if path.split('/').any(|part| part == "~") && !project.environment.contains_key("HOME") {
            missing.insert("variable HOME".to_owned());
        } else if has_moved
            && mount["type"].text() == "bind"
            && !inputs.documents.values().any(is_absolute)
        {
            missing.insert(format!("an absolute path for the mount at {}", mount["target"].text()));
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "
services:
  web:
    image: web:${TAG:-latest}
    environment: [KEY, 'A=${PLAIN}', 'B=${NEVER_SET:-1}']
    env_file: [{path: app.env, required: false}]
    volumes: ['./data:/data', '/srv/logs:/logs']
";

    fn load(dir: &str, variables: &[&str]) -> Project {
        let options = compose::LoadOptions {
            files: vec![format!("{dir}/c.yml")],
            environment: variables.iter().map(|it| ((*it).into(), "hunter2".into())).collect(),
            is_stack: true,
            ..Default::default()
        };
        let read = |path: &str| -> Result<Option<Vec<u8>>, String> {
            Ok(match path {
                "/ci/app.env" => Some("C=hunter2".into()),
                _ => path.ends_with("c.yml").then(|| FILE.into()),
            })
        };
        compose::load(&options, &read).unwrap()
    }

    #[test]
    fn a_redeploy_names_every_input_that_only_the_last_deploy_had() {
        let first = load("/ci", &["TAG", "KEY", "PLAIN", "UNRELATED"]);
        let source = record::source_of(&first);
        assert_eq!(source.files[0].content.0, FILE);
        assert!(!serde_json::to_string(&source).unwrap().contains("hunter2"));
        assert!(missing_inputs(&first, Some(&source)).is_empty());

        let missing = Vec::from_iter(missing_inputs(&load("/laptop", &[]), Some(&source)));
        let mount = "an absolute path for the mount at /data";
        assert_eq!(
            missing,
            [mount, "file app.env", "variable KEY", "variable PLAIN", "variable TAG"]
        );
    }
}
