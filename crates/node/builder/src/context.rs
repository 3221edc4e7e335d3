//! Fetches build contexts, Dockerfiles, ignore files and downloads, from the client or a URL.
//!
//! All files of a context are owned by root.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, UNIX_EPOCH};

use buildkit::{BuildError, BuildInput, BuildJob, FileFilter, Vertex};
use bytes::Bytes;
use dockerfile::plan::CONTEXT;
use dockerfile::report::DockerfileSource;
use dockerfile::{
    Dockerfile, GitSource, IgnorePatterns, Linter, is_url, parse_ignore_file, redacted,
};
use futures::TryStreamExt;
use futures::stream::BoxStream;
use runtime::build::{is_archive, unpack_archive};
use streams::Watched;
use tokio::io::AsyncWriteExt;

use crate::options::{JobOptions, is_on};
use crate::tree::{Tree, set_mode};
use crate::{Build, Result, blocking};

/// A context that the client sent as one archive.
pub struct UploadedContext(pub(crate) Tree);

impl UploadedContext {
    /// Rejects a Dockerfile that can't be parsed. One that is missing or unreadable is left to the
    /// build, which also looks for it under other names.
    pub(crate) fn check_dockerfile(&self, job: &BuildJob, options: &JobOptions) -> Result<()> {
        let name = Some(job.attr("filename")).filter(|it| !it.is_empty()).unwrap_or("Dockerfile");
        let Ok(Some(bytes)) = self.0.read(name) else { return Ok(()) };
        if bytes.is_empty() {
            return Err(format!("the Dockerfile ({name}) cannot be empty").into());
        }

        let parsed = Dockerfile::parse(
            &base::decode_lossy(&bytes),
            &options.plan.args,
            &mut Linter::default(),
        );
        parsed.map(drop).map_err(|error| redacted(&error.message).into())
    }
}

pub(crate) struct Contexts<'a> {
    build: Build<'a>,
    named: &'a BTreeMap<String, String>,
    /// The main context, unless it is a directory of the client.
    main: Option<Tree>,
    pub(crate) ignored: Vec<String>,
}

impl<'a> Contexts<'a> {
    /// Returns the Dockerfile too, and the vertex that its warnings belong to.
    pub(crate) async fn open(
        build: Build<'a>,
        named: &'a BTreeMap<String, String>,
        upload: Option<UploadedContext>,
    ) -> Result<(Self, DockerfileSource, Vertex)> {
        let job = build.job;
        let name = build.attr_or("filename", "Dockerfile");
        let is_upload = upload.is_some();
        let main = match (upload, job.inputs.get(CONTEXT), job.attr(CONTEXT)) {
            (Some(UploadedContext(tree)), ..) => Some(tree),
            (None, Some(BuildInput::Remote(url)), _) => Some(build.remote_context(url).await?),
            (None, _, "") => None,
            (None, _, url) => Some(build.remote_context(url).await?),
        };
        let main = main.map(|tree| tree.below(job.attr("contextsubdir"))).transpose()?;
        let vertex = job.vertex(&format!("[internal] load build definition from {name}"));
        let dir = main.as_ref().filter(|_| job.attr("dockerfilekey").is_empty());
        let general = async {
            let vertex = job.vertex("[internal] load .dockerignore");
            match &main {
                None => {
                    vertex
                        .run(build.ignore_file(build.attr_or("contextkey", CONTEXT), &vertex))
                        .await
                }
                Some(_) => Ok(Vec::new()),
            }
        };
        let ((source, own), general) =
            futures::try_join!(vertex.run(build.dockerfile(name, dir, &vertex)), general)?;
        if let Some(tree) = main.as_ref().filter(|_| is_upload) {
            remove_if_ignored(tree, [name, IGNORE_FILE])?;
        }
        let ignored = own.filter(|_| main.is_none()).unwrap_or(general);
        Ok((Self { build, named, main, ignored }, source, vertex))
    }

    /// The time of the main context, if it is a Git repository or a download that has one.
    pub(crate) fn modified(&self) -> Option<u32> {
        self.main.as_ref()?.modified
    }

