//! Checks that a fault in a stack names the field of the file and its line, whichever field it is.

use std::collections::BTreeSet;
use std::path::Path;

use compose::fields::{FieldForm, SERVICE};
use compose::{ComposeError, LoadOptions, Project};
use serde_json::{Value as Json, json};
use types::{ErrorCode, Fault};

use crate::commands::stack::plan::specs;
use crate::error::CliError;

fn load(text: &str) -> Result<Project, ComposeError> {
    let files = vec!["/c.yml".to_owned()];
    let options = LoadOptions { files, name: "shop".into(), is_stack: true, ..<_>::default() };
    compose::load(&options, &|path| Ok((path == "/c.yml").then(|| text.into())))
}

fn offline_error(project: &Project) -> Option<String> {
    let specs = match specs(project) {
        Ok(specs) => specs,
        Err(error) => return Some(error.message),
    };
    let fault = specs.iter().find_map(|(_, spec)| super::labels(spec).err())?;
    Some(project.locate("services", "web", &fault).to_string())
}

/// A value with one wrong scalar in it, and the keys that lead to that scalar.
struct Mistake {
    keys: Vec<&'static str>,
    value: Json,
}

/// Values that have the form that the schema wants, but that validation is likely to reject.
fn mistakes(form: &FieldForm) -> Vec<Mistake> {
    let scalars = match form.long() {
        FieldForm::List(item) => {
            let wrap = |it: Mistake| Mistake { value: json!([it.value]), ..it };
            return mistakes(item).into_iter().map(wrap).collect();
        }
        FieldForm::Map(item) => {
            let wrap = |it: Mistake| Mistake { value: json!({ "default": it.value }), ..it };
            return mistakes(item).into_iter().map(wrap).collect();
        }
        FieldForm::Object(fields) => {
            let of_field = |field: &'static compose::fields::FieldSpec| {
                mistakes(&field.form).into_iter().map(|it| {
                    let mut value = required_fields(form);
                    value[field.name] = it.value;
                    Mistake { keys: [vec![field.name], it.keys].concat(), value }
                })
            };
            return fields.iter().flat_map(of_field).collect();
        }
        FieldForm::Int | FieldForm::Mode => vec![json!(-7), json!(60_000), json!(1_i64 << 40)],
        FieldForm::Float => vec![json!(-7.0), json!(0.000_01), json!(1e9)],
        FieldForm::Bytes => vec![json!(512), json!(-1), json!("4096p")],
        FieldForm::Duration => vec![json!("99999h")],
        FieldForm::Word(words) => words.iter().map(|word| json!(word)).collect(),
        FieldForm::Flag => vec![json!(true)],
        _ => vec![json!("?? wrong"), json!("wrong=?? wrong"), json!("a\0b")],
    };
    scalars.into_iter().map(|value| Mistake { keys: Vec::new(), value }).collect()
}

/// The rest of a valid mount, port, secret or limit.
fn required_fields(form: &FieldForm) -> Json {
    let has = |name| form.field(name).is_some();
    match () {
        () if has("image") && has("deploy") => json!({ "image": "web" }),
        () if has("consistency") => json!({ "type": "volume", "target": "/data" }),
        () if has("published") => json!({ "target": 80 }),
        () if has("uid") => json!({ "source": "key" }),
        () if has("soft") => json!({ "soft": 1, "hard": 2 }),
        () => json!({}),
    }
}

