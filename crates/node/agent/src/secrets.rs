//! Holds the secrets and configs that the managers have sent, and renders a task's files from them.
//!
//! Their content is never written to disk or logged, and is dropped once no task needs it. A value
//! from a secret driver belongs to one task, and arrives under an ID that is derived from it.

use std::collections::BTreeMap;
use std::sync::Arc;

use interfaces::runtime::{MountedSecretOrConfig, RegistryAuth};
use template::{TemplateContext, TemplateSources};
use tokio::sync::watch;
use types::{
    ContainerSpec, Fault, FileReference, SecretOrConfigId, SecretOrConfigKind, SensitiveBytes,
    ServiceId, TaskId,
};
use wire::v1;

/// A secret or a config.
#[derive(Clone)]
pub(crate) struct SecretOrConfig {
    version: u64,
    name: String,
    kind: u32,
    content: Arc<SensitiveBytes>,
    is_template: bool,
    /// Set instead of the content while the secret's driver fails.
    driver_error: Option<Arc<str>>,
}

/// All secrets and configs on this node. Clones share the content.
pub(crate) type SecretsAndConfigs = Arc<BTreeMap<SecretOrConfigId, SecretOrConfig>>;

/// Applies a manager's update. A full one replaces everything.
pub(crate) fn apply_update(known: &watch::Sender<SecretsAndConfigs>, message: v1::DataFiles) {
    let mut data_files = (**known.borrow()).clone();
    if message.full {
        data_files.clear();
    }
    for id in message.removed.iter().filter_map(|id| SecretOrConfigId::from_bytes(id)) {
        data_files.remove(&id);
    }
    for item in message.items {
        let Some(id) = SecretOrConfigId::from_bytes(&item.id) else { continue };
        let content = Arc::new(SensitiveBytes(item.data.into()));
        let is_template = item.template == "golang";
        let version = item.version;
        let name = item.name;
        let kind = item.kind;
        let driver_error = Some(item.driver_error).filter(|it| !it.is_empty()).map(Arc::from);
        let file = SecretOrConfig { version, name, kind, content, is_template, driver_error };
        data_files.insert(id, file);
    }
    known.send_replace(Arc::new(data_files));
}

/// Returns the registry login for a task. `None` if it needs none or none has arrived yet.
/// During a held update, a stable task may have its own login in place of its service's.
pub(crate) fn login(
    task: TaskId,
    service: ServiceId,
    data_files: &SecretsAndConfigs,
) -> Option<RegistryAuth> {
    let found = data_files
        .get(&SecretOrConfigId(task.0))
        .or_else(|| data_files.get(&SecretOrConfigId(service.0)))
        .filter(|found| found.kind == wire::REGISTRY_LOGIN_KIND)?;
    RegistryAuth::from_header(&found.content.0)
}

/// The files of a task, each with the version of its content.
pub(crate) type TaskFiles = Vec<(u64, MountedSecretOrConfig)>;

/// The secrets and configs of one task, by the IDs in its spec.
#[derive(Default)]
pub(crate) struct TaskSources {
    files: BTreeMap<SecretOrConfigId, SecretOrConfig>,
    has_driver_values: bool,
}

impl TaskSources {
    /// Collects those that have arrived.
    pub(crate) fn collect(task: TaskId, spec: &ContainerSpec, known: &SecretsAndConfigs) -> Self {
        let mut sources = Self::default();
        for id in spec.files().map(|file| file.id) {
            let of_driver = known.get(&id.for_task(task));
            sources.has_driver_values |= of_driver.is_some();
            sources.files.extend(of_driver.or_else(|| known.get(&id)).map(|it| (id, it.clone())));
        }
        sources
    }

    /// Adds what is missing from an earlier collection. The leader withdraws a driver's values as
    /// soon as the task stops waiting, which may be long before it starts.
    pub(crate) fn fill_from(&mut self, earlier: &Self) {
        self.has_driver_values |= earlier.has_driver_values;
        for (id, file) in &earlier.files {
            if self.get(*id).is_none() {
                self.files.insert(*id, file.clone());
            }
        }
    }

    pub(crate) fn has_driver_values(&self) -> bool {
        self.has_driver_values
    }

    pub(crate) fn is_complete(&self, spec: &ContainerSpec) -> bool {
        spec.files().all(|file| self.get(file.id).is_some())
    }

    pub(crate) fn driver_error(&self) -> Option<Arc<str>> {
        self.files.values().find_map(|file| file.driver_error.clone())
    }

    fn get(&self, id: SecretOrConfigId) -> Option<&SecretOrConfig> {
        self.files.get(&id).filter(|file| file.driver_error.is_none())
    }
}

/// Returns a task's files, or `None` if some have not arrived yet.
///
/// # Errors
/// When a template among them cannot be filled in.
pub(crate) fn files(
    spec: &ContainerSpec,
    scope: &TemplateContext,
    sources: &TaskSources,
) -> Result<Option<TaskFiles>, Fault> {
    if !sources.is_complete(spec) {
        return Ok(None);
    }
    (0..spec.files().count()).map(|number| file(number, spec, scope, sources)).collect()
}

