//! A socket on this node that forwards to the client's SSH agent.
//!
//! No key reaches this node, and all connections close with the socket.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::PathBuf;

use dockerfile::plan::Ownership;
use futures::StreamExt;
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use crate::tree::{Tree, set_ownership};
use crate::{Build, Result};

pub(crate) struct AgentSocket {
    dir: Tree,
    open_dir: File,
    serving: JoinSet<()>,
}

impl AgentSocket {
    /// `None`: the client offers no agent with this id.
    pub(crate) async fn open(
        build: Build<'_>,
        id: &str,
        ownership: Ownership,
    ) -> Result<Option<Self>> {
        let client = match &build.job.client {
            Some(client) if client.has_agent(id).await => client.clone(),
            _ => return Ok(None),
        };
        let dir = Tree::scratch(build.runtime())?;
        let id = id.to_owned();
        let mut socket = Self { open_dir: File::open(&dir)?, dir, serving: JoinSet::new() };
        let listener = UnixListener::bind(socket.short_path())?;
        set_ownership(&socket.path(), ownership)?;
        socket.serving.spawn(async move {
            let connections = futures::stream::poll_fn(|context| {
                listener.poll_accept(context).map(|accepted| accepted.ok())
            });
            let forward = |(connection, _)| async {
                if let Err(failure) = client.forward_agent(&id, connection).await {
                    tracing::debug!(%failure, "SSH agent connection closed");
                }
            };
            connections.for_each_concurrent(CONNECTIONS_MAX, forward).await;
        });
        Ok(Some(socket))
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.dir.root.join(NAME)
    }

    /// Fits the 108 bytes of a socket's address, however long the data directory's path is.
    pub(crate) fn short_path(&self) -> String {
        format!("/proc/{}/fd/{}/{NAME}", std::process::id(), self.open_dir.as_raw_fd())
    }
}

const NAME: &str = "agent";
const CONNECTIONS_MAX: usize = 64;
