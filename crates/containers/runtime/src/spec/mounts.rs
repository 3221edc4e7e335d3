//! Builds a container's mounts: Docker's defaults, bind mounts, volumes, tmpfs and image mounts.
//!
//! They are sorted by the depth of their targets. A mount that the service configures overrides a
//! default at the same path.

use std::path::{Component, Path, PathBuf};

use interfaces::runtime::{ContainerConfig, RuntimeError};
use interfaces::runtime_errors::{invalid, io_failed, refused};
use shim::launch::{ImageMount, InnerDirectory, SharedSource, VolumeSetup};
use shim::oci::Mount as OciMount;
use shim::secrets;
use types::{BindOptions, FileReference, Mount, MountKind, TmpfsOptions, VolumeOptions};

use super::docker_paths::{exists_on_host, substitute};
use crate::kernel;

/// Finds the volumes and images that mounts refer to.
pub(crate) trait MountSources {
    /// Returns a volume's name and directory, and creates it if necessary. Without a name, it
    /// creates an anonymous volume.
    fn volume(
        &self,
        name: Option<&str>,
        options: &VolumeOptions,
    ) -> Result<(String, PathBuf), RuntimeError>;
    /// Returns the layers of an image.
    fn image(&self, reference: &str) -> Result<Vec<String>, RuntimeError>;
    /// Returns the path of this node's API socket.
    fn api_socket(&self) -> PathBuf;
    fn data_dir(&self) -> PathBuf;
}

/// The mounts that a service configures, with the volumes and images that they use.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct MountPlan {
    pub(crate) mounts: Vec<OciMount>,
    pub(crate) volumes: Vec<VolumeSetup>,
    pub(crate) inner_directories: Vec<InnerDirectory>,
    pub(crate) images: Vec<ImageMount>,
    pub(crate) shared: Vec<SharedSource>,
    /// The named volumes. `anonymous` lists those that are released with the container.
    pub(crate) named: Vec<String>,
    pub(crate) anonymous: Vec<String>,
    /// Each mount of a volume, after that volume's name.
    pub(crate) volume_uses: Vec<(String, Mount)>,
    /// The propagation of the container's root. If it is empty, no mount reaches the host.
    pub(super) propagation: String,
}

impl MountPlan {
    /// Plans the mounts that the user has configured.
    pub(crate) fn new(
        config: &ContainerConfig,
        dir: &Path,
        sources: &dyn MountSources,
    ) -> Result<Self, RuntimeError> {
        let mut wanted = Self::default();
        for mount in &config.spec.mounts {
            wanted.add(mount, dir, sources)?;
        }
        Ok(wanted)
    }

    /// Adds an anonymous volume: the one with this name, or else a new one.
    pub(crate) fn add_anonymous(
        &mut self,
        target: &Path,
        name: Option<&str>,
        dir: &Path,
        sources: &dyn MountSources,
    ) -> Result<(), RuntimeError> {
        let source = name.unwrap_or_default().to_owned();
        let target = target.display().to_string();
        self.add(&Mount { source, target, ..Mount::default() }, dir, sources)?;
        self.anonymous.extend(name.and_then(|_| self.named.pop()));
        Ok(())
    }

    pub(crate) fn add_tmpfs(&mut self, target: &Path, options: Vec<String>) {
        self.push("tmpfs", "tmpfs".into(), target.to_owned(), options, false);
    }

