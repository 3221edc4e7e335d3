//! Turns the `log_level` setting into directives for the log filter.
//!
//! A directive names a crate or a module, so a released name must keep selecting the same code
//! after that code has been renamed or moved.

/// Released log targets, and where their code is now.
const MOVED: &[(&str, &str)] = &[
    ("api::sampler", "node::usage"),
    ("copy", "replication"),
    ("engine", "docker_api"),
    ("keeper", "standalone"),
    ("keeper::events", "events"),
    ("membership::data_path", "node::background"),
    ("membership::guests", "node_network::attach::external_endpoints"),
    ("membership::images", "image_sharing"),
    ("membership::own_networks", "node_network::attach::tasks"),
    ("membership::peers", "peers"),
    ("membership::standalone", "node_network::attach::standalone"),
    ("membership::volumes", "node_volumes::service"),
    ("ports", "interfaces"),
    ("runtime::commit", "images::commit"),
    ("runtime::image", "images"),
    ("runtime::image", "registry"),
    ("runtime::log_driver", "logs::driver"),
    ("runtime::logs", "logs"),
    ("runtime::sweep", "images::gc"),
    ("runtime::tracker", "local_volumes::tracker"),
    ("runtime::transfer", "images::transfer"),
    ("runtime::volume", "local_volumes"),
    ("ui", "dashboard"),
];

/// Returns the filter directives for a `log_level` setting.
pub(crate) fn directives(log_level: &str) -> String {
    let mut given: Vec<&str> = log_level.split(',').collect();
    // Of two directives for one target the later one wins, so the translations come first, with
    // those of the most specific targets last.
    given.sort_by_key(|directive| target_of(directive).len());
    let mut all: Vec<String> = given.into_iter().flat_map(translate).collect();
    all.push(log_level.to_owned());
    // openraft warns about every heartbeat to a manager that is down. The store reports it once.
    if !log_level.contains("openraft") {
        all.push("openraft=error".to_owned());
    }
    all.join(",")
}

fn target_of(directive: &str) -> &str {
    directive.split(['[', '=']).next().unwrap_or_default()
}

/// Returns one directive for each new location of the code that `directive` used to select.
fn translate(directive: &str) -> impl Iterator<Item = String> {
    let target = target_of(directive);
    let rest = &directive[target.len()..];
    MOVED.iter().filter_map(move |(old, new)| {
        if path_below(old, target).is_some() {
            return Some(format!("{new}{rest}"));
        }
        path_below(target, old).map(|module| format!("{new}{module}{rest}"))
    })
}

/// Returns the rest of `path` if it is `parent` or one of its submodules.
fn path_below<'a>(path: &'a str, parent: &str) -> Option<&'a str> {
    path.strip_prefix(parent).filter(|rest| rest.is_empty() || rest.starts_with("::"))
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    #[test]
    fn released_names_select_the_code_that_has_moved() {
        for (setting, target, expected) in [
            ("info,keeper=debug", "standalone::reconcile", true),
            ("info,keeper=debug", "events", true),
            ("info,keeper=debug", "builder", false),
            ("info,copy::scan=debug", "replication::scan", true),
            ("info,copy::scan=debug", "replication::frame", false),
            ("info,membership=debug", "image_sharing::transfer", true),
            ("info,membership=debug", "membership::renewal", true),
            ("info,membership=debug", "node_network::encryption", false),
            ("membership::images=warn,membership=debug", "image_sharing", false),
            ("standalone=info,keeper=debug", "standalone", false),
            ("debug,engine=warn", "docker_api", false),
            ("info,runtime=debug", "registry::client", true),
            ("info,runtime=debug", "images::gc", true),
            ("info,runtime=debug", "image_sharing", false),
            ("info,runtime=debug", "logs::driver", true),
            ("info,runtime=debug", "local_volumes::store", true),
            ("debug", "openraft::core", false),
            ("openraft=debug", "openraft::core", true),
        ] {
            let filter: Targets = directives(setting).parse().unwrap();
            assert_eq!(filter.would_enable(target, &Level::DEBUG), expected, "{setting} {target}");
        }
    }

    #[test]
    fn span_filters_are_kept() {
        assert_eq!(
            directives("keeper::run[request{id=1}]=trace"),
            "standalone::run[request{id=1}]=trace,keeper::run[request{id=1}]=trace,openraft=error"
        );
    }
}
