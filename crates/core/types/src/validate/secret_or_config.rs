//! Validates the names and sizes of secrets and configs, with Docker's limits. Errors never include
//! the content.

use super::{needs_upgrade, validate_labels};
use crate::{Fault, SecretOrConfigKind, SecretOrConfigSpec};

/// Rejects an invalid secret or config.
pub fn validate_secret_or_config(
    kind: SecretOrConfigKind,
    spec: &SecretOrConfigSpec,
    level: u32,
) -> Result<(), Fault> {
    if level < 2 {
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
    let max = match kind {
        SecretOrConfigKind::Secret => SECRET_BYTES_MAX,
        SecretOrConfigKind::Config => CONFIG_BYTES_MAX,
    };
    if spec.content.0.is_empty() || spec.content.0.len() >= max {
        let message =
            format!("{} data must be larger than 0 and less than {max} bytes", kind.name());
        return Err(Fault::invalid("Data", message));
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
}
