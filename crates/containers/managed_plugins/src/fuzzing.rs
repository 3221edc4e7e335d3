//! Entry points for the fuzzer, which reach the parsers of this crate.

use crate::{config, settings};

/// Parses the bytes as a plugin's `config.json`, and applies a setting for each name in it.
pub fn plugin_config(bytes: &[u8]) {
    let Ok(config) = config::parse(bytes) else { return };
    let _ = config::privileges(&config);
    let mut values = settings::defaults(&config);
    let names = config.env.iter().map(|variable| &variable.name).chain([&config.args.name]);
    for name in names.chain(config.mounts.iter().map(|mount| &mount.name)) {
        let _ = settings::apply(&config, &mut values, &format!("{name}=/value"));
    }
}
