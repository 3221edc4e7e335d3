//! Parses `--secret`, whose `env` field becomes a container label.

use types::delivery::SECRET_ENV_PREFIX;
use types::{ContainerSpec, FileReference};

use super::mounts::{fields, file_from_fields};

#[derive(Clone, Debug)]
pub(crate) struct SecretOption {
    pub(crate) file: FileReference,
    variables: Vec<String>,
}

pub(crate) fn parse_secret(text: &str) -> Result<SecretOption, String> {
    let mut variables = Vec::new();
    let mut others = Vec::new();
    for field in fields(text)? {
        match field.strip_prefix("env=") {
            Some("") => return Err("env needs the name of a variable".to_owned()),
            Some(name) => variables.push(name.to_owned()),
            None => others.push(field),
        }
    }
    Ok(SecretOption { file: file_from_fields(text, &others)?, variables })
}

/// Updates the labels of the variables. Call it while the container still has the removed secrets.
pub(crate) fn change_variables(
    container: &mut ContainerSpec,
    removed: &[String],
    added: &[SecretOption],
) {
    let label = |name: &str| format!("{SECRET_ENV_PREFIX}{name}");

    // A secret that takes over another one's target also takes over its variables.
    let is_gone = |file: &FileReference| {
        removed.contains(&file.name) && added.iter().all(|new| new.file.target != file.target)
    };
    let gone = container.secret_env().filter(|(_, file)| is_gone(file));
    let gone: Vec<String> = gone.map(|(name, _)| label(name)).collect();
    container.labels.retain(|key, _| !gone.contains(key));

    for SecretOption { file, variables } in added {
        // A label's value matches names before targets, so another secret could shadow this one.
        let kept = container.secrets.iter().filter(|it| !removed.contains(&it.name));
        let mut all = kept.chain(added.iter().map(|it| &it.file));
        let value = if all.any(|it| it.name == file.target) { &file.name } else { &file.target };
        container.labels.extend(variables.iter().map(|name| (label(name), value.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_is_added_and_removed_with_its_secret() {
        let secret = parse_secret("source=pw,env=PASSWORD").unwrap();
        let mut container =
            ContainerSpec { secrets: vec![secret.file.clone()], ..ContainerSpec::default() };
        change_variables(&mut container, &[], &[secret]);
        assert_eq!(container.labels["shoal.secret-env.PASSWORD"], "pw");

        let successor = parse_secret("source=pw2,target=pw").unwrap();
        change_variables(&mut container, &["pw".to_owned()], &[successor]);
        assert_eq!(container.labels.len(), 1);

        change_variables(&mut container, &["pw".to_owned()], &[]);
        assert!(container.labels.is_empty());
        assert!(parse_secret("env=A").is_err() && parse_secret("source=pw,env=").is_err());
    }
}
