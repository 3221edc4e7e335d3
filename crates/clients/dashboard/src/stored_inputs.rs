//! Fetches the directory, variables and env files of a stack's last deploy, so that an edit doesn't
//! need them again.
//!
//! The values go from the API to the CLI's standard input, both with the user's own permissions,
//! and never to the browser.

use docker_api::object::{StackFiles, StoredInputs};
use docker_api::percent_encode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use types::stack::{StackInputs, StackSource};
use types::{ErrorCode, Fault};

use crate::daemon::Daemon;
use crate::output::HiddenValue;

/// The stack whose last deploy an edit starts from.
#[derive(Deserialize)]
pub(crate) struct LastDeploy {
    stack: String,
}

pub(crate) struct KeptInputs {
    pub(crate) stored: StoredInputs,
    /// The values that the command's output must not show.
    pub(crate) hidden: Vec<HiddenValue>,
}

impl LastDeploy {
    /// `edited` are the texts of the files in the editor.
    pub(crate) async fn fetch(
        &self,
        daemon: &Daemon,
        edited: &[&str],
    ) -> Result<KeptInputs, Fault> {
        let stored: StoredInputs = self.get(daemon, "inputs").await?;
        let files: StackFiles = self.get(daemon, "source").await?;
        let mut hidden = values(&stored, &files.source, edited);

        // After a failed deploy, a preview also shows the values of the one before.
        let previous = self.get(daemon, "inputs?previous=1").await?;
        let files: StackFiles = self.get(daemon, "source?previous=1").await?;
        hidden.extend(values(&previous, &files.source, &[]));

        // Hiding a value such as `shop` would make every name in the output unreadable.
        hidden.retain(|it| !self.stack.contains(&it.value));
        Ok(KeptInputs { stored, hidden })
    }

    /// A stack that has no record has no inputs, and the CLI then asks for the values.
    async fn get<T>(&self, daemon: &Daemon, part: &str) -> Result<T, Fault>
    where
        T: Default + DeserializeOwned,
    {
        let path = format!("/shoal/stacks/{}/{part}", percent_encode(&self.stack));
        match daemon.send(&path, None).await {
            Err(fault) if fault.code == ErrorCode::NotFound => Ok(T::default()),
            response => Ok(docker_api::decode_json(response?.body())?),
        }
    }
}

/// The values that the deployed or the edited Compose files may refer to. The others only reach a
/// service's environment, which the output never shows.
fn values(stored: &StoredInputs, source: &StackSource, edited: &[&str]) -> Vec<HiddenValue> {
    let StackInputs { variables, files } = &stored.inputs;
    let outer = |name: &str| Some(variables.get(name)?.0.clone());
    let in_files = files.values().flat_map(|text| compose::dotenv::variables(&text.0, &outer));

    let deployed = source.files.iter().map(|file| file.content.0.as_str());
    let texts = Vec::from_iter(deployed.chain(edited.iter().copied()));
    let used = in_files.filter(|(name, _)| texts.iter().any(|text| text.contains(name)));

    let all = used.chain(variables.iter().map(|(name, value)| (name.clone(), value.0.clone())));
    let mut hidden = Vec::new();
    for (name, value) in all.filter(|(name, _)| name != compose::PROFILES_VARIABLE) {
        // A `command` that is one string splits a value into words, and removes its quotes.
        let mut spellings = compose::split_words(&value).unwrap_or_default();
        spellings.retain(|word| *word != value);
        spellings.push(value);
        hidden.extend(spellings.into_iter().map(|value| HiddenValue { name: name.clone(), value }));
    }
    hidden
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_used_values_of_any_env_file_are_hidden_as_compose_reads_them() {
        let text = "export KEY=hunter # the key\nURL: \"db://${HOST}\"\nUNUSED=production";
        let stored = json!({"Variables": {"HOST": "the vault"}, "Files": {"prod.env": text}});
        let source = json!({"Files": [{"Content": "command: ${KEY}"}]});

        let hidden = values(&from_value(stored).unwrap(), &from_value(source).unwrap(), &["$URL"]);
        let hidden = Vec::from_iter(hidden.iter().map(|it| it.value.as_str()));
        assert_eq!(
            hidden,
            ["hunter", "db://the", "vault", "db://the vault", "the", "vault", "the vault"]
        );
    }
}