    pub(crate) async fn load(
        &self,
        name: &str,
        paths: &BTreeSet<String>,
        vertex: &Vertex,
    ) -> Result<Tree> {
        let build = self.build;
        let (directory, exclude) =
            match (self.named.get(name).filter(|_| name != CONTEXT), &self.main) {
                (None, Some(tree)) => return Ok(tree.clone()),
                (None, None) => (build.attr_or("contextkey", CONTEXT), self.ignored.clone()),
                (Some(value), _) => match value.strip_prefix("local:") {
                    Some(directory) => {
                        (directory, build.ignore_file(directory, &build.job.vertex("")).await?)
                    }
                    None => return build.remote_context(value).await,
                },
            };
        let client = build.job.session()?;
        // A named context has a key of its own.
        let key = [
            &client.shared_key,
            directory,
            build.job.attr(&format!("sharedkey:localdir:{directory}")),
        ];
        let tree = match client.shared_key.as_str() {
            "" => Tree::scratch(build.runtime())?,
            _ => build.cache().context(&crate::key_of(&key), directory)?,
        };
        let paths =
            if paths.contains(".") { Vec::new() } else { Vec::from_iter(paths.iter().cloned()) };
        build
            .receive(
                directory,
                &FileFilter { paths, exclude, ..FileFilter::default() },
                tree,
                u64::MAX,
                vertex,
            )
            .await
    }
}

/// A client that packs the context sends these two even when they are ignored.
fn remove_if_ignored(tree: &Tree, names: [&str; 2]) -> Result<()> {
    let ignored =
        IgnorePatterns::new(&parse_ignore_file(&tree.read(IGNORE_FILE)?.unwrap_or_default()))?;
    for name in names.iter().filter(|name| ignored.excludes(&base::path::clean(name))) {
        Some(tree.locate(name)?)
            .filter(|path| path.is_file())
            .map_or(Ok(()), std::fs::remove_file)?;
    }
    Ok(())
}

impl<'a> Build<'a> {
    fn attr_or(self, key: &str, default: &'a str) -> &'a str {
        Some(self.job.attr(key)).filter(|value| !value.is_empty()).unwrap_or(default)
    }

    async fn receive(
        self,
        directory: &str,
        filter: &FileFilter,
        into: Tree,
        file_bytes: u64,
        vertex: &Vertex,
    ) -> Result<Tree> {
        let room_bytes = self.runtime().images().free_bytes();
        let limits = buildkit::SizeLimits { room_bytes, file_bytes };
        self.job.session()?.receive((directory, filter), into.clone(), limits, vertex).await?;
        Ok(into)
    }

    async fn receive_few(
        self,
        directory: &str,
        paths: Vec<String>,
        vertex: &Vertex,
    ) -> Result<Tree> {
        self.receive(
            directory,
            &FileFilter { paths, ..FileFilter::default() },
            Tree::scratch(self.runtime())?,
            dockerfile::FILE_BYTES_MAX as u64,
            vertex,
        )
        .await
    }

    async fn ignore_file(self, directory: &str, vertex: &Vertex) -> Result<Vec<String>> {
        let tree = self.receive_few(directory, vec![IGNORE_FILE.into()], vertex).await?;
        Ok(parse_ignore_file(&tree.read(IGNORE_FILE)?.unwrap_or_default()))
    }

    /// Also returns the patterns of the Dockerfile's own ignore file, if it has one.
    async fn dockerfile(
        self,
        name: &str,
        directory: Option<&Tree>,
        vertex: &Vertex,
    ) -> Result<(DockerfileSource, Option<Vec<String>>)> {
        let lower = name
            .strip_suffix("Dockerfile")
            .map_or_else(|| name.to_owned(), |dir| format!("{dir}dockerfile"));
        let names = [name.to_owned(), lower, format!("{name}{IGNORE_FILE}")];
        let tree = match directory {
            Some(tree) => tree.clone(),
            None => {
                self.receive_few(
                    self.attr_or("dockerfilekey", "dockerfile"),
                    names.to_vec(),
                    vertex,
                )
                .await?
            }
        };
        let missing =
            || format!("failed to read dockerfile: open {name}: no such file or directory");
        let bytes = tree.read(name)?.or(tree.read(&names[1])?).ok_or_else(missing)?;
        Ok((
            DockerfileSource { name: name.to_owned(), text: base::decode_lossy(&bytes) },
            tree.read(&names[2])?.as_deref().map(parse_ignore_file),
        ))
    }

    pub(crate) async fn remote_context(self, url: &str) -> Result<Tree> {
        let tree = self.fetch(url, CONTEXT).await?;
        if GitSource::parse(url)?.is_some() { Ok(tree) } else { self.unpack(tree).await }
    }

    /// Fetches a Git repository, or downloads a single file as `name`.
    pub(crate) async fn fetch(self, url: &str, name: &str) -> Result<Tree> {
        let vertex = self.job.vertex("[internal] load remote build context");
        match GitSource::parse(url)? {
            Some(mut git) => {
                git.keep_git_dir |= is_on(self.job, "build-arg:BUILDKIT_CONTEXT_KEEP_GIT_DIR");
                vertex.run(self.clone_repository(&git)).await
            }
            None if is_url(url) => vertex.run(self.download(url, name, "", &vertex)).await,
            None => Err(format!(
                "the context {url:?} is not supported: specify a directory, an image, a URL or a \
                 Git repository"
            )
            .into()),
        }
    }

    /// Unpacks a context that is a single file. If it is not an archive, it is the Dockerfile.
    pub(crate) async fn unpack(self, packed: Tree) -> Result<Tree> {
        let tree = Tree::scratch(self.runtime())?;
        let name = self.attr_or("filename", "Dockerfile").to_owned();
        blocking(move || {
            let file = packed.locate(CONTEXT)?;
            let done = if is_archive(&file) {
                unpack_archive(&file, &tree.root, Some((0, 0)))
            } else {
                std::fs::rename(file, tree.locate(name)?)
            };
            done.map(|()| tree.modified_at(packed.modified))
                .map_err(|error| BuildError::new(error).with_step("cannot unpack the context"))
        })
        .await
    }

    pub(crate) async fn download(
        self,
        url: &str,
        name: &str,
        checksum: &str,
        vertex: &Vertex,
    ) -> Result<Tree> {
        if let Some(client) = &self.job.client
            && let Some(content) = client.upload(url).await?
        {
            return self.save(content, name, checksum, vertex).await;
        }
        self.check_policy(url.to_owned(), BTreeMap::new()).await?;
        let host = host_of(url).split(':').next().unwrap_or_default();
        let token = self
            .secret_text(&format!("HTTP_AUTH_TOKEN_{host}"))
            .await?
            .map(|token| format!("Bearer {token}"));
        let login = self.secret_text(&format!("HTTP_AUTH_HEADER_{host}")).await?.or(token);
        let (content, modified) = self
            .runtime()
            .images()
            .registry()
            .download_with(url, login)
            .await
            .map_err(BuildError::new)?;
        let tree = self.save(content, name, checksum, vertex).await?;
        std::fs::File::open(tree.locate(name)?)?.set_modified(modified.unwrap_or(UNIX_EPOCH))?;
        let age = modified.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Ok(tree.modified_at(age.and_then(|age| age.as_secs().try_into().ok())))
    }

    pub(crate) async fn secret_text(self, id: &str) -> Result<Option<String>> {
        Ok(self.secret(id).await?.map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned()))
    }