    fn add(
        &mut self,
        mount: &Mount,
        dir: &Path,
        sources: &dyn MountSources,
    ) -> Result<(), RuntimeError> {
        let target = clean_path(Path::new(&mount.target));
        let at = dir.join("mounts").join(self.mounts.len().to_string());
        let (source, mut options) = match mount.kind {
            MountKind::Bind => self.bind(mount, &at, sources)?,
            MountKind::Volume => self.volume(mount, &at, sources)?,
            // The agent replaces these with bind mounts or devices.
            MountKind::Cluster => return Err(invalid("--mount", "type cluster needs a service")),
            MountKind::Tmpfs => {
                let options =
                    tmpfs_options(mount.tmpfs.as_ref().unwrap_or(&TmpfsOptions::default()));
                self.push("tmpfs", "tmpfs".into(), target, options, mount.read_only);
                return Ok(());
            }
            MountKind::Image => {
                let layers = sources.image(&mount.source)?;
                let subpath = mount.image.as_ref().map(|image| image.subpath.clone());
                let subpath = PathBuf::from(subpath.unwrap_or_default());
                self.images.push(ImageMount {
                    layers,
                    at: at.clone(),
                    subpath,
                    follows_absolute_links: false,
                });
                // A single layer is bound from the data directory, which may be mounted `noexec`.
                (at.display().to_string(), split_options("rbind,rprivate,ro,exec"))
            }
        };
        if mount.read_only {
            options.push(read_only(mount.bind.as_ref())?.to_owned());
        }
        self.push("bind", source, target, options, false);
        Ok(())
    }

    fn push(
        &mut self,
        kind: &str,
        source: String,
        destination: PathBuf,
        mut options: Vec<String>,
        read_only: bool,
    ) {
        options.extend(read_only.then(|| "ro".to_owned()));
        self.mounts.push(OciMount { kind: kind.into(), source, destination, options });
    }

    fn bind(
        &mut self,
        mount: &Mount,
        at: &Path,
        sources: &dyn MountSources,
    ) -> Result<(String, Vec<String>), RuntimeError> {
        let none = BindOptions::default();
        let options = mount.bind.as_ref().unwrap_or(&none);
        let shown = match exists_on_host(&mount.source) {
            true => Vec::new(),
            false => substitute(&mount.source, sources),
        };
        let source = shown.first().map_or(Path::new(&mount.source), |shown| &shown.source);
        if options.create_mountpoint && !source.exists() {
            std::fs::create_dir_all(source)
                .map_err(io_failed("cannot create the source of a bind mount", source))?;
        }
        if !source.exists() {
            let problem = format!(
                "invalid mount config for type \"bind\": bind source path does not exist: {}",
                mount.source
            );
            return Err(invalid("--mount", problem));
        }
        let propagation = match options.propagation.as_str() {
            // Mounts that the host adds later would arrive writable. Standalone containers accept
            // that, as in Docker, and have their propagation set when they are created.
            "" if mount.read_only => "rprivate",
            "" => default_propagation(&mount.source, options, &sources.data_dir()),
            word => word,
        };
        if propagation.ends_with("shared") {
            self.propagation = "rshared".into();
        } else if propagation.ends_with("slave") && self.propagation.is_empty() {
            self.propagation = "rslave".into();
        }
        let mut path = source.display().to_string();
        if propagation.ends_with("shared") {
            check_shared(source)?;
            self.shared.push(SharedSource { source: source.to_owned(), at: at.to_owned() });
            path = at.display().to_string();
        }
        for inside in shown.iter().skip(1) {
            let target = Path::new(&mount.target).join(inside.subpath);
            let read_only = inside.read_only || mount.read_only;
            let source = inside.source.display().to_string();
            self.push("bind", source, target, split_options("rbind,rprivate"), read_only);
        }
        let bind = if options.non_recursive { "bind" } else { "rbind" };
        Ok((path, vec![bind.to_owned(), propagation.to_owned()]))
    }

    fn volume(
        &mut self,
        mount: &Mount,
        at: &Path,
        sources: &dyn MountSources,
    ) -> Result<(String, Vec<String>), RuntimeError> {
        let options = mount.volume.clone().unwrap_or_default();
        let name = Some(mount.source.as_str()).filter(|name| !name.is_empty());
        let (named, path) = sources.volume(name, &options)?;
        self.volume_uses.push((named.clone(), mount.clone()));
        let list = if name.is_some() { &mut self.named } else { &mut self.anonymous };
        list.push(named);
        let in_dir = !options.subpath.is_empty();
        let mut source = path.display().to_string();
        let fill = !options.no_copy;
        if fill || in_dir {
            self.volumes.push(VolumeSetup {
                path,
                fill,
                target: clean_path(Path::new(&mount.target)),
                subpath: PathBuf::from(&options.subpath),
                at: if in_dir { at.to_owned() } else { PathBuf::new() },
            });
        }
        if in_dir {
            source = at.display().to_string();
        }
        Ok((source, split_options("rbind,rprivate")))
    }
}