#[test]
fn a_wrong_value_in_any_field_is_reported_at_that_field() {
    let mut wrong = BTreeSet::new();
    let mut rejected = BTreeSet::new();
    for Mistake { keys, value } in mistakes(&SERVICE) {
        let files = json!({ "key": { "external": true } });
        let file = json!({ "services": { "web": value }, "secrets": files, "configs": files });
        let text = format!("{file:#}");
        let Some(error) = load(&text).ok().as_ref().and_then(offline_error) else { continue };
        rejected.insert(keys.join("."));

        // Only `deploy` is so large that its own line says too little.
        let key = if keys[0] == "deploy" { keys[1] } else { keys[0] };
        let lines = Vec::from_iter(text.lines());
        let start = lines.iter().position(|it| it.contains("\"web\": {")).unwrap();
        let first = start
            + lines[start..].iter().position(|it| it.contains(&format!("\"{key}\":"))).unwrap();
        let indent = |line: &str| line.len() - line.trim_start().len();
        let inside = lines[first + 1..].iter().take_while(|it| indent(it) > indent(lines[first]));

        let line: usize = error.split(':').nth(1).and_then(|it| it.parse().ok()).unwrap_or(0);
        let is_at_field = (first + 1..=first + 1 + inside.count()).contains(&line);
        let names_spec = ["TaskTemplate", "Config.", " --"].iter().any(|it| error.contains(it));
        if !is_at_field || names_spec {
            wrong.insert(format!("{}: {error}", keys.join(".")));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(rejected.len() > 80, "only these fields were rejected: {rejected:?}");
}

/// The sources that validate a stack's objects, below `crates`.
const VALIDATION: &str = "core/types/src/validate.rs core/types/src/validate/container.rs \
    core/types/src/validate/log_driver.rs core/types/src/validate/network.rs \
    core/types/src/validate/local_network.rs core/types/src/validate/secret_or_config.rs \
    core/types/src/constraint.rs core/types/src/device.rs core/types/src/sandbox.rs \
    core/state/src/apply/network.rs core/state/src/apply/service.rs core/web/src/checks.rs \
    control/manager/src/api/services.rs control/manager/src/api/networks.rs";

/// The options in those sources that no field of a Compose file stands for.
const WITHOUT_FIELD: &str = "--name --update --rollback --label-add --cpuset-mems --ingress \
    --with-registry-auth --config-only --config-from --scope --data-path-port --encryption-ports \
    --default-addr-pool --default-addr-pool-mask-length --task-history-limit --cert-expiry \
    --dispatcher-heartbeat --snapshot-interval --max-snapshots --autolock";

#[test]
fn every_option_that_validation_names_has_a_field() {
    let project = load("services: {web: {image: web}}").unwrap();
    let has_field = |option: &str| {
        let fault = Fault::invalid("", format!("add {option}"));
        let is_replaced = |kind| !project.locate(kind, "web", &fault).message.contains("--");
        is_replaced("services") || is_replaced("networks")
    };

    let mut missing = BTreeSet::new();
    for file in VALIDATION.split_whitespace() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file);
        let source = std::fs::read_to_string(path).unwrap();
        let code = source.split("#[cfg(test)]").next().unwrap();
        for text in code.split('"').filter(|text| text.starts_with("--") && !text.contains('{')) {
            let option = text.split(' ').next().unwrap().to_owned();
            let is_exempt = WITHOUT_FIELD.split_whitespace().any(|it| it == option);
            missing.extend((!is_exempt && !has_field(&option)).then_some(option));
        }
    }
    assert!(missing.is_empty(), "add rows to the options of compose::locate: {missing:?}");
}

#[test]
fn an_error_points_to_the_value_that_is_wrong_and_says_what_to_do() {
    for (lines, expected) in [
        (
            "deploy:\n      resources:\n        limits:\n          memory: 512",
            "7:11: services.web.deploy.resources.limits.memory: invalid memory value 512: Must be \
             at least 4MiB\nhint: a number without a unit means bytes: did you mean 512m?",
        ),
        (
            "deploy:\n      placement:\n        constraints:\n        - node.role==worker\n        \
             - node.rol==manager",
            "8:11: services.web.deploy.placement.constraints: ",
        ),
        (
            "working_dir: tmp",
            "4:5: services.web.working_dir: must be an absolute path\nhint: correct `working_dir`",
        ),
        (
            "deploy:\n      labels:\n        team: a\n        shoal.schedule: '@daily'",
            "7:9: services.web.deploy.labels.shoal.schedule: only jobs can run on a schedule: use \
             `deploy.mode` replicated-job",
        ),
        (
            "volumes: ['data:/data']\nvolumes:\n  data:\n    labels: {shoal.max-loss: soon}",
            "7:14: volumes.data.labels.shoal.max-loss: ",
        ),
    ] {
        let project = load(&format!("services:\n  web:\n    image: web\n    {lines}\n")).unwrap();
        let error = offline_error(&project).unwrap();
        assert!(error.starts_with(&format!("/c.yml:{expected}")), "{error}");
    }
}

#[test]
fn the_managers_fault_is_located_only_if_they_name_its_object() {
    let text = "services:\n  web:\n    image: web\n    ports:\n    - 9090:8080\n    - 8080:80\n";
    let project = load(text).unwrap();
    let fault = Fault::invalid("--publish", "port '8080' is in use").hint("publish another port");
    let fault = Fault { code: ErrorCode::Conflict, ..fault };

    let error = CliError::from_daemon(fault.clone().in_object("services", "shop_web"));
    let error = error.locate(&project);
    assert_eq!(error.message, "/c.yml:6:7: services.web.ports: port '8080' is in use");
    assert_eq!(error.hint, "publish another port");

    let older = CliError::from_daemon(fault);
    assert_eq!(older.clone().locate(&project), older);
}
