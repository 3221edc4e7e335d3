//! The `LLBBridge` service, through which buildx drives a build.
//!
//! Shoal has no LLB solver. The definition of a result holds only its ID, which works because
//! clients pass it back unread when one target builds on another.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek};
use std::path::Path;
use std::sync::Arc;

use prost::Message;
use tonic::Status;

use super::{Build, BuildkitServer};
use crate::grpc::{self, Call, Reply, reply, request};
use crate::proto::{self, BridgeSolveRequest, Definition, Empty, Op, SourceOp, Stat};
use crate::{Artifact, BuildError, BuildInput, BuildJob, digest, method, random_id};

impl BuildkitServer {
    pub(super) async fn dispatch_bridge(&self, call: Call) -> Result<Reply, Status> {
        let id = grpc::value(call.headers(), method::BUILD_ID);
        Ok(match call.uri().path() {
            method::PING => reply(proto::Pong {
                frontend_caps: capabilities(BRIDGE_CAPABILITIES),
                llb_caps: capabilities(LLB_CAPABILITIES),
                workers: vec![self.worker(call).await?],
            }),
            method::BRIDGE_SOLVE => {
                let build = self.started(&id).await?;
                let result = Some(self.solve_on_bridge(&build, request(call).await?).await?);
                reply(proto::BridgeSolveResponse { result })
            }
            method::RETURN => {
                let returned = self.started(&id).await?.returned.set(request(call).await?);
                returned
                    .map(|()| reply(Empty {}))
                    .map_err(|_| Status::already_exists("the build already has a result"))?
            }
            // A result is complete when its reference is given out.
            method::EVALUATE => reply::<Empty>(request(call).await?),
            method::STAT_FILE => {
                let proto::FileRequest { reference, path } = request(call).await?;
                reply(proto::Stats { entries: vec![self.read(&reference, path, stat).await?] })
            }
            method::READ_FILE => {
                let proto::ReadFileRequest { reference, path, range } = request(call).await?;
                let data = self.read(&reference, path, move |path| read_file(path, range)).await?;
                reply(proto::Data { data: data.into() })
            }
            method::READ_DIR => {
                let proto::ReadDirRequest { reference, path, include_pattern } =
                    request(call).await?;
                let entries = self
                    .read(&reference, path, move |path| read_dir(path, &include_pattern))
                    .await?;
                reply(proto::Stats { entries })
            }
            other => return Err(Status::unimplemented(format!("{other} is not supported"))),
        })
    }

    async fn solve_on_bridge(
        &self,
        build: &Build,
        request: BridgeSolveRequest,
    ) -> Result<proto::SolveResult, BuildError> {
        let job = BuildJob { attrs: request.frontend_opt, ..self.job(build).await? };
        let artifact = match request.definition {
            Some(definition) => {
                let (source, unpacks) = only_source(&definition)?;
                let name = source.attrs.get("http.filename").map_or("download", String::as_str);
                match self.input(&source)? {
                    BuildInput::Artifact(known) => known,
                    BuildInput::Remote(url) => {
                        self.shared.backend.fetch(&job, &url, (!unpacks).then_some(name)).await?
                    }
                }
            }
            None => self.run_frontend(job, &request.frontend, request.frontend_inputs).await?,
        };
        let metadata =
            artifact.metadata().into_iter().map(|(key, value)| (key, value.into())).collect();
        let id = random_id();
        build.artifacts.lock().insert(id.clone(), artifact);
        let reference = proto::Reference { definition: Some(definition_of(&id)), id };
        Ok(proto::SolveResult { reference: Some(reference), metadata })
    }

    pub(super) async fn run_frontend(
        &self,
        mut job: BuildJob,
        frontend: &str,
        inputs: BTreeMap<String, Definition>,
    ) -> Result<Arc<dyn Artifact>, BuildError> {
        match frontend {
            "dockerfile.v0" => {}
            // The parser decides whether it can replace this frontend.
            "gateway.v0" => drop(
                job.attrs.insert("build-arg:BUILDKIT_SYNTAX".into(), job.attr("source").to_owned()),
            ),
            other => return Err(not_a_dockerfile(&format!("the frontend {other:?}"))),
        }
        for (name, definition) in inputs {
            job.inputs.insert(name, self.input(&only_source(&definition)?.0)?);
        }
        self.shared.backend.solve(&job).await
    }

