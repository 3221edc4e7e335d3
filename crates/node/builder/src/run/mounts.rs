//! Prepares the bind, cache, secret and SSH mounts of a RUN step.
//!
//! Cache mounts are locked in the order of their keys, so two steps cannot deadlock. A writable
//! mount of a context or a layer gets a copy.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use dockerfile::plan::{Mount, MountKind, Ownership, Selection};
use interfaces::runtime::MountedSecretOrConfig;
use runtime::build::{BuildStepConfig, BuildStepSource};
use types::{FileReference, ImageOptions, SensitiveBytes, TmpfsOptions};

use super::AgentSocket;
use crate::copy::duplicate;
use crate::solver::Solver;
use crate::tree::{Tree, set_ownership};
use crate::{Result, blocking, key_of};

pub(super) struct Mounts<'a> {
    solver: &'a Solver<'a>,
    pub(super) config: BuildStepConfig,
    /// Sources that must outlive the step's processes.
    pub(super) held: Vec<Box<dyn Send + Sync>>,
    pub(super) secrets: Vec<Bytes>,
}

impl<'a> Mounts<'a> {
    pub(super) async fn prepare(
        solver: &'a Solver<'a>,
        config: BuildStepConfig,
        all: &[Mount],
    ) -> Result<Self> {
        let mut mounts = Self { solver, config, held: Vec::new(), secrets: Vec::new() };
        let mut caches = BTreeMap::new();
        for mount in all {
            match &mount.kind {
                MountKind::Bind(source) => mounts.bind(mount, source).await?,
                MountKind::Cache { id, sharing, ownership, seed } => {
                    let key = key_of(&(
                        id,
                        ownership,
                        seed,
                        seed.as_ref().map(|seed| solver.definition_key(seed.step)),
                    ));
                    caches
                        .entry(key)
                        .or_insert((Vec::new(), id, *sharing, *ownership, seed))
                        .0
                        .push(mount);
                }
                MountKind::Tmpfs { size_bytes } => {
                    let options = TmpfsOptions {
                        size_bytes: *size_bytes,
                        mode: 0,
                        options: vec![vec!["exec".into()]],
                    };
                    mounts.push(mount, types::MountKind::Tmpfs, String::new()).tmpfs =
                        Some(options);
                }
                MountKind::Secret { id, env, required, file } => {
                    match solver.build.secret(id).await? {
                        Some(value) if value.len() <= SECRET_BYTES_MAX => {
                            mounts.secret(mount, value, env.as_deref(), *file)
                        }
                        Some(_) => {
                            return Err(format!(
                                "secret {id} is larger than {SECRET_BYTES_MAX} bytes"
                            )
                            .into());
                        }
                        None if *required => return Err(format!("secret {id}: not found").into()),
                        None => {
                            let empty = env.iter().map(|name| format!("{name}="));
                            mounts.config.container.spec.env.extend(empty);
                        }
                    }
                }
                MountKind::Ssh { id, required, ownership } => {
                    if !mounts.agent(mount, id, *ownership).await? && *required {
                        return Err(format!("unset ssh forward key {id}").into());
                    }
                }
            }
        }
        for (key, (users, id, sharing, ownership, seed)) in caches {
            let dir = solver.build.cache().mount(&key, id, sharing).await?;
            mounts.fill_cache(&dir, ownership, seed.as_ref()).await?;
            users
                .iter()
                .for_each(|mount| mounts.push_path(mount, &dir.root.join(CONTENT), dir.clone()));
        }
        Ok(mounts)
    }

    fn push(&mut self, mount: &Mount, kind: types::MountKind, source: String) -> &mut types::Mount {
        let Mount { target, read_only, .. } = mount.clone();
        self.config.container.spec.mounts.push_mut(types::Mount {
            kind,
            source,
            target,
            read_only,
            ..<_>::default()
        })
    }

