//! Runs three etcd members, and writes to them through etcd's gRPC API.
//!
//! As with Shoal and Swarm, each member has a host of its own, and the members use TLS.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use hyper_util::rt::TokioIo;
use integration::{Host, Lab};
use prost::Message;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::docker::find_program;

const MEMBERS: usize = 3;
const START_MAX: Duration = Duration::from_secs(20);
/// etcd wants a port even for a Unix socket, and uses the whole text as the file's name.
const SOCKET: &str = "etcd:2379";

/// The members are stopped when this is dropped.
pub(crate) struct Etcd {
    members: Vec<Child>,
    lab: Lab,
}

impl Etcd {
    pub(crate) fn start() -> Result<Self> {
        ensure!(
            find_program("etcd").is_some(),
            "etcd is not installed: run tests/support/tools/peers"
        );
        let mut etcd = Self { members: Vec::new(), lab: Lab::new(MEMBERS)? };
        let url = |host: &Host| format!("https://{}:2380", host.address());
        let members = etcd.lab.hosts().iter().map(|host| format!("{}={}", host.name(), url(host)));
        let members = members.collect::<Vec<_>>().join(",");
        let socket = format!("unix://{SOCKET}");

        for host in etcd.lab.hosts() {
            std::fs::create_dir_all(host.folder())?;
            let member = Command::new("nsenter")
                .arg(format!("--net={}", host.netns().display()))
                .args(["etcd", "--name", host.name(), "--log-level", "error", "--peer-auto-tls"])
                .args(["--listen-client-urls", &socket, "--advertise-client-urls", &socket])
                .args([
                    "--listen-peer-urls",
                    &url(host),
                    "--initial-advertise-peer-urls",
                    &url(host),
                ])
                .args(["--initial-cluster", &members])
                .current_dir(host.folder())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .context("cannot start etcd")?;
            etcd.members.push(member);
        }
        Ok(etcd)
    }

    /// Returns the leader's host.
    pub(crate) async fn leader(&self) -> Result<&Host> {
        let started = Instant::now();
        while started.elapsed() < START_MAX {
            for host in self.lab.hosts() {
                let is_leader = async { EtcdClient::connect(host).await?.is_leader().await };
                if is_leader.await.unwrap_or(false) {
                    return Ok(host);
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        bail!("etcd has no leader after {START_MAX:?}")
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for member in &mut self.members {
            // A member that has exited already needs no signal.
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}

/// One connection, kept open.
pub(crate) struct EtcdClient(tonic::client::Grpc<Channel>);

impl EtcdClient {
    pub(crate) async fn connect(host: &Host) -> Result<Self> {
        let socket = host.folder().join(SOCKET);
        let connector = tower::service_fn(move |_| {
            let socket = socket.clone();
            async move { UnixStream::connect(socket).await.map(TokioIo::new) }
        });
        let channel =
            Endpoint::from_static("http://etcd").connect_with_connector(connector).await?;
        Ok(Self(tonic::client::Grpc::new(channel)))
    }

    pub(crate) async fn put(&mut self, key: &str, value: Vec<u8>) -> Result<()> {
        self.call("/etcdserverpb.KV/Put", KeyValue { key: key.to_owned(), value }).await
    }

    pub(crate) async fn delete(&mut self, key: &str) -> Result<()> {
        let request = KeyValue { key: key.to_owned(), value: Vec::new() };
        let response: Deletion = self.call("/etcdserverpb.KV/DeleteRange", request).await?;
        ensure!(response.deleted == 1, "etcd had not stored {key}");
        Ok(())
    }

    async fn is_leader(&mut self) -> Result<bool> {
        let status: Status = self.call("/etcdserverpb.Maintenance/Status", ()).await?;
        Ok(status.header.is_some_and(|header| header.member_id == status.leader))
    }

    async fn call<Q, R>(&mut self, path: &'static str, request: Q) -> Result<R>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        self.0.ready().await?;
        let path = http::uri::PathAndQuery::from_static(path);
        let response = self.0.unary(tonic::Request::new(request), path, ProstCodec::default());
        Ok(response.await?.into_inner())
    }
}

/// A `PutRequest` of etcd's `rpc.proto`. Without a value, it is a `DeleteRangeRequest` for one key.
#[derive(Clone, Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, Message)]
struct Deletion {
    #[prost(int64, tag = "2")]
    deleted: i64,
}

#[derive(Clone, Message)]
struct Status {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}
