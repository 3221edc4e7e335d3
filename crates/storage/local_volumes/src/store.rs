//! Volumes: folders of this node that outlive containers.
//!
//! Owns: everything below the data directory's `volumes`.
//! Does not know: who mounts them where.
//! Invariant: a volume is there when its record is; a folder without one is a leftover of a
//! creation that did not finish. One that a container has is never removed.

mod exchange;
mod identity;
mod lease;
mod nested;
mod tombstones;
mod writers;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError, Weak};

use interfaces::runtime::RuntimeError;
use serde::{Deserialize, Serialize};
use shim::executor::propagation;
use types::Labels;
use types::last_copy::Permit;

pub use self::identity::DirectoryFault;
use self::identity::DirectoryIdentity;
pub(crate) use self::lease::LeaseState;
pub use self::writers::VolumeWriters;
use crate::events::{Events, RuntimeEvent};
use interfaces::runtime_errors::{invalid, io_failed, refused};
use clock::now_ms;
use crate::tracker::Tracker;

/// One volume, as it was made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    pub(crate) format: u32,
    pub name: String,
    #[serde(default)]
    pub labels: Labels,
    /// Of the driver `local`: `type`, `device` and `o`, as for mount(8).
    #[serde(default)]
    pub options: BTreeMap<String, String>,
    pub created_at_ms: u64,
    /// Made without a name, for one container.
    #[serde(default)]
    pub anonymous: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mark: Option<VolumeMark>,
    /// The reason why its data was put aside under this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<String>,
    /// Recorded together with the mark.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) directory: Option<DirectoryIdentity>,
}

/// Names the volume of the cluster whose data this is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMark {
    pub id: String,
    pub generation: u64,
    /// The job that brought this data, which must not be done twice.
    pub job: Option<u64>,
}

/// The volumes of one node.
#[derive(Debug)]
pub(crate) struct VolumeStore {
    dir: PathBuf,
    turn: Mutex<()>,
    /// Runs while some volume is copied.
    tracker: Mutex<Weak<Tracker>>,
    /// Told when a named volume comes or goes.
    changed: tokio::sync::watch::Sender<()>,
    pub(crate) events: Events,
}

