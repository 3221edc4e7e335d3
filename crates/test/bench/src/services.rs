//! Creates and watches services through the Docker API, in the same way for Shoal and for Swarm.
//!
//! It keeps one connection, because a CLI process for each poll would slow the tasks down.

use std::path::Path;

use anyhow::Result;
use integration::IMAGE;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};

use crate::client::ApiClient;
use crate::create::poll_until;

pub(crate) struct Services {
    client: ApiClient,
    runtime: Runtime,
}

impl Services {
    pub(crate) fn connect(socket: &Path) -> Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Self { client: runtime.block_on(ApiClient::connect(socket))?, runtime })
    }

    /// Returns once all replicas are running.
    pub(crate) fn start(&mut self, name: &str, replicas: usize) -> Result<()> {
        let spec = json!({
            "Name": name,
            "TaskTemplate": { "ContainerSpec": { "Image": IMAGE } },
            "Mode": { "Replicated": { "Replicas": replicas } },
        });
        self.runtime.block_on(self.client.create("services", &spec))?;
        self.wait_for_running(name, replicas)
    }

    pub(crate) fn wait_for_running(&mut self, name: &str, replicas: usize) -> Result<()> {
        poll_until(&format!("{replicas} running tasks"), || {
            let services = self.get("services?status=true")?;
            let own =
                services.as_array().into_iter().flatten().find(|it| it["Spec"]["Name"] == name);
            Ok(own.is_some_and(|service| service["ServiceStatus"]["RunningTasks"] == replicas))
        })
    }

    /// Returns once no container is running on the host.
    pub(crate) fn remove(&mut self, name: &str) -> Result<()> {
        self.runtime.block_on(self.client.delete(&format!("services/{name}")))?;
        poll_until("its containers to exit", || Ok(self.get("info")?["ContainersRunning"] == 0))
    }

    fn get(&mut self, path: &str) -> Result<Value> {
        self.runtime.block_on(self.client.get(path))
    }
}
