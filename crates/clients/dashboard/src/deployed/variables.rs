//! Finds the values of a stack's variables, by comparing the fields that use them with the specs.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;

use super::template::{Budget, Solution, Template, Values};
use super::{DeployedService, entries, items, text};

/// A field as it was written, and the texts of which it became one.
struct Clue {
    template: Template,
    texts: Vec<String>,
}

struct Clues<'a> {
    set: &'a BTreeSet<String>,
    /// Fields that a spec has exactly as they were expanded.
    exact: Vec<Clue>,
    /// Fields whose spelling is lost, such as `512m`. They only count for the other variables.
    converted: Vec<Clue>,
    budget: Budget,
}

pub(super) struct Recovered {
    pub text: String,
    /// `false` if the text only has the same effect in the field that revealed it: `512m` comes
    /// back as a number of bytes, and a word of a command without its quotes and backslashes.
    pub is_exact: bool,
}

/// Leaves out a variable that no field reveals, or that has different values in two places.
pub(super) fn recover(
    services: &[DeployedService<'_>],
    set: &BTreeSet<String>,
) -> BTreeMap<String, Recovered> {
    let mut clues = Clues { set, exact: Vec::new(), converted: Vec::new(), budget: Budget::new() };
    for service in services {
        clues.add_texts(service);
        clues.add_commands(service);
        clues.add_numbers(service);
        clues.add_ports(service);
        clues.add_mounts(service);
    }

    let Clues { exact, converted, mut budget, .. } = clues;
    let mut known = Values::new();
    let mut disputed = BTreeSet::new();
    // The variables that the exact fields have revealed.
    let mut settled = BTreeSet::<&str>::new();
    for group in [&exact, &converted] {
        settled = known.keys().copied().collect();
        // A value from one field can make another field unambiguous.
        for clue in (0..ROUNDS).flat_map(|_| group) {
            let mut solve = |known: &Values<'_>| {
                clue.template.solve(&clue.texts, known, &mut budget) != Solution::None
            };
            if solve(&Values::new()) && !solve(&known) {
                disputed.extend(clue.template.variables().filter(|it| !settled.contains(it)));
            } else if let Solution::Unique(values) =
                clue.template.solve(&clue.texts, &known, &mut budget)
            {
                known.extend(values);
            }
        }
    }

    // A search that was cut short may have missed a dispute.
    let is_complete = budget.spend(0);
    known.retain(|name, _| is_complete && !disputed.contains(name));
    let recovered = |(name, value): (&str, &str)| {
        (name.to_owned(), Recovered { text: value.to_owned(), is_exact: settled.contains(name) })
    };
    known.into_iter().map(recovered).collect()
}