impl VolumeStore {
    pub(crate) fn open(data_dir: &Path) -> Result<Self, RuntimeError> {
        let dir = data_dir.join("volumes");
        fs::create_dir_all(&dir).map_err(io_failed("make the directory of volumes", &dir))?;
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(REMOVED) {
                let _ = safefs::remove(&entry.path());
            }
        }
        Ok(Self {
            dir,
            turn: Mutex::new(()),
            tracker: Mutex::default(),
            changed: Default::default(),
            events: Events::default(),
        })
    }

    fn turn(&self) -> MutexGuard<'_, ()> {
        self.turn.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Where the content of a volume is.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name).join(CONTENT)
    }

    /// The volume whose content is at a path.
    pub(crate) fn name_of(&self, path: &Path) -> Option<String> {
        let mut parts = path.strip_prefix(&self.dir).ok()?.components();
        let name = parts.next()?.as_os_str().to_string_lossy().into_owned();
        (parts.next()?.as_os_str() == CONTENT).then_some(name)
    }

    pub(crate) fn find(&self, name: &str) -> Result<Option<Volume>, RuntimeError> {
        if types::check_volume_name("name", name).is_err() {
            return Ok(None);
        }
        let path = self.dir.join(name).join(RECORD);
        let found = read_record(&path).map_err(io_failed("read a volume's record", &path))?;
        // The folder's name counts: a crash may come between its change and that of the record.
        Ok(found.map(|volume: Volume| match volume.name == name {
            true => volume,
            false => volume.into_kept(name, "was replaced"),
        }))
    }

    pub(crate) fn list(&self) -> Result<Vec<Volume>, RuntimeError> {
        let entries = fs::read_dir(&self.dir).map_err(io_failed("list volumes", &self.dir))?;
        let names = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
        let mut names: Vec<String> = names.collect();
        names.sort();
        names.iter().filter_map(|name| self.find(name).transpose()).collect()
    }

    /// The volume of that name, made when there is none; one that is there must be as asked for.
    pub(crate) fn take(&self, wanted: &Volume) -> Result<Volume, RuntimeError> {
        types::check_volume_name("name", &wanted.name)
            .map_err(|fault| invalid("name", fault.message))?;
        check_options(&wanted.options)?;
        let turn = self.turn();
        if let Some(known) = self.find(&wanted.name)? {
            if !wanted.options.is_empty() && wanted.options != known.options {
                let name = &wanted.name;
                let problem = format!("volume {name} exists with other options: remove it first");
                return Err(refused("create the volume", problem));
            }
            return Ok(known);
        }
        let dir = self.dir.join(&wanted.name);
        let is_empty = || fs::read_dir(dir.join(CONTENT)).is_ok_and(|mut all| all.next().is_none());
        if dir.join(RECORD).exists() && wanted.options.is_empty() && is_empty() {
            // The record may have named a share, in whose place the container would get nothing.
            let problem = format!("{} is damaged: delete it first", dir.join(RECORD).display());
            return Err(refused("create the volume", problem));
        }
        let volume = Volume { format: FORMAT, created_at_ms: now_ms(), ..wanted.clone() };
        let made = || -> io::Result<()> {
            fs::create_dir_all(dir.join(CONTENT))?;
            safefs::write_record(&dir.join(RECORD), &volume)
        };
        made().map_err(io_failed("create the volume", &dir))?;
        drop(turn);
        self.changed.send_if_modified(|()| !volume.anonymous);
        self.events.tell(|| RuntimeEvent::VolumeCreated(volume.name.clone()));
        Ok(volume)
    }

    /// Mounts what its options name, unless it is mounted.
    pub(crate) fn mount(&self, volume: &Volume) -> Result<(), RuntimeError> {
        if volume.options.is_empty() {
            return Ok(());
        }
        let _turn = self.turn();
        let path = self.path(&volume.name);
        if is_mounted(&path) {
            return Ok(());
        }
        let option = |name: &str| volume.options.get(name).map_or("", String::as_str);
        let (kind, device) = (option("type"), option("device"));
        let words: Vec<String> =
            option("o").split(',').filter(|word| !word.is_empty()).map(str::to_owned).collect();
        let words = with_addresses(kind, device, words)
            .map_err(io_failed("find a server's address", &path))?;
        mount_all(&path, kind, device, &words).map_err(|error| {
            let problem =
                format!("volume {}: {device} on {}: {error}", volume.name, path.display());
            refused("mount a volume", problem)
        })
    }

    /// Mounts those of these volumes that need it.
    pub(crate) fn mount_named(&self, names: &[String]) -> Result<(), RuntimeError> {
        names.iter().try_for_each(|name| self.find(name)?.map_or(Ok(()), |one| self.mount(&one)))
    }

    /// Takes back such a mount; nobody has the volume any more. A disk that a user has mounted on
    /// a plain volume stays, or the next container would start with the empty mount point.
    pub(crate) fn unmount(&self, name: &str) {
        if self.find(name).is_ok_and(|found| found.is_some_and(|one| !one.options.is_empty())) {
            self.detach(name);
        }
    }

    fn detach(&self, name: &str) {
        let path = self.path(name);
        if is_mounted(&path)
            && let Err(error) = nix::mount::umount2(&path, nix::mount::MntFlags::MNT_DETACH)
        {
            tracing::warn!(volume = name, %error, "a volume stays mounted");
        }
    }

    /// Removes a volume with all that it holds. The caller has seen to it that nobody has it.
    pub(crate) fn remove(&self, name: &str, _: Permit) -> Result<(), RuntimeError> {
        self.detach(name);
        let turn = self.turn();
        let dir = self.dir.join(name);
        if is_mounted(&self.path(name)) {
            // Else the files of a server would be removed with it.
            return Err(refused("remove the volume", format!("{name} is still mounted")));
        }
        let known = self.find(name).ok().flatten();
        let is_named = known.as_ref().is_some_and(|volume| !volume.anonymous);
        // A full disk may refuse the tombstone, and must not refuse the removal.
        if let Some(mark) = known.and_then(|volume| volume.mark)
            && let Err(error) = self.add_tombstone(&mark.id)
        {
            tracing::warn!(volume = name, %error, "the removal is not recorded: a copy stays");
        }
        // First the record: what is left after a crash counts as none.
        let failed = io_failed("remove the volume", &dir);
        fs::remove_file(dir.join(RECORD)).map_err(&failed)?;
        // A failover must not wait while a large folder is deleted. A full disk may refuse this.
        let aside = self.dir.join(format!("{REMOVED}{}", crate::create::random_name()));
        let turn = fs::rename(&dir, &aside).is_err().then_some(turn);
        safefs::remove(&if turn.is_some() { dir } else { aside }).map_err(failed)?;
        drop(turn);
        self.changed.send_if_modified(|()| is_named);
        self.events.tell(|| RuntimeEvent::VolumeRemoved(name.to_owned()));
        Ok(())
    }
}

