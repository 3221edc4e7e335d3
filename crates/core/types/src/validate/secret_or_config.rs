//! Validates the names and sizes of secrets and configs, with Docker's limits. Errors never include
//! the content.

use super::{needs_upgrade, validate_labels};
use crate::replay::Gate;
use crate::{Fault, SecretDriver, SecretOrConfigKind, SecretOrConfigSpec};

/// Rejects an invalid secret or config.
pub fn validate_secret_or_config(
    kind: SecretOrConfigKind,
    spec: &SecretOrConfigSpec,
    level: u32,
) -> Result<(), Fault> {
    if !Gate::SecretsAndConfigs.is_in(level) {
        return Err(needs_upgrade(kind.name()));
    }
    let name = spec.name.as_bytes();
    let edge = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    let inner = name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte));
    if name.len() > NAME_BYTES_MAX || !inner || !edge(name.first()) || !edge(name.last()) {
        return Err(Fault::invalid(
            "Name",
            "invalid name, only 64 [a-zA-Z0-9-_.] characters allowed, \
                                            and the start and end character must be [a-zA-Z0-9]",
        ));
    }
    validate_labels("--label", &spec.labels)?;
    if !matches!(spec.template.as_str(), "" | "golang") {
        let message = format!("`{}` is not a template driver: use golang", spec.template);
        return Err(Fault::invalid("--template-driver", message));
    }

    match &spec.driver {
        Some(driver) => validate_driver(kind, spec, driver, level),
        None => validate_size(kind, &spec.content.0),
    }
}

/// Rejects a value from a secret driver that could not have been stored as a secret either.
pub fn validate_secret_value(value: &[u8]) -> Result<(), Fault> {
    validate_size(SecretOrConfigKind::Secret, value)
}

fn validate_driver(
    kind: SecretOrConfigKind,
    spec: &SecretOrConfigSpec,
    driver: &SecretDriver,
    level: u32,
) -> Result<(), Fault> {
    if kind == SecretOrConfigKind::Config {
        return Err(Fault::invalid("--driver", "only secrets can have a driver")
            .hint("create a secret instead, or give the config's content in a file"));
    }
    if !Gate::SecretDrivers.is_in(level) {
        return Err(needs_upgrade("--driver"));
    }
    crate::validate_plugin_name("--driver", &driver.name)?;
    validate_labels("Driver.Options", &driver.options)?;

    if !spec.content.0.is_empty() {
        let message = format!("must be empty, because the driver {} provides it", driver.name);
        let hint = "set the value in the provider, and run `shoal service restart` to load it";
        return Err(Fault::invalid("Data", message).hint(hint));
    }
    Ok(())
}

fn validate_size(kind: SecretOrConfigKind, content: &[u8]) -> Result<(), Fault> {
    let max = match kind {
        SecretOrConfigKind::Secret => SECRET_BYTES_MAX,
        SecretOrConfigKind::Config => CONFIG_BYTES_MAX,
    };
    if content.is_empty() || content.len() >= max {
        let message =
            format!("{} data must be larger than 0 and less than {max} bytes", kind.name());
        return Err(Fault::invalid("Data", message).hint(
            "check the file or the pipe that the content comes from; large files belong in the \
             image or in a volume",
        ));
    }
    Ok(())
}

const NAME_BYTES_MAX: usize = 64;
const SECRET_BYTES_MAX: usize = 512_000;
const CONFIG_BYTES_MAX: usize = 1_024_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SensitiveBytes;

    #[test]
    fn names_and_sizes_are_dockers() {
        let check = |kind, name: &str, bytes| {
            let content = SensitiveBytes(vec![b'x'; bytes]);
            validate_secret_or_config(
                kind,
                &SecretOrConfigSpec { name: name.into(), content, ..SecretOrConfigSpec::default() },
                2,
            )
        };
        let field = |kind, name: &str, bytes| check(kind, name, bytes).map_err(|fault| fault.field);
        assert_eq!(check(SecretOrConfigKind::Secret, "db.pass_word-1", 1), Ok(()));
        assert_eq!(field(SecretOrConfigKind::Secret, "a b", 1), Err("Name".into()));
        assert_eq!(field(SecretOrConfigKind::Secret, "-a", 1), Err("Name".into()));
        assert_eq!(field(SecretOrConfigKind::Secret, &"x".repeat(65), 1), Err("Name".into()));
        assert_eq!(field(SecretOrConfigKind::Secret, "a", 0), Err("Data".into()));
        assert_eq!(field(SecretOrConfigKind::Secret, "a", 512_000), Err("Data".into()));
        assert_eq!(field(SecretOrConfigKind::Config, "a", 512_000), Ok(()));
        assert_eq!(field(SecretOrConfigKind::Config, "a", 1_024_000), Err("Data".into()));
    }

    #[test]
    fn a_driver_needs_a_secret_without_data_and_level_5() {
        use SecretOrConfigKind::{Config, Secret};

        let check = |kind, driver: &str, data: &str, level| {
            let spec = SecretOrConfigSpec {
                name: "key".into(),
                content: SensitiveBytes(data.into()),
                driver: Some(SecretDriver { name: driver.into(), ..SecretDriver::default() }),
                ..SecretOrConfigSpec::default()
            };
            validate_secret_or_config(kind, &spec, level).map_err(|fault| fault.field)
        };

        assert_eq!(check(Secret, "vault", "", 5), Ok(()));
        assert_eq!(check(Secret, "vault", "", 4), Err("--driver".into()));
        assert_eq!(check(Config, "vault", "", 5), Err("--driver".into()));
        assert_eq!(check(Secret, "../vault", "", 5), Err("--driver".into()));
        assert_eq!(check(Secret, "vault", "value", 5), Err("Data".into()));
    }
}
