//! The client's side of the session: serves files, secrets, credentials and SSH agents, and
//! receives outputs.

use std::path::PathBuf;
use std::sync::Arc;

use futures::{FutureExt, StreamExt, TryFutureExt};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{BuildOptions, layouts};
use crate::files::{self, Destination};
use crate::grpc::{
    self, Call, Reply, replies, replies_with_work, reply, request, requests, value, values,
};
use crate::proto::{Data, Empty, Name};
use crate::{BuildError, FileFilter, method};

pub(super) async fn serve(options: Arc<BuildOptions>, call: Call) -> Result<Reply, Status> {
    let headers = call.headers().clone();
    Ok(match call.uri().path() {
        method::FILES_IN => {
            let dir =
                offered(options.directories.get(&value(&headers, method::DIRECTORY)))?.clone();
            let filter = FileFilter {
                epoch: None,
                paths: values(&headers, method::FOLLOW),
                exclude: values(&headers, method::EXCLUDE),
                rejects_lfs_pointers: options.rejects_lfs_pointers,
            };
            let (packets, outgoing) = tokio::sync::mpsc::channel(files::PACKETS_MAX);
            let sent = files::send(dir, filter, std::future::ready(Ok(requests(call))), packets);
            replies_with_work(
                ReceiverStream::new(outgoing).map(Ok).boxed(),
                sent.map_ok(drop).boxed(),
            )
        }
        method::FILES_OUT => receive_output(&options, call).await?,
        method::READ_CONTENT => layouts::read_blob(&options, call).await?,
        method::WRITE_CONTENT => layouts::write_blob(&options, call).await?,
        method::UPLOAD => replies(grpc::read_data(
            tokio::fs::File::open(offered(options.upload.as_ref())?).await?,
        )),
        method::SECRET => {
            let Name { name } = request(call).await?;
            reply(Data { data: offered(options.secrets.get(&name))?.clone().into() })
        }
        method::CREDENTIALS => {
            let Name { name } = request(call).await?;
            let found = tokio::task::spawn_blocking(move || options.logins.as_ref()?(&name));
            reply(found.await.map_err(BuildError::new)?.unwrap_or_default())
        }
        method::CHECK_AGENT => {
            let Name { name } = request(call).await?;
            offered(options.agents.get(&name)).map(|_| reply(Empty {}))?
        }
        method::FORWARD_AGENT => {
            let socket = offered(options.agents.get(&value(&headers, method::AGENT_ID)))?;
            let (reader, writer) = tokio::net::UnixStream::connect(socket).await?.into_split();
            replies_with_work(
                grpc::read_data(reader),
                grpc::write_data(requests(call), writer).boxed(),
            )
        }
        other => return Err(Status::unimplemented(other)),
    })
}

async fn receive_output(options: &BuildOptions, call: Call) -> Result<Reply, Status> {
    let number = value(call.headers(), method::EXPORTER).parse().unwrap_or(0_usize);
    let exporter = offered(options.exporters.get(number))?;
    let path = PathBuf::from(offered(exporter.attrs.get("dest"))?);
    let failed = |error| Status::unknown(format!("{}: {error}", path.display()));
    if exporter.kind != "local" {
        grpc::write_data(requests(call), tokio::fs::File::create(&path).await.map_err(failed)?)
            .await?;
        return Ok(reply(Empty {}));
    }
    tokio::fs::create_dir_all(&path).await.map_err(failed)?;
    let destination = Destination {
        dir: Box::new(path),
        is_mirror: false,
        limits: crate::SizeLimits::NONE,
        requested: Vec::new(),
        progress: None,
    };
    let (queue, outgoing) = files::request_queue();
    Ok(replies_with_work(
        outgoing.map(Ok).boxed(),
        files::receive(requests(call), queue, destination).boxed(),
    ))
}

pub(super) fn offered<T>(found: Option<T>) -> Result<T, Status> {
    found.ok_or_else(|| Status::not_found("the client does not provide it"))
}
