//! Maps a `pre_start` hook to the pre-deploy command of a stack's service.

use crate::YamlNode;

/// Returns the value of `shoal.pre-deploy`, if the service has one hook that only sets `command`.
pub(crate) fn pre_deploy_label(service: &YamlNode) -> Option<String> {
    let [hook] = service["pre_start"].items() else { return None };
    let is_plain = hook.entries().all(|(key, value)| match key {
        "command" => true,
        // The loader fills in the service's own image.
        "image" => value.text() == service["image"].text(),
        _ => !value.is_set(),
    });

    let has_label = service["deploy"]["labels"][types::delivery::PRE_DEPLOY].is_present();
    let command: Vec<&str> = hook["command"].texts().collect();
    (is_plain && !has_label && !command.is_empty()).then(|| serde_json::json!(command).to_string())
}
