//! Stores an import's record and phase in a config of Shoal's.
//!
//! There is no lock that a killed command could leave behind. Instead, each command takes over by
//! raising the config's run number, and an earlier command fails before its next change.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value as Json, json};
use swarm_import::json::{id_of, name_of, text};
use swarm_import::{ImportRecord, Phase, Side};
use types::Labels;
use types::labels::{IMPORT, IMPORT_PHASE, import_progress};

use super::clusters::Clusters;
use crate::client::ListFilters;
use crate::error::CliError;

pub(super) struct Journal {
    /// The ID of the config, and so of the import.
    pub(super) id: String,
    pub(super) run: u64,
    pub(super) phase: Phase,
    pub(super) record: ImportRecord,
}

impl Journal {
    pub(super) async fn list(clusters: &Clusters) -> Result<Vec<Self>, CliError> {
        let path = ListFilters::labelled(IMPORT_PHASE).append_to("/configs");
        let mut journals = Vec::new();
        for config in clusters.list(Side::Shoal, &path).await? {
            let labels: Labels =
                serde_json::from_value(config["Spec"]["Labels"].clone()).unwrap_or_default();
            if import_progress(&labels).is_some() {
                let problem = format!("config {} is not a valid import record", name_of(&config));
                journals.push(parse(&config).ok_or_else(|| CliError::invalid_response(&problem))?);
            }
        }
        Ok(journals)
    }

    pub(super) async fn create(
        clusters: &Clusters,
        record: &ImportRecord,
    ) -> Result<Self, CliError> {
        let phase = Phase::Preparing;
        // Two commands that plan the same group choose the same name, so only one succeeds.
        let first = record.services.first().map_or("", |service| service.swarm_id.as_str());
        let data = STANDARD.encode(json!(record).to_string());
        let spec = json!({
            "Name": format!("swarm-import-{first}"),
            "Labels": { IMPORT: record.name(), IMPORT_PHASE: phase.name(), RUN: "0" },
            "Data": data,
        });

        let created = clusters.post(Side::Shoal, "/configs/create", &spec).await?;
        Ok(Self { id: id_of(&created).to_owned(), run: 0, phase, record: record.clone() })
    }

    /// The value of the label on the objects that this command writes.
    pub(super) fn mark(&self) -> String {
        format!("{}/{}", self.id, self.run)
    }

    /// `true` if any command of this import has written the service, secret or config.
    pub(super) fn owns(&self, object: &Json) -> bool {
        text(&object["Spec"]["Labels"][IMPORT]).starts_with(&self.id)
    }

    /// Fails if another command has changed the import. Returns the config.
    pub(super) async fn check(&self, clusters: &Clusters) -> Result<Json, CliError> {
        let path = format!("/configs/{}", self.id);
        match clusters.get(Side::Shoal, &path).await {
            Ok(config) if progress(&config) == Some((self.run, self.phase)) => Ok(config),
            Err(error) if !error.is_not_found() => Err(error),
            _ => Err(CliError::failed("another command has taken over this import")),
        }
    }

    pub(super) async fn store(
        &mut self,
        clusters: &Clusters,
        run: u64,
        phase: Phase,
    ) -> Result<(), CliError> {
        let config = self.check(clusters).await?;
        let mut spec = config["Spec"].clone();
        spec["Labels"][RUN] = json!(run.to_string());
        spec["Labels"][IMPORT_PHASE] = json!(phase.name());
        clusters.update(Side::Shoal, "config", &config, &spec).await?;

        self.run = run;
        self.phase = phase;
        Ok(())
    }
}

fn parse(config: &Json) -> Option<Journal> {
    let (run, phase) = progress(config)?;
    let data = STANDARD.decode(text(&config["Spec"]["Data"])).ok()?;
    let record = serde_json::from_slice(&data).ok()?;
    Some(Journal { id: id_of(config).to_owned(), run, phase, record })
}

fn progress(config: &Json) -> Option<(u64, Phase)> {
    let labels = &config["Spec"]["Labels"];
    Some((text(&labels[RUN]).parse().ok()?, Phase::from_name(text(&labels[IMPORT_PHASE]))?))
}

/// The label that counts the commands.
const RUN: &str = types::labels::IMPORT_RUN;
