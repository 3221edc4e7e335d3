//! Recovers a stack's variables and env files from its running services, so that an edit doesn't
//! need them again. The cluster doesn't store these inputs, but their values are in the specs.
//!
//! The values go from the API to the CLI's standard input, both with the user's own permissions,
//! and never to the browser. A value that is uncertain is left out, and the CLI then asks for it.

mod env_files;
pub(crate) mod template;
#[cfg(test)]
mod tests;
mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use compose::stack::NAMESPACE;
use docker_api::dashboard::{CliRun, OutputSink};
use docker_api::percent_encode;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value as Json, json};
use types::Fault;
use types::labels::{STACK_RULES, STACK_RULES_SWARM};

use self::env_files::KeptFiles;
use crate::commands::SuppliedInputs;
use crate::site::Backend;
use crate::unavailable;

/// The deploy that an edit starts from, as the editor has read it.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct LastDeploy {
    stack: String,
    /// The contents of all its Compose files, by the names that the edited files have.
    files: BTreeMap<String, String>,
    /// The files that were named on the command line, in their order.
    roots: Vec<String>,
    variables: BTreeSet<String>,
    env_files: BTreeSet<String>,
    is_finished: bool,
}

/// A service in the files, with its variables left in place, and the spec that it is running with.
struct DeployedService<'a> {
    written: &'a Json,
    spec: &'a Json,
}

impl LastDeploy {
    /// Adds the deployed values that `inputs` doesn't replace. Returns the variables that the
    /// command's output must not show.
    pub(crate) async fn complete(
        self,
        backend: &Backend,
        inputs: &mut SuppliedInputs,
    ) -> Result<BTreeMap<String, String>, Fault> {
        if self.variables.is_empty() && self.env_files.is_empty() {
            return Ok(BTreeMap::new());
        }
        let Some(model) = self.read_model(backend, &self.files).await? else {
            return Ok(BTreeMap::new());
        };
        let mut running = self.running_services(backend).await?;
        // A service that was rolled back has the values of an earlier deploy.
        running.retain(|it| {
            self.is_finished || !text(&it["UpdateStatus"]["State"]).starts_with("rollback")
        });

        let services = self.pair(&model, &running);
        let mut files = KeptFiles::recover(&services, &self, inputs);
        if files.depends_on_edit() {
            files.check_edit(self.read_model(backend, &inputs.files).await?.as_ref());
        }
        inputs.variables.extend(self.kept_variables(&services, inputs));
        let mut contents = BTreeMap::from_iter(files.into_contents());
        // A rebuilt `.env` would also supply the variables that are too uncertain to keep.
        let is_missing =
            |name: &str| self.variables.contains(name) && !inputs.variables.contains_key(name);
        if !uses_swarm_rules(&services)
            && contents.get(".env").is_some_and(|it| names_in(it).any(is_missing))
        {
            contents.remove(".env");
        }
        inputs.files.extend(contents);

        // A preview also shows the old values of replaced variables. Hiding a value such as `shop`
        // would make every name in the output unreadable.
        let mut hidden = variables::recover(&services, &self.variables);
        hidden.retain(|_, value| {
            !services.iter().any(|it| text(&it.spec["Name"]).contains(&**value))
        });
        Ok(hidden)
    }

    fn kept_variables(
        &self,
        services: &[DeployedService<'_>],
        inputs: &SuppliedInputs,
    ) -> BTreeMap<String, String> {
        // A kept variable would take precedence over the new value in a pasted `.env`.
        let dotenv = inputs.files.get(".env").filter(|_| !uses_swarm_rules(services));
        let pasted = BTreeSet::from_iter(dotenv.into_iter().flat_map(|content| names_in(content)));

        let mut kept = variables::recover(services, &self.variables);
        kept.retain(|name, _| !inputs.variables.contains_key(name) && !pasted.contains(&**name));
        kept
    }

    fn pair<'a>(&self, model: &'a Json, running: &'a [Json]) -> Vec<DeployedService<'a>> {
        let prefix = format!("{}_", self.stack);
        let pair = |service: &'a Json| {
            let spec = &service["Spec"];
            let name = text(&spec["Name"]).strip_prefix(&prefix)?;
            Some(DeployedService { written: model["services"].get(name)?, spec })
        };
        running.iter().filter_map(pair).collect()
    }

    async fn running_services(&self, backend: &Backend) -> Result<Vec<Json>, Fault> {
        let filters = json!({ "label": [format!("{NAMESPACE}={}", self.stack)] });
        let path = format!("/services?filters={}", percent_encode(&filters.to_string()));
        let response = backend.daemon.send(&path, None).await?;
        serde_json::from_slice(response.body()).map_err(unavailable)
    }

    /// Merges the files without replacing their variables, or returns `None` if they are invalid.
    /// The CLI does this, because a manager only parses untrusted YAML in a confined process.
    async fn read_model(
        &self,
        backend: &Backend,
        files: &BTreeMap<String, String>,
    ) -> Result<Option<Json>, Fault> {
        let start = "--supplied-inputs compose --project-name=stack --project-directory=.";
        let mut args: Vec<String> = start.split(' ').map(Into::into).collect();
        args.extend(self.roots.iter().map(|name| format!("--file={name}")));
        args.extend(["config", "--no-interpolate", "--format=json"].map(Into::into));

        let printed = Arc::<Mutex<Vec<u8>>>::default();
        let written = Arc::clone(&printed);
        let stdout: OutputSink = Arc::new(move |bytes: &[u8]| {
            let mut written = written.lock();
            if written.len() < MODEL_BYTES_MAX {
                written.extend(bytes);
            }
        });

        let inputs = SuppliedInputs { files: files.clone(), variables: BTreeMap::new() };
        let stdin = inputs.to_line().into_bytes();
        (backend.runner)(CliRun { args, stdin, stdout, stderr: Arc::new(|_: &[u8]| {}) }).await?;
        Ok(serde_json::from_slice(&printed.lock()).ok())
    }
}

impl<'a> DeployedService<'a> {
    fn container(&self) -> &'a Json {
        &self.spec["TaskTemplate"]["ContainerSpec"]
    }

    fn environment(&self) -> BTreeMap<&'a str, &'a str> {
        items(&self.container()["Env"]).filter_map(|entry| text(entry).split_once('=')).collect()
    }
}

fn names_in(env_file: &str) -> impl Iterator<Item = &str> {
    env_file
        .lines()
        .filter_map(|line| line.split_once(['=', ':'])?.0.split_whitespace().next_back())
}

fn uses_swarm_rules(services: &[DeployedService<'_>]) -> bool {
    services.iter().any(|it| it.spec["Labels"][STACK_RULES] == STACK_RULES_SWARM)
}

fn text(value: &Json) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(list: &Json) -> impl Iterator<Item = &Json> {
    list.as_array().into_iter().flatten()
}

fn entries(map: &Json) -> impl Iterator<Item = (&String, &Json)> {
    map.as_object().into_iter().flatten()
}

/// Stored files have at most 256 KiB, but anchors and indentation make the model larger.
const MODEL_BYTES_MAX: usize = 4 << 20;
