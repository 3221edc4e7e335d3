//! Describes where a container's mounts are, and how a path in the container relates to them.

use std::path::{Path, PathBuf};

use local_volumes::{MountedDirectory, Overlap};
use shim::files;
use shim::launch::{LaunchRecord, SharedSource, VolumeSetup};
use shim::oci::{Mount, OciConfig};
use types::writable_data::DataName;

use crate::Inner;
use crate::spec::MountPlan;

/// The mounts of one container.
#[derive(Debug, Default)]
pub(super) struct Layout {
    mounts: Vec<PlacedMount>,
    /// The values of variables such as `PGDATA` and `DATA_DIR`. Only [`Self::read`] knows them.
    data_directories: Vec<PathBuf>,
}

#[derive(Debug)]
pub(super) struct PlacedMount {
    pub(super) target: PathBuf,
    pub(super) content: Content,
}

#[derive(Debug)]
pub(super) enum Content {
    /// A writable volume or host directory that outlives the task.
    Data(MountedDirectory),
    /// A writable directory that goes with the task, such as an anonymous volume.
    Scratch(MountedDirectory),
    /// A writable tmpfs, with its options.
    Memory(Vec<String>),
    /// Something read-only, or one of the files that Shoal provides.
    Fixed,
}

/// The mounts that the shim stages in the container's directory before it mounts them.
struct Staged<'a> {
    dir: &'a Path,
    volumes: &'a [VolumeSetup],
    shared: &'a [SharedSource],
}

impl Layout {
    pub(super) fn of_plan(inner: &Inner, dir: &Path, plan: &MountPlan) -> Self {
        Self::new(
            inner,
            &plan.mounts,
            &Staged { dir, volumes: &plan.volumes, shared: &plan.shared },
        )
    }

    /// Reads the mounts of a container that has been created.
    pub(super) fn read(inner: &Inner, dir: &Path) -> Option<Self> {
        let config: OciConfig = safefs::read_record(&dir.join(files::SPEC)).ok()??;
        let launch: LaunchRecord = safefs::read_record(&dir.join(files::LAUNCH)).ok()??;
        let staged = Staged { dir, volumes: &launch.more.volumes, shared: &launch.more.shared };
        let variables = config.process.env.iter().filter_map(|it| it.split_once('='));
        let values = variables.filter(|(name, _)| name.contains("DATA")).map(|(_, value)| value);
        let data_directories = values.map(PathBuf::from).collect();
        Some(Self { data_directories, ..Self::new(inner, &config.mounts, &staged) })
    }

    fn new(inner: &Inner, mounts: &[Mount], staged: &Staged<'_>) -> Self {
        let place = |mount: &Mount| PlacedMount {
            target: mount.destination.clone(),
            content: content_of(inner, mount, staged),
        };
        Self { mounts: mounts.iter().map(place).collect(), data_directories: Vec::new() }
    }

    /// Returns the target of the volume whose files are in `root`.
    pub(super) fn target_of(&self, root: &Path) -> Option<&Path> {
        let has_root = |mount: &&PlacedMount| match &mount.content {
            Content::Scratch(directory) => directory.root == root,
            _ => false,
        };
        self.mounts.iter().find(has_root).map(|mount| mount.target.as_path())
    }

    pub(super) fn at(&self, path: &Path) -> Option<&PlacedMount> {
        self.mounts.iter().find(|mount| mount.target == path)
    }

    /// `true` if the mount at `target` is the innermost one of a data directory.
    pub(super) fn has_data_directory(&self, target: &Path) -> bool {
        self.data_directories.iter().any(|path| {
            let innermost = path.ancestors().find(|ancestor| self.at(ancestor).is_some());
            innermost == Some(target)
        })
    }

    /// Returns the innermost mount above `path`, and the rest of the path.
    pub(super) fn above<'a>(&self, path: &'a Path) -> Option<(&PlacedMount, &'a Path)> {
        let mount = path.ancestors().skip(1).find_map(|ancestor| self.at(ancestor))?;
        Some((mount, path.strip_prefix(&mount.target).ok()?))
    }

    /// Returns the mounts below `path`, each with its target relative to it.
    pub(super) fn below<'a>(
        &'a self,
        path: &'a Path,
    ) -> impl Iterator<Item = (&'a PlacedMount, &'a Path)> {
        let others = self.mounts.iter().filter(move |mount| mount.target != path);
        others.filter_map(move |mount| Some((mount, mount.target.strip_prefix(path).ok()?)))
    }

    /// Returns the user's data that a volume at `path` would be inside of, or around.
    pub(super) fn overlap(&self, path: &Path) -> Option<Overlap> {
        if let Some((PlacedMount { content: Content::Data(outer), .. }, rest)) = self.above(path) {
            let subpath = outer.subpath.join(rest);
            return Some(Overlap::Inside(MountedDirectory { root: outer.root.clone(), subpath }));
        }

        let inner = self.below(path).filter_map(|(mount, _)| match &mount.content {
            Content::Data(directory) => Some(directory.clone()),
            _ => None,
        });
        Some(inner.collect::<Vec<_>>()).filter(|all| !all.is_empty()).map(Overlap::Around)
    }
}

fn content_of(inner: &Inner, mount: &Mount, staged: &Staged<'_>) -> Content {
    if mount.options.iter().any(|option| option == "ro" || option == "rro") {
        return Content::Fixed;
    }
    if mount.kind == "tmpfs" {
        return Content::Memory(mount.options.clone());
    }
    let directory = staged.resolve(Path::new(&mount.source)).filter(|_| mount.kind == "bind");
    let Some(directory) = directory else { return Content::Fixed };

    let volume =
        inner.volumes.name_of(&directory.root).and_then(|it| inner.volumes.find(&it).ok()?);
    match volume.is_some_and(|it| it.anonymous || DataName::is_memory(&it.options)) {
        true => Content::Scratch(directory),
        false => Content::Data(directory),
    }
}

impl Staged<'_> {
    fn resolve(&self, source: &Path) -> Option<MountedDirectory> {
        let whole = |root: &Path| MountedDirectory { root: root.into(), subpath: PathBuf::new() };
        if !source.starts_with(self.dir) {
            return Some(whole(source));
        }
        let volume = self.volumes.iter().find(|volume| volume.at == source);
        let volume =
            volume.map(|it| MountedDirectory { subpath: it.subpath.clone(), ..whole(&it.path) });
        volume.or_else(|| Some(whole(&self.shared.iter().find(|it| it.at == source)?.source)))
    }
}
