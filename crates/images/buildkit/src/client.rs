//! A BuildKit client, for `shoal build` and for a node that delegates a build.
//!
//! A build is three calls: the session, the progress stream and the solve. The daemon can reach
//! only the directories, caches, secrets and agents in the options.

mod layouts;
mod services;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use futures::{FutureExt, StreamExt};
use http::HeaderMap;
use tonic::Status;

pub use self::layouts::is_directory;
use crate::grpc::{self, Channel, Connection, Services};
use crate::progress::to_events;
use crate::proto::{CacheOptions, Credentials, Exporter, Name, SolveRequest, SolveResponse};
use crate::{BuildError, BuildJob, ClientSession, ProgressEvent, method, random_id};

/// Finds the login for a registry's host. It may block.
pub type Logins = Box<dyn Fn(&str) -> Option<Credentials> + Send + Sync>;

#[derive(Default)]
pub struct BuildOptions {
    /// Options of the Dockerfile frontend.
    pub attrs: BTreeMap<String, String>,
    /// `context`, `dockerfile`, and each `NAME` that an attribute gives as `local:NAME`.
    pub directories: BTreeMap<String, PathBuf>,
    /// The directories of `oci-layout://` contexts by store ID. They are taken from `attrs`.
    pub layouts: BTreeMap<String, PathBuf>,
    /// A single file as the context: an archive, or just a Dockerfile.
    pub upload: Option<PathBuf>,
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// Sockets of ssh agents.
    pub agents: BTreeMap<String, PathBuf>,
    pub logins: Option<Logins>,
    pub entitlements: Vec<String>,
    /// The `dest` attribute is not sent. It is a directory for `local` and with `tar=false`, and
    /// otherwise a file.
    pub exporters: Vec<Exporter>,
    pub cache: CacheOptions,
    /// The build fails if it needs a file that Git LFS has replaced with a pointer.
    pub rejects_lfs_pointers: bool,
}

/// Builds over a connection that `POST /grpc` has upgraded, and returns the exporters' response.
pub async fn build(
    stream: Box<dyn Connection>,
    mut options: BuildOptions,
    on_event: &mut (dyn FnMut(ProgressEvent) + Send),
) -> Result<BTreeMap<String, String>, BuildError> {
    let dirs = options.directories.iter().filter(|(name, _)| *name != "dockerfile");
    let dirs: Vec<_> = dirs.map(|(_, dir)| dir.canonicalize().ok()).collect();
    let shared_key = crate::digest(format!("{:?} {dirs:?}", nix::unistd::gethostname()).as_bytes());
    layouts::prepare(&mut options).await?;
    let request = solve_request(&options);
    let options = Arc::new(options);
    let offered = Arc::clone(&options);
    let services = Box::new(move |call| services::serve(Arc::clone(&offered), call).boxed());
    let response = solve(stream, request, (shared_key, services), on_event).await?;
    layouts::write_indexes(&options, &response).await?;
    Ok(response)
}

/// Runs a job on a remote builder, and forwards that builder's calls to the job's client. `attrs`
/// replaces the job's attributes.
pub async fn delegate(
    stream: Box<dyn Connection>,
    job: &BuildJob,
    attrs: BTreeMap<String, String>,
    exporters: Vec<Exporter>,
) -> Result<BTreeMap<String, String>, BuildError> {
    let ClientSession { channel, shared_key } = job.session()?.clone();
    let request = solve_request(&BuildOptions {
        attrs,
        exporters,
        cache: CacheOptions {
            imports: job.cache_imports.clone(),
            exports: job.cache_exports.clone(),
        },
        ..BuildOptions::default()
    });
    let services = Box::new(move |call| channel.clone().forward(call).boxed());
    solve(stream, request, (shared_key, services), &mut |event| job.progress.push(event)).await
}

async fn solve(
    stream: Box<dyn Connection>,
    request: SolveRequest,
    back: (String, Services),
    on_event: &mut (dyn FnMut(ProgressEvent) + Send),
) -> Result<BTreeMap<String, String>, BuildError> {
    let (channel, connection) = Channel::open(stream).await?;
    let id = request.reference.clone();
    let solved = channel.unary(method::SOLVE, request);
    let shown = async {
        let name = futures::stream::iter([Name { name: id.clone() }]).boxed();
        let mut responses = channel.stream(method::STATUS, HeaderMap::new(), name).await?;
        while let Some(response) = responses.message().await? {
            to_events(response).for_each(&mut *on_event);
        }
        Ok::<_, Status>(())
    };
    // If these tasks fail, the build fails too, with a better message.
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(connection);
    tasks.spawn(serve_session(channel.clone(), id.clone(), back).map(drop));
    let SolveResponse { exporter_response } = futures::join!(solved, shown).0?;
    Ok(exporter_response)
}

fn solve_request(options: &BuildOptions) -> SolveRequest {
    let id = random_id();
    let mut frontend_attrs = options.attrs.clone();
    let mut exporters = options.exporters.clone();
    exporters.iter_mut().for_each(|exporter| drop(exporter.attrs.remove("dest")));
    if options.upload.is_some() {
        frontend_attrs.insert("context".into(), format!("{}/{id}", method::UPLOAD_URL));
    }
    SolveRequest {
        reference: id.clone(),
        session: id,
        frontend: "dockerfile.v0".into(),
        frontend_attrs,
        exporters,
        entitlements: options.entitlements.clone(),
        cache: Some(options.cache.clone()),
        ..SolveRequest::default()
    }
}

async fn serve_session(
    channel: Channel,
    id: String,
    (shared_key, services): (String, Services),
) -> Result<(), Status> {
    let headers =
        grpc::metadata(&[(method::CHANNEL_ID, &[id]), (method::SHARED_KEY, &[shared_key])])?;
    let (near, far) = tokio::io::duplex(grpc::CHUNK_BYTES);
    let (reader, writer) = tokio::io::split(near);
    let incoming = channel
        .stream(method::SESSION, headers, grpc::until_error(grpc::read_data(reader)))
        .await?;
    let served = grpc::serve(Box::new(far), services);
    futures::join!(grpc::write_data(incoming, writer), served).0
}
