//! Decides whether this node can give a container the sandbox that it asks for.

use std::fs;
use std::io;

use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::invalid;
use shim::launch::{LaunchExtras, LaunchRecord};
use types::ContainerSpec;
use types::sandbox::{Sandbox, SandboxConflict, USERNS};

use crate::container::Container;
use crate::storage_mode::StorageMode;
use crate::{ContainerRuntime, Inner};

impl ContainerRuntime {
    /// Explains why containers can't have user namespaces on this node, if they can't.
    #[must_use]
    pub fn userns_problem(&self) -> Option<&str> {
        self.inner.userns_problem.as_deref()
    }
}

impl Inner {
    pub(crate) fn sandbox_of(&self, spec: &ContainerSpec) -> Result<Sandbox<'_>, RuntimeError> {
        match (self.options.defaults.sandbox.choose(spec).map_err(rejection)?, &self.userns_problem)
        {
            (Sandbox::UserNamespace(_), Some(problem)) => Err(invalid(USERNS, problem.clone())),
            (sandbox, _) => Ok(sandbox),
        }
    }

    /// Tries the mounts of a container with a user namespace. Blocks.
    pub(crate) fn probe_userns(&self) -> Option<String> {
        if safefs::is_in_user_namespace() {
            return Some(format!("{UNSUPPORTED}: it runs in one itself"));
        }

        // Tasks leave a node that loses its support, which a full or failing disk must not cause.
        // If the node really has none, starting a container still fails.
        let scratch = self.images.scratch().ok()?;
        let launch = self.prepare_probe(scratch.path()).ok()?;
        let pool = self.options.defaults.sandbox.id_pool;
        let error = shim::userns::probe(pool, scratch.path(), &launch).err()?;
        if !is_refusal(&error) {
            tracing::warn!(%error, "cannot check whether containers can have user namespaces");
            return None;
        }

        tracing::info!(%error, "containers can't have user namespaces on this node");
        Some(format!(
            "{UNSUPPORTED}: it needs Linux 5.19 or later, a data directory on ext4, XFS or btrfs, \
             and the sysctl user.max_user_namespaces above zero"
        ))
    }

    fn prepare_probe(&self, dir: &std::path::Path) -> io::Result<LaunchRecord> {
        let copy = (self.storage_mode == StorageMode::Copies).then_some(shim::files::COPY);
        for name in ["lower", "upper", "work", shim::files::ROOTFS].into_iter().chain(copy) {
            fs::create_dir(dir.join(name))?;
        }

        Ok(LaunchRecord {
            layers_dir: dir.to_owned(),
            layers: vec!["lower".to_owned()],
            more: LaunchExtras { volatile: true, ..LaunchExtras::default() },
            ..LaunchRecord::default()
        })
    }
}

impl Container {
    /// `true` if its processes and mounts exist only inside gVisor's sandbox. Blocks.
    pub(crate) fn is_in_gvisor(&self) -> bool {
        let runtime =
            crate::layer_copies::read_launch(&self.dir).ok().and_then(|it| it.more.runtime);
        runtime.is_some_and(|runtime| runtime.is_gvisor)
    }
}

pub(crate) fn rejection(conflict: SandboxConflict) -> RuntimeError {
    invalid(conflict.label, conflict.problem)
}

/// `true` for the errors with which a kernel or a file system refuses the feature.
fn is_refusal(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    matches!(error.kind(), InvalidInput | PermissionDenied | Unsupported)
        || error.raw_os_error() == Some(libc::EOVERFLOW)
}

const UNSUPPORTED: &str = "this node can't give containers user namespaces";