/// Returns the task's file with this number and its version, or `None` if it has not arrived.
pub(crate) fn file(
    number: usize,
    spec: &ContainerSpec,
    scope: &TemplateContext,
    sources: &TaskSources,
) -> Result<Option<(u64, MountedSecretOrConfig)>, Fault> {
    let Some(wanted) = spec.files().nth(number) else { return Ok(None) };
    let Some(found) = sources.get(wanted.id) else { return Ok(None) };
    let content = match found.is_template {
        true => Arc::new(SensitiveBytes(render(wanted, found, spec, scope, sources)?)),
        false => Arc::clone(&found.content),
    };

    let id = |text: &str| text.parse().unwrap_or_default();
    let uid = id(&wanted.uid);
    let gid = id(&wanted.gid);
    let mode = wanted.mode;
    let file = MountedSecretOrConfig { number: number as u32, uid, gid, mode, content };
    Ok(Some((found.version, file)))
}

fn render(
    wanted: &FileReference,
    found: &SecretOrConfig,
    spec: &ContainerSpec,
    scope: &TemplateContext,
    sources: &TaskSources,
) -> Result<Vec<u8>, Fault> {
    let wrong = |problem: String| {
        // The error is stored and logged, and the template engine quotes its input.
        let hidden = "the details are hidden, because they may quote a value from a secret driver";
        let problem = if sources.has_driver_values { hidden } else { &problem };
        let message = format!("{}: cannot expand the template: {problem}", wanted.name);
        Fault::invalid("--template-driver", message)
    };
    let text = std::str::from_utf8(&found.content.0).map_err(|_| wrong("not UTF-8".into()))?;
    let of = |kind: SecretOrConfigKind| {
        // As in Docker, a template refers to a secret or config by its file name in the container.
        let named = spec.files().filter_map(|file| Some((file, sources.get(file.id)?)));
        let named = named.filter(move |(_, data)| data.kind == kind as u32);
        named.flat_map(|(file, data)| {
            [(file.target.clone(), text_of(data)), (data.name.clone(), text_of(data))]
        })
    };
    let env = spec.env.iter().filter_map(|entry| entry.split_once('='));
    let quotes = TemplateSources {
        secrets: of(SecretOrConfigKind::Secret).collect(),
        configs: of(SecretOrConfigKind::Config).collect(),
        env: env.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
    };
    scope.expand_content(text, quotes).map(String::into_bytes).map_err(wrong)
}

fn text_of(data: &SecretOrConfig) -> String {
    String::from_utf8_lossy(&data.content.0).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(
        id: SecretOrConfigId,
        kind: SecretOrConfigKind,
        name: &str,
        text: &str,
        template: &str,
    ) -> v1::DataFileItem {
        v1::DataFileItem {
            id: wire::id_bytes(id.0),
            version: 3,
            name: name.into(),
            kind: kind as u32,
            data: text.as_bytes().to_vec().into(),
            template: template.into(),
            driver_error: String::new(),
        }
    }

    fn reference(id: SecretOrConfigId, name: &str) -> FileReference {
        FileReference {
            id,
            name: name.into(),
            target: name.into(),
            uid: "5".into(),
            gid: "6".into(),
            mode: 0o400,
            in_place: false,
        }
    }

    #[test]
    fn a_task_gets_its_files_once_all_have_arrived() {
        let known = watch::Sender::new(SecretsAndConfigs::default());
        let secret = SecretOrConfigId::MIN;
        let config = SecretOrConfigId::MAX;
        let spec = ContainerSpec {
            secrets: vec![reference(secret, "key")],
            configs: vec![reference(config, "app.conf")],
            ..ContainerSpec::default()
        };
        let files = |known: &watch::Sender<SecretsAndConfigs>| {
            let sources = TaskSources::collect(TaskId::MIN, &spec, &known.borrow());
            super::files(&spec, &TemplateContext::sample(), &sources).unwrap()
        };
        let first = v1::DataFiles {
            full: true,
            items: vec![item(secret, SecretOrConfigKind::Secret, "key", "s3cret", "")],
            ..v1::DataFiles::default()
        };
        apply_update(&known, first);
        assert!(files(&known).is_none(), "one is missing");
        let text = "pass={{secret \"key\"}} on {{.Task.Slot}}";
        let items = vec![item(config, SecretOrConfigKind::Config, "app.conf", text, "golang")];
        apply_update(&known, v1::DataFiles { items, ..v1::DataFiles::default() });
        let all = files(&known).unwrap();
        let texts: Vec<&[u8]> = all.iter().map(|(_, file)| file.content.0.as_slice()).collect();
        assert_eq!(texts, [b"s3cret".as_slice(), b"pass=s3cret on 1"]);
        assert_eq!((all[0].1.uid, all[0].1.gid, all[0].1.mode), (5, 6, 0o400));
        let removed = vec![wire::id_bytes(secret.0)];
        apply_update(&known, v1::DataFiles { removed, ..v1::DataFiles::default() });
        assert!(files(&known).is_none());
    }
}