    pub(crate) async fn save(
        self,
        mut content: BoxStream<'static, io::Result<Bytes>>,
        name: &str,
        checksum: &str,
        vertex: &Vertex,
    ) -> Result<Tree> {
        let tree = Tree::scratch(self.runtime())?;
        let room_bytes = self.runtime().images().free_bytes();
        let path = tree.locate(name)?;
        let mut hash = ring::digest::Context::new(&ring::digest::SHA256);
        let mut bytes = 0;
        let mut file = tokio::io::BufWriter::with_capacity(
            BUFFER_BYTES,
            tokio::fs::File::create(&path).await?,
        );
        let stalled = |_| BuildError::new("the transfer has stalled");
        let mut pieces = Watched::new(&mut content, IDLE_TIMEOUT);
        while let Some(piece) = pieces.try_next().await.map_err(stalled)? {
            let piece = piece?;
            bytes += piece.len() as u64;
            if bytes > room_bytes {
                return Err(format!("no space left for {name}").into());
            }
            hash.update(&piece);
            file.write_all(&piece).await?;
            vertex.count(name, bytes, 0);
        }
        file.flush().await?;
        vertex.done(name, bytes);
        let actual = format!("sha256:{}", buildkit::hex(hash.finish().as_ref()));
        if !checksum.is_empty() && !actual.eq_ignore_ascii_case(checksum) {
            return Err(format!("digest mismatch {actual}: {checksum}").into());
        }
        Ok(set_mode(&path, 0o600).map(|()| tree)?)
    }
}

/// Returns the host and port.
pub(crate) fn host_of(url: &str) -> &str {
    url.split(['/', '?', '#', '\\'])
        .nth(2)
        .unwrap_or_default()
        .rsplit('@')
        .next()
        .unwrap_or_default()
}

const IGNORE_FILE: &str = ".dockerignore";
const BUFFER_BYTES: usize = 1 << 20;
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
