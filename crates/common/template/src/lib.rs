//! Expands Go templates in service specs, secrets and configs, for each task.
//!
//! The available names are Docker's. An unknown name is an error, never an empty string. Text
//! without `{{` is returned unchanged.

mod nesting;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use gtmpl_ng::{Context, Func, FuncError, Template, Value};
use types::{ContainerSpec, Fault, Labels};

pub use crate::nesting::{NestingError, check_nesting};

/// The values that a template can refer to.
#[derive(Clone, Debug, Default)]
pub struct TemplateContext {
    pub service_id: String,
    pub service_name: String,
    pub service_labels: Labels,
    pub node_id: String,
    pub node_hostname: String,
    pub architecture: String,
    pub os: String,
    pub task_id: String,
    /// `web.1.<task id>`.
    pub task_name: String,
    pub slot: String,
}

/// The secrets, configs and variables that a templated secret or config can include by name.
#[derive(Default)]
pub struct TemplateSources {
    pub secrets: BTreeMap<String, String>,
    pub configs: BTreeMap<String, String>,
    pub env: BTreeMap<String, String>,
}

impl TemplateContext {
    /// A context with every name set, for validating a template before there is a task.
    #[must_use]
    pub fn sample() -> Self {
        // As long as they are, so that a template may cut them.
        let id = || "0123456789abcdefghijklmno".to_owned();
        let text = || "example-of-any-name".to_owned();
        Self {
            service_id: id(),
            service_name: text(),
            service_labels: Labels::new(),
            node_id: id(),
            node_hostname: text(),
            architecture: text(),
            os: text(),
            task_id: id(),
            task_name: text(),
            slot: "1".into(),
        }
    }

    fn value(&self) -> Value {
        let object = |pairs: Vec<(&str, Value)>| {
            let pairs = pairs.into_iter().map(|(key, value)| (key.to_owned(), value));
            Value::Object(pairs.collect::<HashMap<_, _>>())
        };
        let text = |text: &String| Value::from(text.as_str());
        let labels = self.service_labels.iter().map(|(key, value)| (key.clone(), text(value)));
        let platform =
            object(vec![("Architecture", text(&self.architecture)), ("OS", text(&self.os))]);
        object(vec![
            (
                "Service",
                object(vec![
                    ("ID", text(&self.service_id)),
                    ("Name", text(&self.service_name)),
                    ("Labels", Value::Map(labels.collect())),
                ]),
            ),
            (
                "Node",
                object(vec![
                    ("ID", text(&self.node_id)),
                    ("Hostname", text(&self.node_hostname)),
                    ("Platform", platform),
                ]),
            ),
            (
                "Task",
                object(vec![
                    ("ID", text(&self.task_id)),
                    ("Name", text(&self.task_name)),
                    ("Slot", text(&self.slot)),
                ]),
            ),
        ])
    }

    /// Expands the templates in `text`.
    ///
    /// # Errors
    /// What is wrong with a template.
    pub fn expand(&self, text: &str) -> Result<String, String> {
        self.render(text, &[("join", join as Func)], TemplateSources::default())
    }

    /// Expands the content of a secret or config. Fails if it includes something that the task
    /// doesn't have.
    pub fn expand_content(&self, text: &str, quotes: TemplateSources) -> Result<String, String> {
        let functions: [(&str, Func); 4] =
            [("join", join), ("secret", secret), ("config", config), ("env", env)];
        self.render(text, &functions, quotes)
    }

    fn render(
        &self,
        text: &str,
        functions: &[(&str, Func)],
        sources: TemplateSources,
    ) -> Result<String, String> {
        if !text.contains("{{") {
            return Ok(text.to_owned());
        }
        check_nesting(text).map_err(|error| error.to_string())?;
        let render = move || {
            SOURCES.set(sources);
            let mut template = Template::default();
            template.add_func("index", index);
            template.add_funcs(functions);
            template.parse(text).map_err(|error| error.to_string())?;
            template.render(&Context::from(self.value())).map_err(|error| error.to_string())
        };
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
            let thread = thread.spawn_scoped(scope, render).map_err(|error| error.to_string())?;
            thread.join().unwrap_or_else(|_| Err("the template engine failed".to_owned()))
        })
    }

    /// Expands environment values, the host name and mounts. The error names the field.
    pub fn expand_spec(&self, spec: &mut ContainerSpec) -> Result<(), Fault> {
        replace_templates(spec, |text| self.expand(text))
    }
}