impl Clues<'_> {
    fn clue(&mut self, written: &str, texts: impl Iterator<Item = String>) -> Option<Clue> {
        let template = Template::parse(written, self.set)?;
        Some(Clue { template, texts: texts.take_while(|it| self.budget.spend(it.len())).collect() })
    }

    fn add_exact(&mut self, written: &str, deployed: Option<&str>) {
        let clue = self.clue(written, deployed.into_iter().map(str::to_owned));
        self.exact.extend(clue);
    }

    fn add_converted(&mut self, written: &str, deployed: impl IntoIterator<Item = String>) {
        let clue = self.clue(written, deployed.into_iter());
        self.converted.extend(clue);
    }

    fn add_texts(&mut self, service: &DeployedService<'_>) {
        let DeployedService { written, spec } = service;
        let environment = service.environment();
        for (name, value) in entries(&written["environment"]) {
            // A name without a value takes the variable of that name.
            let inherited = format!("${{{name}}}");
            let template = value.as_str().filter(|it| !it.is_empty()).unwrap_or(&inherited);
            let deployed = environment.get(name.as_str()).copied();
            self.add_exact(template, deployed.filter(|it| !it.is_empty() || value != ""));
        }

        self.add_exact(text(&written["image"]), spec["Labels"][compose::stack::IMAGE].as_str());
        for (field, in_spec) in COPIED {
            if let (Some(field), Some(in_spec)) = (written.pointer(field), spec.pointer(in_spec)) {
                self.add_copied(field, in_spec);
            }
        }
    }

    fn add_copied(&mut self, written: &Json, deployed: &Json) {
        match (written, deployed) {
            (Json::String(written), deployed) => self.add_exact(written, deployed.as_str()),
            (Json::Array(written), Json::Array(deployed)) if written.len() == deployed.len() => {
                for (written, deployed) in written.iter().zip(deployed) {
                    self.add_exact(text(written), deployed.as_str());
                }
            }
            _ => {
                for (key, written) in entries(written) {
                    self.add_exact(text(written), deployed[key].as_str());
                }
            }
        }
    }

    /// Handles the commands that were written as one string.
    fn add_commands(&mut self, service: &DeployedService<'_>) {
        let container = service.container();
        for (field, in_spec) in [("command", "Args"), ("entrypoint", "Command")] {
            let words = compose::split_words(text(&service.written[field])).unwrap_or_default();
            if words.len() != items(&container[in_spec]).count() {
                continue;
            }
            for (word, deployed) in words.iter().zip(items(&container[in_spec]).map(text)) {
                // The string is split after it is expanded, so quotes would be read twice.
                let is_plain = !deployed.contains(['"', '\'', '\\'])
                    && deployed.split_whitespace().count() == word.split_whitespace().count();
                self.add_converted(word, is_plain.then(|| deployed.to_owned()));
            }
        }

        let test = text(&service.written["healthcheck"]["test"]);
        self.add_exact(test, container["Healthcheck"]["Test"][1].as_str());
    }

    fn add_numbers(&mut self, service: &DeployedService<'_>) {
        for (field, in_spec, divisor) in NUMBERS {
            let written = service.written.pointer(field).map_or("", text);
            let number = service.spec.pointer(in_spec).and_then(Json::as_f64);
            self.add_converted(written, number.map(|number| (number / divisor).to_string()));
        }
    }

    fn add_ports(&mut self, service: &DeployedService<'_>) {
        let deployed = || items(&service.spec["EndpointSpec"]["Ports"]).take(CANDIDATES_MAX);
        for port in items(&service.written["ports"]) {
            let short = text(port);
            let spell = |it: &Json| {
                let address = it["HostAddress"].as_str().filter(|it| !it.is_empty());
                let address = address.map(|it| format!("{it}:")).unwrap_or_default();
                let protocol = Some(text(&it["Protocol"])).filter(|_| short.contains('/'));
                let protocol = protocol.map(|it| format!("/{it}")).unwrap_or_default();
                let published = it["PublishedPort"].as_u64().filter(|port| *port > 0)?;
                Some(format!("{address}{published}:{}{protocol}", it["TargetPort"]))
            };
            self.add_converted(short, deployed().filter_map(spell));

            let same_target = deployed().filter(|it| it["TargetPort"] == port["target"]);
            let published = same_target.filter_map(|it| it["PublishedPort"].as_u64());
            self.add_converted(text(&port["published"]), published.map(|it| it.to_string()));
        }
    }

    fn add_mounts(&mut self, service: &DeployedService<'_>) {
        let mounts = || items(&service.container()["Mounts"]).take(CANDIDATES_MAX);
        let binds = || mounts().filter(|it| it["Type"] == "bind");
        for mount in items(&service.written["volumes"]) {
            let is_options = |part: &str| part.chars().all(|c| c.is_ascii_alphabetic() || c == ',');
            let short = match text(mount).rsplit_once(':') {
                Some((paths, options)) if is_options(options) => paths,
                _ => text(mount),
            };
            let spell = |it: &Json| format!("{}:{}", text(&it["Source"]), text(&it["Target"]));
            self.add_converted(short, binds().map(spell));

            let same_target = binds().filter(|it| it["Target"] == mount["target"]);
            let sources = same_target.map(|it| text(&it["Source"]).to_owned());
            self.add_converted(text(&mount["source"]), sources);
        }
    }
}

/// The texts, lists and maps that a spec has unchanged, as JSON pointers into both.
const COPIED: [(&str, &str); 10] = [
    ("/command", "/TaskTemplate/ContainerSpec/Args"),
    ("/entrypoint", "/TaskTemplate/ContainerSpec/Command"),
    ("/healthcheck/test", "/TaskTemplate/ContainerSpec/Healthcheck/Test"),
    ("/hostname", "/TaskTemplate/ContainerSpec/Hostname"),
    ("/labels", "/TaskTemplate/ContainerSpec/Labels"),
    ("/user", "/TaskTemplate/ContainerSpec/User"),
    ("/working_dir", "/TaskTemplate/ContainerSpec/Dir"),
    ("/logging/options", "/TaskTemplate/LogDriver/Options"),
    ("/deploy/labels", "/Labels"),
    ("/deploy/placement/constraints", "/TaskTemplate/Placement/Constraints"),
];
/// Each number, with the factor by which the spec's value is larger.
pub(super) const NUMBERS: [(&str, &str, f64); 7] = [
    ("/deploy/replicas", "/Mode/Replicated/Replicas", 1.0),
    ("/cpus", "/TaskTemplate/Resources/Limits/NanoCPUs", 1e9),
    ("/mem_limit", "/TaskTemplate/Resources/Limits/MemoryBytes", 1.0),
    ("/deploy/resources/limits/cpus", "/TaskTemplate/Resources/Limits/NanoCPUs", 1e9),
    ("/deploy/resources/limits/memory", "/TaskTemplate/Resources/Limits/MemoryBytes", 1.0),
    ("/deploy/resources/reservations/cpus", "/TaskTemplate/Resources/Reservations/NanoCPUs", 1e9),
    (
        "/deploy/resources/reservations/memory",
        "/TaskTemplate/Resources/Reservations/MemoryBytes",
        1.0,
    ),
];
const ROUNDS: usize = 3;
/// The ports or mounts of a service that one entry in the files is compared with.
const CANDIDATES_MAX: usize = 256;
