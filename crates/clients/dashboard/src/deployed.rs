//! Recovers a stack's variables and env files from its last deploy's specs, so that an edit
//! doesn't need them again. The cluster doesn't store these inputs themselves.
//!
//! The values go from the API to the CLI's standard input, both with the user's own permissions,
//! and never to the browser. A value that is uncertain is left out, and the CLI then asks for it.

mod env_files;
pub(crate) mod template;
#[cfg(test)]
mod tests;
mod uses;
mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use docker_api::dashboard::{CliRun, OutputSink};
use docker_api::object::{DeployedSpecs, StackFiles};
use docker_api::percent_encode;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value as Json, json};
use types::labels::{STACK_RULES, STACK_RULES_SWARM};
use types::{ErrorCode, Fault};

use self::env_files::KeptFiles;
use self::uses::VariableUses;
use crate::commands::SuppliedInputs;
use crate::site::Backend;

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
    /// A secret or config has changed since, so its variable's value would undo that.
    #[serde(skip)]
    has_changed_files: bool,
}

/// A service in the files, with its variables left in place, and a spec that it became.
struct DeployedService<'a> {
    written: &'a Json,
    spec: &'a Json,
}

impl LastDeploy {
    /// Adds the deployed values that `inputs` doesn't replace. Returns the variables that the
    /// command's output must not show.
    pub(crate) async fn complete(
        mut self,
        backend: &Backend,
        inputs: &mut SuppliedInputs,
    ) -> Result<BTreeMap<String, String>, Fault> {
        if self.variables.is_empty() && self.env_files.is_empty() {
            return Ok(BTreeMap::new());
        }
        let Some(model) = read_model(backend, &self.files, &self.roots).await? else {
            return Ok(BTreeMap::new());
        };
        let deployed = self.deployed_specs(backend).await?;
        let [specs, earlier_specs] = [&deployed.specs, &deployed.earlier_specs]
            .map(|specs| Vec::from_iter(specs.iter().map(|spec| json!(spec))));
        let earlier_model = match earlier_specs.is_empty() {
            true => Json::Null,
            false => self.earlier_model(backend).await?.unwrap_or_default(),
        };
        let mut services = self.pair(&model, &specs);
        services.extend(self.pair(&earlier_model, &earlier_specs));

        let edited = read_model(backend, &inputs.files, &self.roots).await?;
        self.has_changed_files = deployed.has_changed_files;
        Ok(self.add_kept(&services, edited.as_ref(), inputs))
    }

    /// `edited` is the model of the files in `inputs`, if they are valid.
    fn add_kept(
        &self,
        services: &[DeployedService<'_>],
        edited: Option<&Json>,
        inputs: &mut SuppliedInputs,
    ) -> BTreeMap<String, String> {
        let mut files = KeptFiles::recover(services, self, inputs);
        files.check_edit(edited);
        let mut contents = BTreeMap::from_iter(files.into_contents());

        let pasted_files = inputs.files.iter().filter(|(name, _)| !self.files.contains_key(*name));
        let uses = match edited {
            Some(model) => VariableUses::of(model, pasted_files.map(|(_, text)| text.as_str())),
            None => VariableUses::everywhere(&self.variables),
        };
        let reads_dotenv = !uses_swarm_rules(services);
        let recovered = variables::recover(services, &self.variables);
        // A kept variable would take precedence over the new value in a pasted `.env`.
        let dotenv = inputs.files.get(".env").filter(|_| reads_dotenv);
        let pasted = BTreeSet::from_iter(dotenv.into_iter().flat_map(|content| names_in(content)));
        for (name, value) in &recovered {
            let is_uncertain = !value.is_exact && uses.verbatim.contains(name)
                || self.has_changed_files && uses.in_files.contains(name);
            if !pasted.contains(&**name) && !is_uncertain {
                inputs.variables.entry(name.clone()).or_insert_with(|| value.text.clone());
            }
        }

        // A rebuilt `.env` would also supply the variables that are too uncertain to keep.
        let is_missing = |name: &str| {
            self.variables.contains(name)
                && uses.all.contains(name)
                && !inputs.variables.contains_key(name)
        };
        if reads_dotenv && contents.get(".env").is_some_and(|it| names_in(it).any(is_missing)) {
            contents.remove(".env");
        }
        inputs.files.extend(contents);

        // A preview also shows the old values of replaced variables. Hiding a value such as `shop`
        // would make every name in the output unreadable.
        let is_in_name =
            |value: &str| services.iter().any(|it| text(&it.spec["Name"]).contains(value));
        let values = recovered.into_iter().map(|(name, value)| (name, value.text));
        values.filter(|(_, value)| !is_in_name(value)).collect()
    }

    fn pair<'a>(&self, model: &'a Json, specs: &'a [Json]) -> Vec<DeployedService<'a>> {
        let prefix = format!("{}_", self.stack);
        let pair = |spec: &'a Json| {
            let name = text(&spec["Name"]).strip_prefix(&prefix)?;
            // A deploy without the service's profile leaves it with older values.
            let written = model["services"].get(name).filter(|it| it["profiles"].is_null())?;
            Some(DeployedService { written, spec })
        };
        specs.iter().filter_map(pair).collect()
    }

    /// A leader of an older release doesn't know them, and the CLI then asks for the values.
    async fn deployed_specs(&self, backend: &Backend) -> Result<DeployedSpecs, Fault> {
        let path = format!("/shoal/stacks/{}/specs", percent_encode(&self.stack));
        match backend.daemon.send(&path, None).await {
            Err(fault) if fault.code == ErrorCode::NotFound => Ok(DeployedSpecs::default()),
            response => Ok(docker_api::decode_json(response?.body())?),
        }
    }

    /// Returns the model of the deploy before this one.
    async fn earlier_model(&self, backend: &Backend) -> Result<Option<Json>, Fault> {
        let path = format!("/shoal/stacks/{}/source?previous=1", percent_encode(&self.stack));
        let response = backend.daemon.send(&path, None).await?;
        let StackFiles { source, is_finished, .. } = docker_api::decode_json(response.body())?;
        if !is_finished {
            return Ok(None);
        }

        let roots = source.files.iter().filter(|file| !file.is_included);
        let roots = Vec::from_iter(roots.map(|file| file.name.clone()));
        let files = source.files.into_iter().map(|file| (file.name, file.content.0));
        read_model(backend, &files.collect(), &roots).await
    }
}

/// Merges the files without replacing their variables, or returns `None` if they are invalid.
/// The CLI does this, because a manager only parses untrusted YAML in a confined process.
async fn read_model(
    backend: &Backend,
    files: &BTreeMap<String, String>,
    roots: &[String],
) -> Result<Option<Json>, Fault> {
    let start = "--supplied-inputs compose --project-name=stack --project-directory=.";
    let mut args: Vec<String> = start.split(' ').map(Into::into).collect();
    args.extend(roots.iter().map(|name| format!("--file={name}")));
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
