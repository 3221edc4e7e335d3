//! Holds the secrets and configs that the managers have sent, and renders a task's files from them.
//!
//! Their content is never written to disk or logged, and is dropped once no task needs it.

use std::collections::BTreeMap;
use std::sync::Arc;

use interfaces::runtime::{MountedDataFile, RegistryAuth};
use template::{Quotes, Scope};
use tokio::sync::watch;
use types::{ContainerSpec, DataContent, DataId, DataKind, Fault, FileReference, ServiceId};
use wire::v1;

/// One secret or config.
#[derive(Clone)]
pub(crate) struct HeldDataFile {
    version: u64,
    name: String,
    kind: u32,
    content: Arc<DataContent>,
    is_template: bool,
}

/// All secrets and configs on this node. Clones share the content.
pub(crate) type DataFiles = Arc<BTreeMap<DataId, HeldDataFile>>;

/// Applies a manager's update. A full one replaces everything.
pub(crate) fn take(known: &watch::Sender<DataFiles>, message: v1::DataFiles) {
    let mut data_files = (**known.borrow()).clone();
    if message.full {
        data_files.clear();
    }
    for id in message.removed.iter().filter_map(|id| DataId::from_bytes(id)) {
        data_files.remove(&id);
    }
    for item in message.items {
        let Some(id) = DataId::from_bytes(&item.id) else { continue };
        let content = Arc::new(DataContent(item.data.into()));
        let is_template = item.template == "golang";
        let (version, name, kind) = (item.version, item.name, item.kind);
        data_files.insert(id, HeldDataFile { version, name, kind, content, is_template });
    }
    known.send_replace(Arc::new(data_files));
}

/// The login that a service's tasks pull with; `None`: they need none, or it has not come yet.
pub(crate) fn login(service: ServiceId, data_files: &DataFiles) -> Option<RegistryAuth> {
    let found = data_files.get(&DataId(service.0)).filter(|found| found.kind == wire::LOGIN)?;
    RegistryAuth::read(&found.content.0)
}

/// The files of a task, each with the version of its content.
pub(crate) type TaskDataFiles = Vec<(u64, MountedDataFile)>;

/// `None`: some have not come yet.
///
/// # Errors
/// When a template among them cannot be filled in.
pub(crate) fn files(
    spec: &ContainerSpec,
    scope: &Scope,
    data_files: &DataFiles,
) -> Result<Option<TaskDataFiles>, Fault> {
    let mut files = Vec::new();
    for (number, wanted) in spec.files().enumerate() {
        let Some(found) = data_files.get(&wanted.id) else { return Ok(None) };
        let content = match found.is_template {
            true => Arc::new(DataContent(fill(wanted, found, spec, scope, data_files)?)),
            false => Arc::clone(&found.content),
        };
        let id = |text: &str| text.parse().unwrap_or_default();
        let (uid, gid, mode) = (id(&wanted.uid), id(&wanted.gid), wanted.mode);
        let file = MountedDataFile { number: number as u32, uid, gid, mode, content };
        files.push((found.version, file));
    }
    Ok(Some(files))
}

fn fill(
    wanted: &FileReference,
    found: &HeldDataFile,
    spec: &ContainerSpec,
    scope: &Scope,
    data_files: &DataFiles,
) -> Result<Vec<u8>, Fault> {
    let wrong = |problem: String| {
        let message = format!("{}: template not filled in: {problem}", wanted.name);
        Fault::invalid("--template-driver", message)
    };
    let text = std::str::from_utf8(&found.content.0).map_err(|_| wrong("not UTF-8".into()))?;
    let of = |kind: DataKind| {
        // As docker's: by the name of its file in the container.
        let named = spec.files().filter_map(|file| Some((file, data_files.get(&file.id)?)));
        let named = named.filter(move |(_, data)| data.kind == kind as u32);
        named.flat_map(|(file, data)| {
            [(file.target.clone(), text_of(data)), (data.name.clone(), text_of(data))]
        })
    };
    let env = spec.env.iter().filter_map(|entry| entry.split_once('='));
    let quotes = Quotes {
        secrets: of(DataKind::Secret).collect(),
        configs: of(DataKind::Config).collect(),
        env: env.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
    };
    scope.expand_content(text, quotes).map(String::into_bytes).map_err(wrong)
}

fn text_of(data: &HeldDataFile) -> String {
    String::from_utf8_lossy(&data.content.0).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(
        id: DataId,
        kind: DataKind,
        name: &str,
        text: &str,
        template: &str,
    ) -> v1::DataFileItem {
        v1::DataFileItem {
            id: wire::bytes_of(id.0),
            version: 3,
            name: name.into(),
            kind: kind as u32,
            data: text.as_bytes().to_vec().into(),
            template: template.into(),
        }
    }

    fn reference(id: DataId, name: &str) -> FileReference {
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
    fn a_task_gets_its_files_once_all_have_come() {
        let known = watch::Sender::new(DataFiles::default());
        let (secret, config) = (DataId::MIN, DataId::MAX);
        let spec = ContainerSpec {
            secrets: vec![reference(secret, "key")],
            configs: vec![reference(config, "app.conf")],
            ..ContainerSpec::default()
        };
        let files = |known: &watch::Sender<DataFiles>| {
            super::files(&spec, &Scope::sample(), &known.borrow()).unwrap()
        };
        let first = v1::DataFiles {
            full: true,
            items: vec![item(secret, DataKind::Secret, "key", "s3cret", "")],
            ..v1::DataFiles::default()
        };
        take(&known, first);
        assert!(files(&known).is_none(), "one is missing");
        let text = "pass={{secret \"key\"}} on {{.Task.Slot}}";
        let items = vec![item(config, DataKind::Config, "app.conf", text, "golang")];
        take(&known, v1::DataFiles { items, ..v1::DataFiles::default() });
        let all = files(&known).unwrap();
        let texts: Vec<&[u8]> = all.iter().map(|(_, file)| file.content.0.as_slice()).collect();
        assert_eq!(texts, [b"s3cret".as_slice(), b"pass=s3cret on 1"]);
        assert_eq!((all[0].1.uid, all[0].1.gid, all[0].1.mode), (5, 6, 0o400));
        let removed = vec![wire::bytes_of(secret.0)];
        take(&known, v1::DataFiles { removed, ..v1::DataFiles::default() });
        assert!(files(&known).is_none());
    }
}