/// Returns the propagation of a bind mount that doesn't set one. A mount of the data directory
/// follows the host's unmounts, or it would keep the file systems of removed containers busy.
#[must_use]
pub fn default_propagation(source: &str, options: &BindOptions, data_dir: &Path) -> &'static str {
    let overlaps = data_dir.starts_with(source) || Path::new(source).starts_with(data_dir);
    // With a recursively read-only mount, one that the host adds later would arrive writable.
    if overlaps && !options.read_only_force_recursive { "rslave" } else { "rprivate" }
}

/// Nothing propagates to a host mount that is private, although the container would look healthy.
fn check_shared(source: &Path) -> Result<(), RuntimeError> {
    let mount = kernel::mount_of(source).map_err(io_failed("cannot inspect a mount", source))?;
    if mount.is_shared {
        return Ok(());
    }
    let source = source.display();
    let point = mount.point.display();
    let problem = format!(
        "path {source} is mounted on {point} but it is not a shared mount: run `mount \
         --make-shared {point}`"
    );
    Err(invalid("bind-propagation", problem))
}

fn split_options(text: &str) -> Vec<String> {
    text.split(',').map(str::to_owned).collect()
}

/// The mount is recursively read-only if the kernel supports that.
fn read_only(bind: Option<&BindOptions>) -> Result<&'static str, RuntimeError> {
    let none = BindOptions::default();
    let options = bind.unwrap_or(&none);
    let can = kernel::supports_recursive_readonly();
    if options.read_only_force_recursive && !can {
        let problem = "recursive read-only mounts require Linux 5.12 or later";
        return Err(refused("cannot mount read-only", problem));
    }
    Ok(if can && !options.read_only_non_recursive { "rro" } else { "ro" })
}

fn tmpfs_options(tmpfs: &TmpfsOptions) -> Vec<String> {
    let mut options = split_options("noexec,nosuid,nodev");
    options.push(format!("mode={:o}", if tmpfs.mode == 0 { 0o1777 } else { tmpfs.mode }));
    options.extend((tmpfs.size_bytes > 0).then(|| format!("size={}", tmpfs.size_bytes)));
    options.extend(tmpfs.options.iter().map(|pair| pair.join("=")));
    options
}

/// Returns all mounts of a container.
pub(crate) fn all_mounts(
    config: &ContainerConfig,
    dir: &Path,
    wanted: &MountPlan,
) -> Vec<OciMount> {
    let spec = &config.spec;
    let mut all: Vec<OciMount> = FILESYSTEMS.iter().map(filesystem).collect();
    let shared = Path::new(SHARED_MEMORY);
    if spec.host.ipc_mode == "none" {
        all.retain(|mount| mount.destination != shared);
    }
    let foreign = match spec.host.ipc_mode.as_str() {
        "host" => Some(SHARED_MEMORY.to_owned()),
        mode => {
            mode.starts_with("container:").then(|| dir.join(shim::files::SHM).display().to_string())
        }
    };
    for mount in &mut all {
        if spec.host.privileged && mount.destination.starts_with("/sys") {
            mount.options.retain(|word| word != "ro");
        }
        if spec.host.shm_size > 0 && mount.destination == shared {
            mount.options.retain(|word| !word.starts_with("size="));
            mount.options.push(format!("size={}", spec.host.shm_size));
        }
        if let Some(source) = foreign.as_ref().filter(|_| mount.destination == shared) {
            let options = split_options("rbind,rprivate");
            *mount = OciMount {
                kind: "bind".into(),
                source: source.clone(),
                destination: shared.to_owned(),
                options,
            };
        }
    }
    let source = |name: &str| match name {
        "hostname" => crate::etc_files::hostname_source(dir, &config.id),
        _ => dir.join(name),
    };
    let file = |name: &str| OciMount {
        destination: Path::new("/etc").join(name),
        kind: "bind".into(),
        source: source(name).display().to_string(),
        // As in Docker, these files are read-only if the root is.
        options: split_options(if spec.read_only { "bind,rprivate,ro" } else { "bind,rprivate" }),
    };
    all.extend(images::init_layer::HOST_FILES.map(file));
    all.extend(secret_and_config_mounts(config, dir));
    all.retain(|mount| !wanted.mounts.iter().any(|own| own.destination == mount.destination));
    let mut own = wanted.mounts.clone();
    // A nested mount must come after its parent.
    own.sort_by_key(|mount| mount.destination.components().count());
    // A directory mounted above `/etc/hosts` and similar files must not hide them.
    let (above, others): (Vec<_>, Vec<_>) = own
        .into_iter()
        .partition(|own| all.iter().any(|mount| mount.destination.starts_with(&own.destination)));
    let (kernel, files): (Vec<_>, Vec<_>) = all.into_iter().partition(|mount| mount.kind != "bind");
    [kernel, above, files, others].concat()
}

