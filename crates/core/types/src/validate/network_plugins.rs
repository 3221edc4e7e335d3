//! Validates the parts of a network's spec that name plugins.
//!
//! Whether the plugins exist is checked on the node that creates the network.

use super::validate_labels;
use crate::{Fault, NetworkDriver, NetworkPlugins, NetworkSpec, validate_plugin_name};

pub(super) fn validate_network_plugins(spec: &NetworkSpec) -> Result<(), Fault> {
    let plugins = &spec.plugins;
    if spec.driver == NetworkDriver::Plugin {
        validate_plugin_name("--driver", &plugins.driver)?;
    }
    if let Some(name) = plugins.ipam_plugin() {
        validate_plugin_name("--ipam-driver", name)?;
    }
    validate_labels("--ipam-opt", &plugins.ipam_options)?;
    if plugins.ipam != NetworkPlugins::NULL_IPAM {
        return Ok(());
    }
    if spec.driver != NetworkDriver::Plugin {
        let message =
            "the null driver assigns no addresses, so it needs a network plugin that does";
        return Err(Fault::invalid("--ipam-driver", message));
    }
    if !spec.ipam.is_empty() {
        return Err(Fault::invalid("--subnet", "the null IPAM driver does not take a subnet"));
    }
    Ok(())
}
