//! Performs a RUN step in a container.
//!
//! A step locks its cache mounts before it takes a slot, so that no slot is held while waiting for
//! a lock.

mod mask;
mod mounts;
mod network;
mod ssh_agent;

use buildkit::{BuildError, Vertex};
use dockerfile::plan::Run;
use interfaces::runtime::RuntimeError;
use runtime::build::{BuildStepConfig, BuildStepOutcome, LayerStack};
use types::sandbox::{BUILT_IN_RUNTIME, USERNS_HOST};
use types::{ContainerSpec, DeviceRequest};

use self::mask::SecretMask;
use self::mounts::Mounts;
use self::network::Namespace;
pub(crate) use self::network::NamespacePool;
pub(crate) use self::ssh_agent::AgentSocket;
use crate::Result;
use crate::solver::Solver;

impl Solver<'_> {
    pub(crate) async fn run(
        &self,
        run: &Run,
        base: LayerStack,
        vertex: &Vertex,
    ) -> Result<LayerStack> {
        let limits = self.sandbox.limits.clone();
        let cgroup_parent = self.sandbox.cgroup_parent.clone();
        let mut config =
            BuildStepConfig { base, limits, cgroup_parent, ..BuildStepConfig::default() };
        config.container.id = format!("build-{}", buildkit::random_id());
        config.container.spec = self.spec(run).await;
        let Mounts { mut config, held, secrets, .. } =
            Mounts::prepare(self, config, &run.mounts).await?;
        let _slot = self.build.builder.slots.acquire().await;
        let network = match run.network.strip_prefix("container:") {
            Some(id) => Namespace::of_container(self.build, id).await?,
            None => self.networks.take(run, &self.sandbox.hosts).await?,
        };
        let container = &mut config.container;
        let setup = network.setup.clone();
        container.netns = setup.netns;
        container.hosts = setup.hosts;
        container.resolv_conf = setup.resolv_conf;
        let (sender, mut output) = tokio::sync::mpsc::channel::<(bool, bytes::Bytes)>(CHUNKS_MAX);
        let shown = async move {
            let mut masks = [SecretMask::new(&secrets), SecretMask::new(&secrets)];
            while let Some((is_stderr, bytes)) = output.recv().await {
                vertex.log(1 + i64::from(is_stderr), masks[usize::from(is_stderr)].push(&bytes));
            }
            (1..).zip(masks).for_each(|(stream, mask)| vertex.log(stream, mask.finish()));
        };
        let (end, ()) =
            futures::join!(self.build.runtime().run_step(config, sender, Box::new(held)), shown);
        // A privileged step may have changed it.
        if !run.insecure {
            self.networks.put_back(network);
        }
        let command = run.args.join(" ");
        let exit = if let Ok(BuildStepOutcome::Failed { code, .. }) = &end {
            Some((command.clone(), *code))
        } else {
            None
        };
        let reason = match end {
            Ok(BuildStepOutcome::Done(snapshot)) => return Ok(snapshot),
            Ok(BuildStepOutcome::Failed { code, is_out_of_memory: true }) => {
                format!("exit code: {code}: out of memory")
            }
            Ok(BuildStepOutcome::Failed { code, .. }) => format!("exit code: {code}"),
            Err(RuntimeError::NotExecutable { message, .. }) => {
                vertex.log(2, message + "\n");
                "exit code: 1".to_owned()
            }
            Err(RuntimeError::Invalid { field: "user", problem }) => problem,
            Err(other) => other.to_string(),
        };
        let message = format!("process {command:?} did not complete successfully: {reason}");
        Err(BuildError { message, place: None, exit })
    }

    async fn spec(&self, run: &Run) -> ContainerSpec {
        let mut spec = ContainerSpec {
            command: run.args.clone(),
            // A name without a value unsets the variable, which build steps don't get.
            env: [&["HOSTNAME".to_owned()], &run.proxy_env[..], &run.env].concat(),
            workdir: run.workdir.clone(),
            user: run.user.clone(),
            hostname: run.hostname.clone(),
            ulimits: self.sandbox.ulimits.clone(),
            ..ContainerSpec::default()
        };
        spec.host.privileged = run.insecure;
        // As in Docker, the node's `userns_remap` applies to builds, but its runtime doesn't.
        spec.set_sandbox(if run.insecure { USERNS_HOST } else { "" }, BUILT_IN_RUNTIME);
        spec.host.shm_size = self.sandbox.shm_bytes.max(0) as _;
        for (name, required) in &run.devices {
            let mut device_ids = self.build.runtime().devices().await;
            let kind = format!("{}=", name.trim_end_matches("=*"));
            device_ids.retain(|known| known == name || known.starts_with(&kind));
            // The runtime rejects the unknown device, and lists the available ones.
            device_ids.extend((device_ids.is_empty() && *required).then(|| name.clone()));
            spec.host.device_requests.push(DeviceRequest {
                driver: "cdi".into(),
                device_ids,
                ..<_>::default()
            });
        }
        spec
    }
}

const CHUNKS_MAX: usize = 4;