/// Rejects a spec whose templates would fail on every node. Those that the `stored` spec has too
/// are skipped, so that they never block another change.
pub fn check_spec(spec: &ContainerSpec, stored: Option<&ContainerSpec>) -> Result<(), Fault> {
    let mut known = BTreeSet::new();
    replace_templates(&mut stored.cloned().unwrap_or_default(), |text| {
        known.insert(text.to_owned());
        Ok(String::new())
    })?;
    let sample = TemplateContext::sample();
    replace_templates(&mut spec.clone(), |text| match known.contains(text) {
        true => Ok(String::new()),
        false => sample.expand(text),
    })
}

/// Replaces each field that may hold a template with the result of `expand`.
fn replace_templates(
    spec: &mut ContainerSpec,
    mut expand: impl FnMut(&str) -> Result<String, String>,
) -> Result<(), Fault> {
    let wrong = |field: &'static str, what: &'static str| {
        move |error: String| Fault::invalid(field, format!("expanding {what} failed: {error}"))
    };
    for entry in &mut spec.env {
        let filled = match entry.split_once('=') {
            Some((name, value)) => expand(value).map(|value| format!("{name}={value}")),
            None => continue,
        };
        *entry = filled.map_err(wrong("--env", "env"))?;
    }
    spec.hostname = expand(&spec.hostname).map_err(wrong("--hostname", "hostname"))?;
    for mount in &mut spec.mounts {
        let volume = mount.volume.iter_mut();
        let options = volume.flat_map(|volume| {
            let driver = volume.driver.iter_mut().flat_map(|driver| driver.options.values_mut());
            volume.labels.values_mut().chain(driver)
        });
        for text in options.chain([&mut mount.source, &mut mount.target]) {
            *text = expand(text).map_err(wrong("--mount", "mounts"))?;
        }
    }
    Ok(())
}

/// Even within the limits on nesting, the library may need more stack than its caller has left.
const STACK_BYTES: usize = 16 << 20;

thread_local! {
    /// Template functions receive nothing but their arguments, so they read their data from here.
    static SOURCES: RefCell<TemplateSources> = RefCell::default();
}

fn lookup(
    kind: &str,
    args: &[Value],
    of: fn(&TemplateSources) -> &BTreeMap<String, String>,
) -> Result<Value, FuncError> {
    let Some(Value::String(name)) = args.first() else {
        return Err(FuncError::ExactlyXArgs(kind.to_owned(), 1));
    };
    let found = SOURCES.with_borrow(|quotes| of(quotes).get(name).cloned());
    let missing = || FuncError::Generic(format!("{kind} {name} is not available to this task"));
    found.map(Value::from).ok_or_else(missing)
}

fn secret(args: &[Value]) -> Result<Value, FuncError> {
    lookup("secret", args, |quotes| &quotes.secrets)
}

fn config(args: &[Value]) -> Result<Value, FuncError> {
    lookup("config", args, |quotes| &quotes.configs)
}

fn env(args: &[Value]) -> Result<Value, FuncError> {
    lookup("env", args, |quotes| &quotes.env)
}

/// As in Go, a missing label is the empty string.
fn index(args: &[Value]) -> Result<Value, FuncError> {
    let found = gtmpl_ng::funcs::index(args)?;
    Ok(if matches!(found, Value::NoValue) { "".into() } else { found })
}

/// The separator comes first, as in Docker's templates.
fn join(args: &[Value]) -> Result<Value, FuncError> {
    let texts: Vec<String> = args.iter().map(ToString::to_string).collect();
    match texts.split_first() {
        Some((separator, parts)) => Ok(parts.join(separator).into()),
        None => Err(FuncError::AtLeastXArgs("join".into(), 1)),
    }
}

