//! Finds the variables that a Compose model uses, and which of them need their exact spelling.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};

use super::template::leading_name;
use super::variables::NUMBERS;
use super::{entries, items, text};

pub(super) struct VariableUses {
    pub all: BTreeSet<String>,
    /// The variables whose text reaches a container or a secret as it is.
    pub verbatim: BTreeSet<String>,
    /// The variables in the content of secrets and configs.
    pub in_files: BTreeSet<String>,
}

impl VariableUses {
    /// The safe assumption for files that can't be read.
    pub(super) fn everywhere(names: &BTreeSet<String>) -> Self {
        Self { all: names.clone(), verbatim: names.clone(), in_files: names.clone() }
    }

    pub(super) fn of<'a>(model: &Json, env_files: impl Iterator<Item = &'a str>) -> Self {
        let mut verbatim = model.clone();
        let services = verbatim.get_mut("services").and_then(Json::as_object_mut);
        services.into_iter().flat_map(|it| it.values_mut()).for_each(remove_converted);
        let files = json!({ "secrets": model["secrets"], "configs": model["configs"] });
        let [all, verbatim, in_files] = [model, &verbatim, &files].map(variables_of);
        let mut uses = Self { all, verbatim, in_files };

        for line in env_files.flat_map(str::lines) {
            // A name without a value takes the variable of that name.
            let names = references(line).chain([line.trim()]).map(str::to_owned);
            for name in names {
                uses.all.insert(name.clone());
                uses.verbatim.insert(name);
            }
        }
        uses
    }
}

/// Removes the fields that are parsed after their variables are replaced.
fn remove_converted(service: &mut Json) {
    let commands = ["/command", "/entrypoint"].into_iter();
    let split =
        Vec::from_iter(commands.filter(|it| service.pointer(it).is_some_and(Json::is_string)));
    for field in NUMBERS.iter().map(|number| number.0).chain(["/ports", "/volumes"]).chain(split) {
        service.pointer_mut(field).map(Json::take);
    }
}

fn variables_of(model: &Json) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    add_referenced(model, &mut names);

    // These take a variable by its bare name.
    for (_, file) in entries(&model["secrets"]).chain(entries(&model["configs"])) {
        names.insert(text(&file["environment"]).to_owned());
    }
    for (_, service) in entries(&model["services"]) {
        let inherited = entries(&service["environment"]).filter(|(_, it)| text(it).is_empty());
        names.extend(inherited.map(|(name, _)| name.clone()));
    }
    names
}

fn add_referenced(value: &Json, names: &mut BTreeSet<String>) {
    names.extend(references(text(value)).map(str::to_owned));
    for child in items(value).chain(entries(value).map(|(_, child)| child)) {
        add_referenced(child, names);
    }
}

fn references(text: &str) -> impl Iterator<Item = &str> {
    let rests = text.split("$$").flat_map(|part| part.split('$').skip(1));
    rests.map(|rest| leading_name(rest.trim_start_matches('{')))
}