/// A damaged record counts as none, so that it affects only its own volume. The files stay, and
/// belong to the volume again when it is created anew.
fn read_record(path: &Path) -> io::Result<Option<Volume>> {
    use io::ErrorKind::{InvalidData, UnexpectedEof};
    match safefs::read_record(path) {
        Err(error) if matches!(error.kind(), InvalidData | UnexpectedEof) => Ok(None),
        read => read,
    }
}

fn check_options(options: &BTreeMap<String, String>) -> Result<(), RuntimeError> {
    if let Some(key) = options.keys().find(|key| !["type", "device", "o"].contains(&key.as_str())) {
        return Err(invalid("--opt", format!("invalid option: \"{key}\"")));
    }
    if !options.is_empty() && !options.contains_key("device") {
        return Err(invalid("--opt", "missing device in volume options"));
    }
    if !options.is_empty() && !options.contains_key("type") {
        return Err(invalid("--opt", "missing type in volume options: nfs, cifs, tmpfs or none"));
    }
    Ok(())
}

/// The kernel's file systems of the network take addresses only. Of CIFS the name may stand in the
/// device alone, as docker takes it (moby, `daemon/volume/local/local_unix.go`, `getMountOptions`).
fn with_addresses(kind: &str, device: &str, words: Vec<String>) -> io::Result<Vec<String>> {
    let is_cifs = matches!(kind, "cifs" | "smb3");
    let names_server = |word: &String| word.starts_with("addr=") || word.starts_with("ip=");
    let mut all = words.into_iter().map(with_address).collect::<io::Result<Vec<String>>>()?;
    if is_cifs && !all.iter().any(names_server) {
        let server = device.trim_start_matches(['/', '\\']).split(['/', '\\']).next();
        let server = server.filter(|server| !server.is_empty()).ok_or_else(|| {
            io::Error::other(format!("device {device} is not like //server/share"))
        })?;
        all.push(with_address(format!("addr={server}"))?);
    }
    Ok(all)
}

fn with_address(word: String) -> io::Result<String> {
    let Some(host) = word.strip_prefix("addr=") else { return Ok(word) };
    if host.parse::<std::net::IpAddr>().is_ok() {
        return Ok(word);
    }
    let mut found = (host, 0).to_socket_addrs()?;
    let address = found.next().ok_or_else(|| io::Error::other(format!("{host} has no address")))?;
    Ok(format!("addr={}", address.ip()))
}

/// Mounts with all that the words say. A first bind takes no other flags (mount(2)), and none takes
/// a propagation: each needs a call of its own, as mount(8) makes them.
fn mount_all(path: &Path, kind: &str, device: &str, words: &[String]) -> io::Result<()> {
    let propagations = words.iter().filter_map(|word| propagation(word));
    let others: Vec<String> =
        words.iter().filter(|word| propagation(word).is_none()).cloned().collect();
    shim::executor::mount_at(path, kind, device, &others)?;
    let finish = || -> io::Result<()> {
        let is_bind = |word: &String| matches!(word.as_str(), "bind" | "rbind");
        if others.iter().any(is_bind) && !others.iter().all(is_bind) {
            let again = others.iter().filter(|word| *word != "rbind").cloned();
            let again: Vec<String> = again.chain(["remount", "bind"].map(str::to_owned)).collect();
            shim::executor::mount_at(path, "none", device, &again)?;
        }
        for flags in propagations {
            nix::mount::mount(None::<&str>, path, None::<&str>, flags, None::<&str>)?;
        }
        Ok(())
    };
    finish().inspect_err(|_| {
        let _ = nix::mount::umount2(path, nix::mount::MntFlags::MNT_DETACH);
    })
}