    fn input(&self, SourceOp { identifier, attrs }: &SourceOp) -> Result<BuildInput, BuildError> {
        if let Some(id) = identifier.strip_prefix(RESULT_SCHEME) {
            return self.artifact(id).map(BuildInput::Artifact);
        }
        let Some(remote) = attrs.get("git.fullurl") else {
            let is_url = dockerfile::is_url(identifier);
            return if is_url {
                Ok(BuildInput::Remote(identifier.clone()))
            } else {
                Err(not_a_dockerfile(identifier))
            };
        };
        let option =
            |(key, name): (&str, &str)| attrs.get(key).map(|value| format!("{name}={value}"));
        let mut query = Vec::from_iter(
            [("git.checksum", "checksum"), ("git.keepgitdir", "keep-git-dir")]
                .into_iter()
                .filter_map(option),
        );
        query.extend(attrs.get("git.skipsubmodules").map(|_| "submodules=false".to_owned()));
        let fragment = identifier.split_once('#').map_or("", |(_, fragment)| fragment);
        Ok(BuildInput::Remote(format!("{remote}?{}#{fragment}", query.join("&"))))
    }

    async fn read<T: Send + 'static>(
        &self,
        id: &str,
        name: String,
        read: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        let artifact = self.artifact(id)?;
        let work = move || match read(&artifact.locate(&name)?) {
            // Buildx looks for these words.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(Status::not_found(format!("{name}: no such file or directory")))
            }
            other => Ok(other?),
        };
        tokio::task::spawn_blocking(work).await.map_err(BuildError::new)?
    }
}

pub(super) fn not_a_dockerfile(what: &str) -> BuildError {
    format!("Shoal builds Dockerfiles only; {what} is not supported").into()
}

fn stat(path: &Path) -> io::Result<Stat> {
    let name = Path::new(path.file_name().unwrap_or_default());
    Stat::of(&safefs::open(path)?, name, &path.symlink_metadata()?)
}

fn read_file(path: &Path, range: Option<proto::FileRange>) -> io::Result<Vec<u8>> {
    let meta = path.metadata()?;
    let (offset, length) = range.map_or((0, meta.len()), |range| (range.offset, range.length));
    if !meta.is_file() || length.min(meta.len()) > FILE_BYTES_MAX {
        return Err(io::Error::other(format!(
            "only regular files of up to {FILE_BYTES_MAX} bytes can be read"
        )));
    }
    let mut file = std::fs::File::open(path)?;
    let mut bytes = Vec::new();
    file.seek(io::SeekFrom::Start(offset))?;
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn read_dir(path: &Path, pattern: &str) -> io::Result<Vec<Stat>> {
    let glob = dockerfile::Glob::for_name(pattern).map_err(io::Error::other)?;
    let mut all =
        path.read_dir()?.map(|entry| stat(&entry?.path())).collect::<io::Result<Vec<_>>>()?;
    all.retain(|stat| pattern.is_empty() || glob.matches(&String::from_utf8_lossy(&stat.path)));
    all.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(all)
}

/// Returns a definition's only source, and `true` if an operation unpacks it, as buildx does with a
/// context. The last operation only points at the result.
fn only_source(definition: &Definition) -> Result<(SourceOp, bool), BuildError> {
    let ops: Result<Vec<Op>, _> = definition.ops.iter().cloned().map(Op::decode).collect();
    let unpack = [proto::FileAction { copy: Some(proto::FileCopy { unpack: true }) }];
    match &ops.unwrap_or_default()[..] {
        [Op { source: Some(source), .. }, _] => Ok((source.clone(), false)),
        [Op { source: Some(source), .. }, Op { file: Some(file), .. }, _]
            if file.actions == unpack =>
        {
            Ok((source.clone(), true))
        }
        _ => Err(not_a_dockerfile("LLB")),
    }
}

fn definition_of(id: &str) -> Definition {
    let source = SourceOp { identifier: format!("{RESULT_SCHEME}{id}"), attrs: BTreeMap::new() };
    let first = Op { source: Some(source), ..Op::default() }.encode_to_vec();
    let last = Op { inputs: vec![proto::OpInput { digest: digest(&first) }], ..Op::default() }
        .encode_to_vec();
    // Buildx treats a definition without metadata as missing.
    let metadata = [&first, &last].map(|op| (digest(op), Empty {})).into();
    Definition { ops: vec![first.into(), last.into()], metadata }
}

fn capabilities(names: &str) -> Vec<proto::Capability> {
    names.split(' ').map(|id| proto::Capability { id: id.into(), enabled: true }).collect()
}

const RESULT_SCHEME: &str = "shoal-result://";
const FILE_BYTES_MAX: u64 = 8 << 20;
const BRIDGE_CAPABILITIES: &str = "solve.base return returnmap proto.refarray readfile \
    readdir statfile importcaches gateway.solve.metadata gateway.solve.evaluate gateway.evaluate \
    gateway.warnings frontend.caps frontend.inputs reference.output";
const LLB_CAPABILITIES: &str = "file.base platform constraints meta.description \
    meta.ignorecache exporter.multiple exporter.sourcedateepoch source.image source.local \
    source.git source.git.keepgitdir source.git.fullurl source.git.httpauth \
    source.git.knownsshhosts source.git.mountsshsock source.git.subdir source.git.checksum \
    source.git.skipsubmodules source.http source.http.auth source.http.checksum source.policy \
    source.policy.session";
