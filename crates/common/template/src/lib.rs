//! Expands Go templates in service specs, secrets and configs, for each task.
//!
//! The available names are Docker's. An unknown name is an error, never an empty string. Text
//! without `{{` is returned unchanged.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};

use gtmpl_ng::{Context, Func, FuncError, Template, Value};
use types::{ContainerSpec, Fault, Labels};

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
        self.render(text, &[("join", join as Func)])
    }

    /// Expands the content of a secret or config. Fails if it includes something that the task
    /// doesn't have.
    pub fn expand_content(&self, text: &str, quotes: TemplateSources) -> Result<String, String> {
        SOURCES.with_borrow_mut(|known| *known = quotes);
        let functions: [(&str, Func); 4] =
            [("join", join), ("secret", secret), ("config", config), ("env", env)];
        let filled = self.render(text, &functions);
        SOURCES.with_borrow_mut(|known| *known = TemplateSources::default());
        filled
    }

    fn render(&self, text: &str, functions: &[(&str, Func)]) -> Result<String, String> {
        if !text.contains("{{") {
            return Ok(text.to_owned());
        }
        let mut template = Template::default();
        template.add_func("index", index);
        for (name, function) in functions {
            template.add_func(name, *function);
        }
        template.parse(text).map_err(|error| error.to_string())?;
        template.render(&Context::from(self.value())).map_err(|error| error.to_string())
    }

    /// Expands environment values, the host name and mounts. The error names the field.
    pub fn expand_spec(&self, spec: &mut ContainerSpec) -> Result<(), Fault> {
        let wrong = |field: &'static str, what: &'static str| {
            move |error: String| Fault::invalid(field, format!("expanding {what} failed: {error}"))
        };
        for entry in &mut spec.env {
            let filled = match entry.split_once('=') {
                Some((name, value)) => self.expand(value).map(|value| format!("{name}={value}")),
                None => continue,
            };
            *entry = filled.map_err(wrong("--env", "env"))?;
        }
        spec.hostname = self.expand(&spec.hostname).map_err(wrong("--hostname", "hostname"))?;
        for mount in &mut spec.mounts {
            let volume = mount.volume.iter_mut();
            let options = volume.flat_map(|volume| {
                let driver =
                    volume.driver.iter_mut().flat_map(|driver| driver.options.values_mut());
                volume.labels.values_mut().chain(driver)
            });
            for text in options.chain([&mut mount.source, &mut mount.target]) {
                *text = self.expand(text).map_err(wrong("--mount", "mounts"))?;
            }
        }
        Ok(())
    }
}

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
}