fn is_mounted(path: &Path) -> bool {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    // The kernel writes blanks in paths as octal numbers.
    let written = path.display().to_string().replace('\\', r"\134").replace(' ', r"\040");
    let written = written.replace('\t', r"\011").replace('\n', r"\012");
    table.lines().filter_map(|line| line.split(' ').nth(4)).any(|target| target == written)
}

const FORMAT: u32 = 1;
const RECORD: &str = "volume.json";
/// Begins the name of a folder that is being deleted, as that of no volume does.
const REMOVED: &str = ".removed-";
const CONTENT: &str = "_data";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_made_once_and_removed_whole() {
        let dir = tempfile::tempdir().unwrap();
        let store = VolumeStore::open(dir.path()).unwrap();
        let wanted = Volume { name: "data".into(), ..Volume::default() };
        let made = store.take(&wanted).unwrap();
        fs::write(store.path("data").join("file"), "x").unwrap();
        assert_eq!(store.take(&wanted).unwrap(), made);
        assert_eq!(store.list().unwrap(), [made]);
        fs::create_dir(dir.path().join("volumes/half")).unwrap();
        assert_eq!(store.list().unwrap().len(), 1, "what has no record is none");
        store.remove("data", Permit::named_by_user()).unwrap();
        assert!(store.list().unwrap().is_empty() && !store.path("data").exists());
        assert_eq!(store.find("../../etc").unwrap(), None);
    }

    #[test]
    fn a_damaged_record_hides_only_its_own_volume_and_loses_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let store = VolumeStore::open(dir.path()).unwrap();
        let named = |name: &str| Volume { name: name.into(), ..Volume::default() };
        for name in ["empty", "full", "sound"] {
            store.take(&named(name)).unwrap();
        }
        fs::write(store.path("full").join("file"), "x").unwrap();
        for (name, text) in [("empty", ""), ("full", "{]")] {
            fs::write(store.dir.join(name).join(RECORD), text).unwrap();
        }
        assert_eq!(store.list().unwrap().len(), 1);
        assert!(store.take(&named("empty")).unwrap_err().to_string().contains("is damaged"));
        store.take(&named("full")).unwrap();
        assert!(store.path("full").join("file").exists());
    }

    #[test]
    fn a_recorded_volume_of_format_1_is_read() {
        let text = r#"{"format":1,"name":"d","labels":{"a":"b"},"options":{},"created_at_ms":5}"#;
        let volume: Volume = serde_json::from_str(text).unwrap();
        assert_eq!((volume.name.as_str(), volume.created_at_ms), ("d", 5));
    }

    #[test]
    fn options_name_what_is_missing() {
        let options = |pairs: &[(&str, &str)]| {
            let pairs = pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
            check_options(&pairs.collect()).map_err(|error| error.to_string())
        };
        assert_eq!(options(&[]), Ok(()));
        assert_eq!(options(&[("type", "tmpfs"), ("device", "tmpfs")]), Ok(()));
        assert!(options(&[("type", "tmpfs")]).unwrap_err().contains("missing device"));
        assert!(options(&[("size", "5")]).unwrap_err().contains("invalid option"));
    }

    #[test]
    fn a_server_is_named_by_its_address() {
        for (kind, device, words, expected) in [
            ("nfs", ":/x", "addr=127.0.0.1,soft", "addr=127.0.0.1,soft"),
            ("nfs", "host:/x", "soft", "soft"),
            ("cifs", "//localhost/share", "username=me", "username=me,addr=127.0.0.1"),
            ("cifs", "//127.0.0.2/share", "", "addr=127.0.0.2"),
            ("cifs", "//elsewhere/share", "addr=127.0.0.3", "addr=127.0.0.3"),
        ] {
            let words = words.split(',').filter(|word| !word.is_empty()).map(str::to_owned);
            let found = with_addresses(kind, device, words.collect()).unwrap().join(",");
            assert_eq!(found.replace("::1", "127.0.0.1"), expected, "{device}");
        }
        assert!(with_addresses("cifs", "//", Vec::new()).is_err());
    }
}