    fn push_path(&mut self, mount: &Mount, path: &Path, owner: impl Send + Sync + 'static) {
        self.push(mount, types::MountKind::Bind, path.display().to_string());
        self.held.push(Box::new(owner));
    }

    async fn bind(&mut self, mount: &Mount, source: &Selection) -> Result<()> {
        let tree = self.solver.tree(source.step).await?;
        let layers = self.solver.stack(source.step).await.snapshot.clone();
        let path = tree.locate(&source.path)?;
        if !mount.read_only {
            let copy = self.copy_of(source).await?;
            self.push_path(mount, &copy.root.join(CONTENT), copy);
        } else if layers.layers().is_empty() {
            self.push_path(mount, &path, tree);
        } else {
            let key = self.config.sources.len().to_string();
            self.config
                .sources
                .insert(key.clone(), BuildStepSource { layers, is_directory: path.is_dir() });
            self.push(mount, types::MountKind::Image, key).image =
                Some(ImageOptions { subpath: source.path.clone() });
        }
        Ok(())
    }

    async fn copy_of(&self, source: &Selection) -> Result<Tree> {
        let tree = self.solver.tree(source.step).await?;
        let source = source.clone();
        let copy = Tree::scratch(self.solver.build.runtime())?;
        let room_bytes = self.solver.build.runtime().images().free_bytes();
        blocking(move || duplicate(&copy, CONTENT, &tree, &source, room_bytes).map(|()| copy)).await
    }

    /// Fills a new cache mount with its initial content, atomically.
    async fn fill_cache(
        &self,
        dir: &Tree,
        ownership: Ownership,
        seed: Option<&Selection>,
    ) -> Result<()> {
        use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
        let path = dir.root.join(CONTENT);
        if path.exists() {
            return Ok(());
        }
        let draft = if let Some(seed) = seed {
            self.copy_of(seed).await?
        } else {
            Tree::scratch(self.solver.build.runtime())?
        };
        let created = draft.root.join(CONTENT);
        if seed.is_none() {
            std::fs::create_dir(&created).and_then(|()| set_ownership(&created, ownership))?;
        }
        match renameat2(AT_FDCWD, &created, AT_FDCWD, &path, RenameFlags::RENAME_NOREPLACE) {
            Ok(()) | Err(nix::Error::EEXIST) => Ok(()),
            Err(error) => Err(std::io::Error::from(error).into()),
        }
    }

    /// Returns `false` if the client offers no such agent.
    async fn agent(&mut self, mount: &Mount, id: &str, ownership: Ownership) -> Result<bool> {
        // The first agent sets the variable, unless the image already does.
        self.config.container.spec.env.insert(0, format!("SSH_AUTH_SOCK={}", mount.target));
        let socket = AgentSocket::open(self.solver.build, id, ownership).await?;
        Ok(socket.map(|socket| self.push_path(mount, &socket.path(), socket)).is_some())
    }

    fn secret(&mut self, mount: &Mount, value: Bytes, env: Option<&str>, file: Option<Ownership>) {
        let spec = &mut self.config.container.spec;
        spec.env.extend(env.map(|name| format!("{name}={}", String::from_utf8_lossy(&value))));
        if let Some(Ownership { uid, gid, mode }) = file {
            let number = spec.secrets.len() as u32;
            let content = Arc::new(SensitiveBytes(value.to_vec()));
            self.config.secrets.push(MountedSecretOrConfig { number, uid, gid, mode, content });
            let id = types::SecretOrConfigId::MIN;
            let (name, uid, gid) = Default::default();
            spec.secrets.push(FileReference {
                id,
                name,
                target: mount.target.clone(),
                uid,
                gid,
                mode,
                in_place: false,
            });
        }
        self.secrets.push(value);
    }
}

/// The name of the mounted file or directory inside a copy, or inside a cache mount's directory.
const CONTENT: &str = "content";
/// BuildKit's limit.
const SECRET_BYTES_MAX: usize = 500 * 1024;
