//! The details that Docker prints before a log line, as selected by a task's log options. Missing
//! keys are left out.

use types::TaskSpec;

use crate::query::percent_encode;

/// The variables and labels that `--log-opt env=A,B` and `labels=C` name. Those of the image are
/// known to its node only.
#[must_use]
pub fn log_attributes(spec: &TaskSpec) -> Vec<(String, String)> {
    let Some(driver) = &spec.log_driver else { return Vec::new() };
    let names = |option: &str| {
        let names = driver.options.get(option).map(String::as_str).unwrap_or_default();
        names.split(',').map(str::trim).filter(|name| !name.is_empty()).collect::<Vec<_>>()
    };
    let container = &spec.container;
    let variable = |name: &str| {
        let mut pairs = container.env.iter().filter_map(|entry| entry.split_once('='));
        pairs.find(|(known, _)| *known == name).map(|(_, value)| value.to_owned())
    };
    let env = names("env").into_iter().map(|name| (name, variable(name)));
    let label = |name| (name, container.labels.get(name).cloned());
    let all = env.chain(names("labels").into_iter().map(label));
    all.filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
}

/// Formats the details before a log line, with a trailing space.
#[must_use]
pub fn log_details(mut pairs: Vec<(&str, &str)>) -> String {
    pairs.sort_unstable();
    let pair = |(name, value): &(&str, &str)| {
        format!("{}={}", percent_encode(name), percent_encode(value))
    };
    pairs.iter().map(pair).collect::<Vec<_>>().join(",") + " "
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_options_choose_variables_and_labels() {
        let options = [("env", "A, C"), ("labels", "tier"), ("max-size", "1m")];
        let options = options.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let mut spec = TaskSpec {
            log_driver: Some(types::LogDriver { name: "local".into(), options: options.into() }),
            ..TaskSpec::default()
        };
        spec.container.env = vec!["A=1=2".into(), "B=3".into()];
        spec.container.labels = types::Labels::from([("tier".into(), "front".into())]);
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(log_attributes(&spec), [pair("A", "1=2"), pair("tier", "front")]);
        assert_eq!(log_details(vec![("b", "x y"), ("a", "1")]), "a=1,b=x%20y ");
        assert_eq!(log_details(Vec::new()), " ");
    }
}