#[cfg(test)]
mod tests {
    use types::{Mount, VolumeOptions};

    use super::*;

    fn scope() -> TemplateContext {
        TemplateContext {
            service_name: "db".into(),
            service_labels: Labels::from([("tier".into(), "one".into())]),
            node_hostname: "host-7".into(),
            slot: "3".into(),
            ..TemplateContext::sample()
        }
    }

    #[test]
    fn names_are_dockers() {
        for (text, filled) in [
            ("plain {", "plain {"),
            ("{{.Service.Name}}-{{.Task.Slot}}", "db-3"),
            ("{{.Node.Hostname}} {{index .Service.Labels \"tier\"}}", "host-7 one"),
            ("{{join \"-\" .Service.Name .Task.Slot}}", "db-3"),
            ("<{{index .Service.Labels \"none\"}}>", "<>"),
            ("{{slice .Node.ID 0 4}}", "0123"),
            ("{{if eq .Task.Slot \"3\"}}third{{end}}", "third"),
        ] {
            assert_eq!(scope().expand(text).as_deref(), Ok(filled), "{text}");
        }
        for text in ["{{.Node.Labels}}", "{{.Nope}}", "{{", "{{nope 1}}", "{{secret \"x\"}}"] {
            assert!(scope().expand(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_containers_fields_are_filled_in() {
        let volume = VolumeOptions {
            labels: Labels::from([("slot".into(), "{{.Task.Slot}}".into())]),
            ..VolumeOptions::default()
        };
        let mut spec = ContainerSpec {
            env: vec!["A={{.Task.Slot}}".into(), "B".into()],
            hostname: "{{.Service.Name}}-{{.Task.Slot}}".into(),
            mounts: vec![Mount {
                source: "data-{{.Task.Slot}}".into(),
                target: "/data".into(),
                volume: Some(volume),
                ..Mount::default()
            }],
            ..ContainerSpec::default()
        };
        scope().expand_spec(&mut spec).unwrap();
        assert_eq!((spec.env[0].as_str(), spec.hostname.as_str()), ("A=3", "db-3"));
        assert_eq!(spec.mounts[0].source, "data-3");
        assert_eq!(spec.mounts[0].volume.as_ref().unwrap().labels["slot"], "3");
        spec.hostname = "{{.X}}".into();
        assert_eq!(scope().expand_spec(&mut spec).unwrap_err().field, "--hostname");
    }

    #[test]
    fn contents_can_include_the_tasks_secrets_and_configs() {
        let quotes = || TemplateSources {
            secrets: BTreeMap::from([("key".into(), "s3".into())]),
            env: BTreeMap::from([("A".into(), "b".into())]),
            ..TemplateSources::default()
        };
        let text = "{{secret \"key\"}} {{env \"A\"}} {{.Task.Slot}}";
        assert_eq!(scope().expand_content(text, quotes()).as_deref(), Ok("s3 b 3"));
        let error = scope().expand_content("{{secret \"other\"}}", quotes()).unwrap_err();
        assert!(error.contains("not available"), "{error}");
    }

    #[test]
    fn a_stored_template_that_is_too_deep_fails_its_task_but_blocks_no_update() {
        let deep = |depth| format!("A={{{{{}1{}}}}}", "(".repeat(depth), ")".repeat(depth));
        let spec = |env: Vec<String>| ContainerSpec { env, ..ContainerSpec::default() };
        let mut stored = spec(vec![deep(200)]);
        assert_eq!(check_spec(&stored, None).unwrap_err().field, "--env");
        assert_eq!(check_spec(&spec(vec!["B=1".into(), deep(200)]), Some(&stored)), Ok(()));
        assert!(check_spec(&spec(vec![deep(201)]), Some(&stored)).is_err());
        assert!(scope().expand_spec(&mut stored).is_err());
    }
}
