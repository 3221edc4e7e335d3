//! Applies `plugin set` arguments, which look like `NAME=VALUE` or `NAME.FIELD=VALUE`.

use docker_api::object::plugin::{PluginConfig, PluginSettings};
use types::Fault;

use crate::config::is_clean_path;

pub(crate) fn defaults(config: &PluginConfig) -> PluginSettings {
    let env =
        config.env.iter().filter_map(|it| Some(format!("{}={}", it.name, it.value.as_ref()?)));
    PluginSettings {
        mounts: config.mounts.clone(),
        env: env.collect(),
        args: config.args.value.clone(),
        devices: config.linux.devices.clone(),
    }
}

/// Changes one setting. Fails if the plugin has no such setting, or does not let users change it.
pub(crate) fn apply(
    config: &PluginConfig,
    settings: &mut PluginSettings,
    text: &str,
) -> Result<(), Fault> {
    let (name, field, value) = split(text);
    let check = |settable: &[String], own: &str| {
        if field.is_some_and(|field| field != own) || !settable.iter().any(|it| it == own) {
            let key = text.split('=').next().unwrap_or_default();
            return Err(Fault::invalid("", format!("{key:?} is not settable")));
        }
        let is_path = own != "value";
        if value.contains('\0') || is_path && !value.is_empty() && !is_clean_path(value) {
            let expected = if is_path { "an absolute path" } else { "text without NUL bytes" };
            return Err(Fault::invalid(name, format!("must be {expected}")));
        }
        Ok(value.to_owned())
    };
    if name.is_empty() {
        return Err(Fault::invalid("", "a setting must have the form KEY=VALUE"));
    } else if let Some(variable) = config.env.iter().find(|it| it.name == name) {
        let entry = format!("{name}={}", check(&variable.settable, "value")?);
        match settings.env.iter_mut().find(|known| known.split('=').next() == Some(name)) {
            Some(known) => *known = entry,
            None => settings.env.push(entry),
        }
    } else if let Some(mount) = settings.mounts.iter_mut().find(|it| it.name == name) {
        mount.source = Some(check(&mount.settable, "source")?);
    } else if let Some(device) = settings.devices.iter_mut().find(|it| it.name == name) {
        device.path = Some(check(&device.settable, "path")?);
    } else if config.args.name == name {
        let words = check(&config.args.settable, "value")?;
        settings.args = words.split_whitespace().map(str::to_owned).collect();
    } else {
        let message = format!("setting {name:?} not found in the plugin configuration");
        return Err(Fault::invalid("", message)
            .hint(format!("its settings are: {}", names(config).join(", "))));
    }
    Ok(())
}

/// Returns the settings for a new version of a plugin: its defaults, with the values that the user
/// had changed, as far as it still has those settings.
pub(crate) fn carry_over(
    old: &PluginConfig,
    values: &PluginSettings,
    new: &PluginConfig,
) -> PluginSettings {
    let unchanged = as_arguments(old, &defaults(old));
    let mut settings = defaults(new);
    for text in as_arguments(old, values).iter().filter(|text| !unchanged.contains(text)) {
        let _ = apply(new, &mut settings, text);
    }
    settings
}

/// Appends `changes` to `known`, and drops the earlier settings with the same names.
#[must_use]
pub fn merge_settings(known: Vec<String>, changes: Vec<String>) -> Vec<String> {
    let is_kept = |old: &String| changes.iter().all(|new| split(new).0 != split(old).0);
    let kept: Vec<String> = known.into_iter().filter(is_kept).collect();
    [kept, changes].concat()
}

fn as_arguments(config: &PluginConfig, values: &PluginSettings) -> Vec<String> {
    let mounts = values.mounts.iter().map(|mount| (&mount.name, &mount.source));
    let paths = mounts.chain(values.devices.iter().map(|device| (&device.name, &device.path)));
    let paths = paths.filter_map(|(name, path)| Some(format!("{name}={}", path.as_ref()?)));
    let args = format!("{}={}", config.args.name, values.args.join(" "));
    values.env.iter().cloned().chain(paths).chain([args]).collect()
}

fn split(text: &str) -> (&str, Option<&str>, &str) {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    match key.rsplit_once('.') {
        Some((name, field @ ("value" | "source" | "path"))) => (name, Some(field), value),
        _ => (key, None, value),
    }
}

fn names(config: &PluginConfig) -> Vec<&str> {
    let env = config.env.iter().map(|it| (&it.name, &it.settable));
    let mounts = config.mounts.iter().map(|it| (&it.name, &it.settable));
    let devices = config.linux.devices.iter().map(|it| (&it.name, &it.settable));
    let all = env.chain(mounts).chain(devices).chain([(&config.args.name, &config.args.settable)]);
    all.filter(|(_, settable)| !settable.is_empty()).map(|(name, _)| name.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn config(level: &str) -> PluginConfig {
        docker_api::decode_value(json!({
            "env": [
                { "name": "DEBUG", "value": "0", "settable": ["value"] },
                { "name": "LEVEL", "value": level, "settable": ["value"] },
                { "name": "FIXED", "value": "1" },
            ],
            "mounts": [{ "name": "state", "source": "/a", "settable": ["source"] }],
            "args": { "name": "args", "value": [], "settable": ["value"] },
        }))
        .unwrap()
    }

    #[test]
    fn only_settable_fields_can_be_set() {
        let config = config("info");
        let mut settings = defaults(&config);
        for text in ["DEBUG=a=b", "state.source=/b", "args=-v  --fast"] {
            apply(&config, &mut settings, text).unwrap();
        }
        assert_eq!(settings.env, ["DEBUG=a=b", "LEVEL=info", "FIXED=1"]);
        assert_eq!(settings.mounts[0].source.as_deref(), Some("/b"));
        assert_eq!(settings.args, ["-v", "--fast"]);
        for (text, words) in [
            ("FIXED=2", "\"FIXED\" is not settable"),
            ("DEBUG.source=/", "\"DEBUG.source\" is not settable"),
            ("state=relative", "must be an absolute path"),
            ("OTHER=1", "setting \"OTHER\" not found"),
            ("=1", "KEY=VALUE"),
        ] {
            let fault = apply(&config, &mut settings, text).unwrap_err();
            assert!(fault.message.contains(words), "{fault}");
        }
    }

    #[test]
    fn an_upgrade_keeps_changed_values_and_takes_new_defaults() {
        let old = config("info");
        let mut settings = defaults(&old);
        apply(&old, &mut settings, "DEBUG=1").unwrap();
        assert_eq!(
            carry_over(&old, &settings, &config("warn")).env,
            ["DEBUG=1", "LEVEL=warn", "FIXED=1"]
        );
        let known = vec!["A=1".into(), "state.source=/a".into()];
        assert_eq!(merge_settings(known, vec!["state=/b".into()]), ["A=1", "state=/b"]);
    }
}