/// Resolves `..` in a container's path without going above its root, like Go's `filepath.Join`,
/// which Docker uses.
pub(crate) fn clean_path(path: &Path) -> PathBuf {
    let mut clean = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir => drop(clean.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    clean
}

/// Returns the mounts of secrets and configs, in the order in which they are given.
fn secret_and_config_mounts(config: &ContainerConfig, dir: &Path) -> Vec<OciMount> {
    let spec = &config.spec;
    let secrets = spec.secrets.iter().map(|file| (SECRETS, file));
    let all = secrets.chain(spec.configs.iter().map(|file| ("/", file)));
    let mount = |(number, (directory, file)): (usize, (&str, &FileReference))| OciMount {
        // An absolute target replaces the default directory.
        destination: clean_path(&Path::new(directory).join(&file.target)),
        kind: "bind".into(),
        source: secrets::path(dir, number as u32).display().to_string(),
        // It may be a script, so Docker also remounts these without `noexec`
        // (`daemon/container_operations_unix.go`, `remountSecretDir`).
        options: split_options("bind,rprivate,ro,nosuid,nodev"),
    };
    all.enumerate().map(mount).collect()
}

fn filesystem((target, kind, options): &(&str, &str, &str)) -> OciMount {
    let source = if *target == SHARED_MEMORY { "shm" } else { kind };
    let kind = (*kind).to_owned();
    let source = source.to_owned();
    OciMount { destination: target.into(), kind, source, options: split_options(options) }
}

const SECRETS: &str = "/run/secrets";
const SHARED_MEMORY: &str = "/dev/shm";

/// The target, type and options of the file systems that every container has.
const FILESYSTEMS: &[(&str, &str, &str)] = &[
    ("/proc", "proc", "nosuid,noexec,nodev"),
    ("/dev", "tmpfs", "nosuid,strictatime,mode=755,size=65536k"),
    ("/dev/pts", "devpts", "nosuid,noexec,newinstance,ptmxmode=0666,mode=0620,gid=5"),
    ("/sys", "sysfs", "nosuid,noexec,nodev,ro"),
    ("/sys/fs/cgroup", "cgroup", "ro,nosuid,noexec,nodev"),
    ("/dev/mqueue", "mqueue", "nosuid,noexec,nodev"),
    (SHARED_MEMORY, "tmpfs", "nosuid,noexec,nodev,mode=1777,size=65536k"),
];

#[cfg(test)]
pub(super) mod tests {
    use types::{ContainerSpec, SecretOrConfigId};

    use super::*;

    pub(in super::super) struct FakeSources;

    impl MountSources for FakeSources {
        fn volume(
            &self,
            name: Option<&str>,
            _: &VolumeOptions,
        ) -> Result<(String, PathBuf), RuntimeError> {
            let name = name.unwrap_or("own").to_owned();
            let path = Path::new("/v").join(&name);
            Ok((name, path))
        }

        fn image(&self, _: &str) -> Result<Vec<String>, RuntimeError> {
            Ok(vec!["l/1".into()])
        }

        fn api_socket(&self) -> PathBuf {
            "/dev/null".into()
        }

        fn data_dir(&self) -> PathBuf {
            "/d".into()
        }
    }

    #[test]
    fn a_bind_above_or_inside_the_data_directory_follows_the_host() {
        for (source, expected) in
            [("/", "rslave"), ("/data/containers", "rslave"), ("/database", "rprivate")]
        {
            let options = BindOptions::default();
            assert_eq!(default_propagation(source, &options, Path::new("/data")), expected);
        }
    }

    #[test]
    fn targets_cannot_escape_the_root() {
        for (given, want) in [
            ("/run/secrets/../secret", "/run/secret"),
            ("/a/./b//c/", "/a/b/c"),
            ("/../../etc/x", "/etc/x"),
            ("/", "/"),
        ] {
            assert_eq!(clean_path(Path::new(given)), Path::new(want), "{given}");
        }
    }

    #[test]
    fn mounts_are_ordered_by_depth_and_win_over_defaults() {
        let mount = |kind, source: &str, target: &str| Mount {
            kind,
            source: source.into(),
            target: target.into(),
            ..Mount::default()
        };
        let mounts = vec![
            mount(MountKind::Volume, "data", "/srv/deep/er"),
            mount(MountKind::Bind, "/", "/srv"),
            mount(MountKind::Tmpfs, "", "/dev/shm"),
            mount(MountKind::Volume, "etc", "/etc"),
        ];
        let spec = ContainerSpec { mounts, ..ContainerSpec::default() };
        let config = ContainerConfig { spec, ..ContainerConfig::default() };
        let mut wanted = MountPlan::new(&config, Path::new("/c"), &FakeSources).unwrap();
        wanted.add_anonymous("/var/lib/x".as_ref(), None, "/c".as_ref(), &FakeSources).unwrap();
        assert_eq!((wanted.named.len(), wanted.anonymous.len()), (2, 1));
        let all = all_mounts(&config, Path::new("/c"), &wanted);
        let targets: Vec<String> =
            all.iter().map(|mount| mount.destination.display().to_string()).collect();
        assert_eq!(
            targets,
            [
                "/proc",
                "/dev",
                "/dev/pts",
                "/sys",
                "/sys/fs/cgroup",
                "/dev/mqueue",
                "/etc",
                "/etc/resolv.conf",
                "/etc/hostname",
                "/etc/hosts",
                "/srv",
                "/dev/shm",
                "/srv/deep/er",
                "/var/lib/x",
            ]
        );
    }

    #[test]
    fn a_missing_source_is_named_in_the_error() {
        let mounts = vec![Mount {
            kind: MountKind::Bind,
            source: "/no/such".into(),
            target: "/x".into(),
            ..Mount::default()
        }];
        let spec = ContainerSpec { mounts, ..ContainerSpec::default() };
        let config = ContainerConfig { spec, ..ContainerConfig::default() };
        let error = MountPlan::new(&config, Path::new("/c"), &FakeSources).unwrap_err();
        assert!(error.to_string().contains("bind source path does not exist: /no/such"));
    }

    #[test]
    fn mounts_allow_execution_and_honour_read_only() {
        let script = FileReference {
            id: SecretOrConfigId::MIN,
            name: "go".into(),
            target: "/go.sh".into(),
            uid: "0".into(),
            gid: "0".into(),
            mode: 0o755,
            in_place: false,
        };
        for read_only in [false, true] {
            let spec = ContainerSpec {
                configs: vec![script.clone()],
                read_only,
                ..ContainerSpec::default()
            };
            let config = ContainerConfig { spec, ..ContainerConfig::default() };
            let all = all_mounts(&config, Path::new("/c"), &MountPlan::default());
            let has = |target: &str, word: &str| {
                let mount = all.iter().find(|mount| mount.destination == Path::new(target));
                mount.unwrap().options.iter().any(|option| option == word)
            };
            assert!(has("/go.sh", "ro") && !has("/go.sh", "noexec"));
            for name in ["/etc/hosts", "/etc/hostname", "/etc/resolv.conf"] {
                assert_eq!(has(name, "ro"), read_only, "{name}");
            }
        }
    }
}
