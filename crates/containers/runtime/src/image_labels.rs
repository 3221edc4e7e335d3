//! Selects the labels that a task's container inherits from its image.

use serde_json::Value;
use types::Labels;

/// These labels say who owns a container, which an image's author must not decide.
const RESERVED_PREFIXES: [&str; 4] =
    ["com.docker.compose.", "com.docker.stack.", "com.docker.swarm.", "shoal."];

/// Adds the labels of an image's configuration, unless they are set already or reserved.
pub(crate) fn inherit(labels: &mut Labels, config_json: &str) {
    let image: Value = serde_json::from_str(config_json).unwrap_or_default();
    for (key, value) in image["config"]["Labels"].as_object().into_iter().flatten() {
        if !RESERVED_PREFIXES.iter().any(|prefix| key.starts_with(*prefix)) {
            let value = value.as_str().unwrap_or_default();
            labels.entry(key.clone()).or_insert_with(|| value.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_image_cannot_override_labels_or_claim_an_owner() {
        let image = json!({ "config": { "Labels": {
            "version": "1",
            "tier": "image",
            "com.docker.compose.project": "other",
            "com.docker.stack.namespace": "other",
            "com.docker.swarm.service.id": "other",
            "shoal.stack-rules": "swarm",
        }}});
        let mut labels = Labels::from([("tier".to_owned(), "service".to_owned())]);

        inherit(&mut labels, &image.to_string());
        assert_eq!(json!(labels), json!({ "tier": "service", "version": "1" }));
    }
}
