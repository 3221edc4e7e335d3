//! Entry points for the fuzzer, which reach the parsers of this crate.

use std::time::Duration;

use http::StatusCode;

use crate::Plugin;
use crate::address::PluginAddress;

/// Parses the bytes as a `.spec` file, as a `.json` file, and as a plugin's response.
pub fn documents(bytes: &[u8]) {
    let _ = PluginAddress::from_spec(bytes);
    let _ = PluginAddress::from_json(bytes);
    let address = PluginAddress::Unix("/".into());
    let plugin = Plugin { name: String::new(), address, paths: None, patience: Duration::ZERO };
    for status in [StatusCode::OK, StatusCode::INTERNAL_SERVER_ERROR] {
        let _ = plugin.parse_response("Plugin.Activate", status, bytes);
        let _ = crate::secret_provider::parse_secret(&plugin, "GetSecret", status, bytes);
    }
}
