//! Records a new container's user namespace mode and OCI runtime in its `HostConfig`.
//!
//! Only the request's own labels count, because an image must not lift the node's default sandbox.

use docker_api::object::create::CreateRequest;
use types::Fault;
use types::sandbox::{RUNTIME, SandboxSettings, USERNS, is_built_in_runtime};

use crate::errors::invalid;

pub(crate) fn resolve(request: &mut CreateRequest, node: &SandboxSettings) -> Result<(), Fault> {
    let CreateRequest { config, host, .. } = request;
    for (label, flag, field) in
        [(USERNS, "--userns", &mut host.userns_mode), (RUNTIME, "--runtime", &mut host.runtime)]
    {
        match config.labels.get(label) {
            // An unset shell variable must not turn the sandbox off.
            Some(value) if value.is_empty() => {
                return Err(Fault::invalid(label, "must not be empty"));
            }
            Some(value) if field.is_empty() => field.clone_from(value),
            Some(value) if value != field => {
                let message = format!("{value:.64?} conflicts with {flag} {field}: remove one");
                return Err(Fault::invalid(label, message));
            }
            _ => {}
        }
    }

    if host.runtime.is_empty() {
        host.runtime = node.default_runtime.clone().unwrap_or_default();
    }
    let name = &host.runtime;
    match name.is_empty() || is_built_in_runtime(name) || node.runtimes.contains_key(name) {
        true => Ok(()),
        false => Err(invalid(format!("unknown or invalid runtime name: {name}"))),
    }
}
