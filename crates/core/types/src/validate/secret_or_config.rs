//! Validates the names and sizes of secrets and configs, with Docker's limits. Errors never include
//! the content.

use super::{check_labels, older};
use crate::{DataKind, DataSpec, Fault};

/// Rejects an invalid secret or config.
pub fn check_data(kind: DataKind, spec: &DataSpec, level: u32) -> Result<(), Fault> {
    if level < 2 {
        return Err(older(kind.name()));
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
    check_labels("--label", &spec.labels)?;
    if !matches!(spec.template.as_str(), "" | "golang") {
        let message = format!("`{}` is not a driver of templates: write golang", spec.template);
        return Err(Fault::invalid("--template-driver", message));
    }
    let max = match kind {
        DataKind::Secret => SECRET_BYTES_MAX,
        DataKind::Config => CONFIG_BYTES_MAX,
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
    use crate::DataContent;

    #[test]
    fn names_and_sizes_are_dockers() {
        let check = |kind, name: &str, bytes| {
            let content = DataContent(vec![b'x'; bytes]);
            check_data(kind, &DataSpec { name: name.into(), content, ..DataSpec::default() }, 2)
        };
        let field = |kind, name: &str, bytes| check(kind, name, bytes).map_err(|fault| fault.field);
        assert_eq!(check(DataKind::Secret, "db.pass_word-1", 1), Ok(()));
        assert_eq!(field(DataKind::Secret, "a b", 1), Err("Name".into()));
        assert_eq!(field(DataKind::Secret, "-a", 1), Err("Name".into()));
        assert_eq!(field(DataKind::Secret, &"x".repeat(65), 1), Err("Name".into()));
        assert_eq!(field(DataKind::Secret, "a", 0), Err("Data".into()));
        assert_eq!(field(DataKind::Secret, "a", 512_000), Err("Data".into()));
        assert_eq!(field(DataKind::Config, "a", 512_000), Ok(()));
        assert_eq!(field(DataKind::Config, "a", 1_024_000), Err("Data".into()));
    }
}
