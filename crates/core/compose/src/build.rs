//! Orders a project's builds and collects their secrets.
//!
//! An unsupported `build` field is only rejected when its service is built.

use std::collections::BTreeMap;

use crate::{ComposeError, Project, ReadFile, YamlNode, translate};

impl Project {
    /// Also finds services that a profile disables, as base images often are.
    #[must_use]
    pub fn any_service(&self, name: &str) -> &YamlNode {
        self.root["services"].get(name).unwrap_or(&self.disabled[name])
    }

    /// Groups these services and those they use as contexts into batches. Each batch depends only
    /// on earlier ones. Fails on an unsupported field, a context that names no service with
    /// `build`, or a cycle.
    pub fn build_order<'a>(
        &'a self,
        mut names: Vec<&'a str>,
    ) -> Result<Vec<Vec<&'a str>>, ComposeError> {
        let mut waiting = BTreeMap::<&str, Vec<&str>>::new();
        while let Some(name) = names.pop() {
            if !waiting.contains_key(name) {
                let build = &self.any_service(name)["build"];
                check_fields(build)?;
                let bases = self.bases(build)?;
                names.extend(&bases);
                waiting.insert(name, bases);
            }
        }
        let mut rounds = Vec::new();
        while let Some(first) = waiting.keys().next() {
            let is_free =
                |name: &&str| !waiting[name].iter().any(|base| waiting.contains_key(base));
            let round: Vec<&str> = waiting.keys().copied().filter(is_free).collect();
            if round.is_empty() {
                let contexts = &self.any_service(first)["build"]["additional_contexts"];
                return Err(contexts.error("additional_contexts: the services form a cycle"));
            }
            waiting.retain(|name, _| !round.contains(name));
            rounds.push(round);
        }
        Ok(rounds)
    }

    /// Lists the fields of a service's `build` that have no effect. Compose ignores them too.
    #[must_use]
    pub fn build_warnings(&self, name: &str) -> Vec<ComposeError> {
        let build = &self.any_service(name)["build"];
        let mut all = Vec::new();
        if !matches!(build["isolation"].text(), "" | "default") {
            let text = "build.isolation is ignored: it only applies on Windows";
            all.push(build["isolation"].error(text));
        }
        for secret in build["secrets"].items() {
            for key in ["uid", "gid", "mode"].into_iter().filter(|key| secret[key].is_present()) {
                let advice = "set it in the Dockerfile's RUN --mount instead";
                all.push(secret[key].error(format!("build.secrets.{key} is ignored: {advice}")));
            }
        }
        all
    }

    fn bases<'a>(&self, build: &'a YamlNode) -> Result<Vec<&'a str>, ComposeError> {
        let base = |(_, source): (_, &'a YamlNode)| {
            let name = source.text().strip_prefix("service:")?;
            let found = self.any_service(name)["build"].is_present().then_some(name);
            Some(found.ok_or_else(|| source.error(format!("{name} is not a service with `build`"))))
        };
        build["additional_contexts"].entries().filter_map(base).collect()
    }

    /// The contents of the secrets of a `build`, by the ids that its Dockerfile knows.
    ///
    /// # Errors
    /// One is external, or cannot be read.
    pub fn build_secrets(
        &self,
        build: &YamlNode,
        read: ReadFile<'_>,
    ) -> Result<Vec<(String, Vec<u8>)>, ComposeError> {
        let secret = |item: &YamlNode| {
            let source = &self.root["secrets"][item["source"].text()];
            if !source["file"].is_set() && !source["environment"].is_set() {
                return Err(item.error("a build secret needs `file` or `environment`"));
            }
            let id = item.get("target").filter(|id| id.is_set()).unwrap_or(&item["source"]);
            Ok((id.text().to_owned(), translate::content(self, source, read)?))
        };
        build["secrets"].items().iter().map(secret).collect()
    }
}

fn check_fields(build: &YamlNode) -> Result<(), ComposeError> {
    for (key, only) in [("provenance", "false"), ("sbom", "false")] {
        if build[key].is_set() && build[key].text() != only {
            return Err(build[key].error(format!("build.{key}: only `{only}` is supported")));
        }
    }
    Ok(())
}
