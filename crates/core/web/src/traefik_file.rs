//! Loads the config that stands in for Traefik's file provider.

use serde_json::Value;
use state::Snapshot;
use types::web::{TraefikFile, WebSettings};
use types::{Labels, SecretOrConfigKind};

use crate::WebProblem;

use crate::toml_depth::toml_depth;

/// The parsers recurse. Traefik's own settings are less than ten levels deep.
const DEPTH_MAX: usize = 32;
/// Each value's key repeats those of its parents, so a small file could otherwise become huge.
const KEY_BYTES_MAX: usize = 512;
const VALUES_MAX: usize = 10_000;

/// Returns an empty file if the settings name none.
///
/// # Errors
/// Says that the config is missing, or what is wrong with it.
pub fn load_traefik_file(view: &Snapshot, settings: &WebSettings) -> Result<TraefikFile, String> {
    let Some(name) = &settings.traefik_file else { return Ok(TraefikFile::default()) };
    let missing = || format!("config {name} does not exist: create it with `shoal config create`");
    let config =
        view.secret_or_config_by_name(SecretOrConfigKind::Config, name).ok_or_else(missing)?;
    parse_traefik_file(&config.spec.content.0).map_err(|reason| format!("config {name}: {reason}"))
}

/// Reads Traefik's dynamic configuration in YAML or TOML.
///
/// # Errors
/// Rejects invalid syntax, templates, and Traefik's static configuration.
pub fn parse_traefik_file(bytes: &[u8]) -> Result<TraefikFile, String> {
    let text = base::decode_text(bytes).map_err(|_| "it is not text")?;
    let mut lines = text.lines().map(str::trim).filter(|it| !it.is_empty() && !it.starts_with('#'));
    if lines.clone().any(|line| line.contains("{{")) {
        return Err("Go templates are not supported: fill in their values".to_owned());
    }

    let first_key = lines.next().and_then(|line| line.split(':').next()).unwrap_or_default();
    let parsed: Result<Value, String> = match first_key.contains(['[', '=']) {
        true if toml_depth(&text) > DEPTH_MAX => {
            Err(format!("its values are nested more than {DEPTH_MAX} deep"))
        }
        true => toml::from_str(&text).map_err(|error| error.to_string()),
        false => {
            let budget = serde_saphyr::budget! { max_depth: DEPTH_MAX };
            serde_saphyr::from_str_with_options(&text, serde_saphyr::options! { budget: budget })
                .map_err(|error| error.to_string())
        }
    };
    // Further lines quote the file, which may contain passwords.
    let root = parsed.map_err(|error| error.lines().next().unwrap_or_default().to_owned())?;

    let is_section = |key: &String| ["http", "tcp", "udp", "tls"].contains(&&*key.to_lowercase());
    if !root.as_object().is_some_and(|sections| sections.keys().any(is_section)) {
        return Err("it has no http or tls section: use Traefik's dynamic configuration".to_owned());
    }

    let mut labels = Labels::new();
    flatten("traefik", &root, &mut labels)?;
    Ok(TraefikFile::from_labels(&labels))
}

/// Checks that new content of the `--traefik-file` config takes no route down. `after` is the
/// state with that content.
///
/// # Errors
/// Names the first route that is served now, and would no longer be.
pub fn check_traefik_file_update(before: &Snapshot, after: &Snapshot) -> Result<(), String> {
    let old = crate::WebPlan::new(before);
    let new = crate::WebPlan::new(after);
    for service in after.services() {
        let known = old.problems(before, service.id);
        let problems = new.problems(after, service.id);
        let mut added = problems.iter().filter(|it| !known.contains(it));
        let was_down = known.iter().filter(|it| it.code == WebProblem::NOT_SERVED).count();
        let is_down = problems.iter().filter(|it| it.code == WebProblem::NOT_SERVED);

        // A route that is down already may be so for another reason afterwards.
        if is_down.count() > was_down
            && let Some(problem) = added.find(|it| it.code == WebProblem::NOT_SERVED)
        {
            return Err(format!("service {}: {}", service.spec.name, problem.message));
        }
    }
    Ok(())
}

fn flatten(key: &str, value: &Value, labels: &mut Labels) -> Result<(), String> {
    if key.len() > KEY_BYTES_MAX || labels.len() >= VALUES_MAX {
        return Err(format!(
            "it has over {VALUES_MAX} values, or a key over {KEY_BYTES_MAX} bytes"
        ));
    }

    let scalar = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let text = match value {
        Value::Object(all) if all.is_empty() => "true".to_owned(),
        Value::Object(all) => {
            return all
                .iter()
                .try_for_each(|(name, it)| flatten(&format!("{key}.{name}"), it, labels));
        }
        Value::Array(all) => all.iter().fold(String::new(), |mut text, item| {
            text.push_str(&scalar(item));
            text.push(TraefikFile::ITEM_END);
            text
        }),
        Value::Null => String::new(),
        _ => scalar(value),
    };
    labels.insert(key.to_owned(), text);
    Ok(())
}
