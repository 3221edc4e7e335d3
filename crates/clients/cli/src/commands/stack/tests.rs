//! Compares the specs of both sets of rules with those of `docker stack deploy` 29.5.
//!
//! `recorded/specs.jsonl` has the services that Docker's CLI created from the files next to it, as
//! the stack `shop` and with `OUTER=outer`. Networks have their names instead of IDs.

use compose::{LoadOptions, Project};
use types::ServiceSpec;
use types::labels::STACK_RULES;

use super::plan::{DeployPlan, specs};
use crate::compose_files::read_file;

fn options(files: &[&str], uses_swarm_rules: bool) -> LoadOptions {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/src/commands/stack/recorded");
    LoadOptions {
        files: files.iter().map(|file| format!("{dir}/{file}")).collect(),
        name: "shop".into(),
        environment: [("OUTER".into(), "outer".into())].into(),
        is_stack: true,
        uses_swarm_rules,
        ..LoadOptions::default()
    }
}

fn read(path: &str) -> Result<Option<Vec<u8>>, String> {
    if path.ends_with("/.env") { Ok(Some(b"BARE=Tq9".to_vec())) } else { read_file(path) }
}

fn by_swarm_rules(text: &str) -> Project {
    compose::load(&options(&["inline.yml"], true), &|_| Ok(Some(text.into()))).unwrap()
}

fn assert_same_as_docker(options: &LoadOptions) {
    // The files name no order. Docker's daemon has filled one in, where Shoal stores `auto`.
    let text = include_str!("recorded/specs.jsonl").replace(r#", "Order": "stop-first""#, "");
    // Docker drops the address of `127.0.0.1:81:81`, which would make that port public.
    let text =
        text.replace(r#""TargetPort": 81,"#, r#""TargetPort": 81, "HostAddress": "127.0.0.1","#);
    let lines = text.lines();
    let recorded: Vec<ServiceSpec> = lines.map(|it| serde_json::from_str(it).unwrap()).collect();

    let project = compose::load(options, &read).unwrap();
    for (name, mut spec) in specs(&project).unwrap() {
        assert_eq!(spec.labels.remove(STACK_RULES).is_some(), options.uses_swarm_rules);
        let dockers = recorded.iter().find(|it| it.name == spec.name).unwrap();
        assert_eq!(DeployPlan::default().differences(dockers, &spec, false), [""; 0], "{name}");

        let creates = spec.task.container.mounts.iter().any(types::Mount::creates_source);
        assert_eq!(creates, !options.uses_swarm_rules, "{name}");
    }
}

#[test]
fn swarm_rules_give_the_specs_that_docker_sends() {
    assert_same_as_docker(&options(&["base.yml", "override.yml"], true));
    assert_same_as_docker(&options(&["common.yml"], true));
}

#[test]
fn another_spelling_is_no_difference() {
    let options = options(&["common.yml"], false);
    assert_same_as_docker(&options);

    let project = compose::load(&options, &read).unwrap();
    assert_eq!(compose::swarm::differences(&project, &options, &read), []);
}

#[test]
fn each_difference_from_swarm_is_named_without_its_value() {
    let options = options(&["base.yml", "override.yml"], false);
    let project = compose::load(&options, &read).unwrap();
    let mut found = compose::swarm::differences(&project, &options, &read);
    found.extend(compose::swarm::migration_notes(&project));
    let messages = found.into_iter().map(|it| it.message).chain(project.warnings);
    let text = messages.collect::<Vec<_>>().join("\n");

    let expected = "PASSWORD QUOTED COMMENTED HASH JOINED OUTER KEPT BARE db.command db.entrypoint \
                    privileged devices tmpfs network_mode db.restart db.tty db.secrets web.ports \
                    aliases ipv4_address /srv/site";
    for word in expected.split(' ').chain(["web waits for db"]) {
        assert!(text.contains(word), "{word} is missing in:\n{text}");
    }
    assert!(!text.contains("Tq9") && !text.contains("PLAIN"), "{text}");
}

#[test]
fn swarm_rules_reject_what_docker_rejects() {
    for fields in ["mem_limit: 1g", "user: a$", "user: '${OUTER:+a}'"] {
        let project = by_swarm_rules(&format!("services: {{web: {{image: a, {fields}}}}}"));
        assert!(specs(&project).unwrap_err().message.contains("Swarm's rules"), "{fields}");
    }
}

#[test]
fn any_escaped_word_survives_swarm_rules() {
    let letters: Vec<char> = "a$ {}:-?#'\"\\&(é".chars().collect();
    let mut random = base::IdGenerator::new(1);
    for _ in 0..200 {
        let mut letter = || letters[(random.generate().as_u128() % letters.len() as u128) as usize];
        let word: String = (0..8).map(|_| letter()).collect();
        let escaped: String = word.chars().flat_map(|letter| ['\\', letter]).collect();

        let service = serde_json::json!({ "image": "a", "command": escaped.replace('$', "$$") });
        let project = by_swarm_rules(&format!("services: {{web: {service}}}"));
        assert_eq!(specs(&project).unwrap()[0].1.task.container.args, [word]);
    }
}

#[test]
fn the_dependency_label_orders_a_deploy() {
    for (needed, expected) in [("missing", ["mig", "app"]), ("app", ["app", "mig"])] {
        let service = |on| format!("{{image: a, deploy: {{labels: {{shoal.depends-on: {on}}}}}}}");
        let text = format!("services: {{app: {}, mig: {}}}", service("mig"), service(needed));
        let project = by_swarm_rules(&text);
        let order: Vec<&str> = specs(&project).unwrap().into_iter().map(|it| it.0).collect();
        assert_eq!(order, expected);
    }
}

#[test]
fn env_files_are_read_with_any_line_end_or_rejected() {
    let file = "services: {a: {image: 'a:${TAG}', env_file: a.env}}";
    let load = |variables: &str, uses_swarm_rules| {
        let env_files = vec!["/tag.env".to_owned()];
        let options = LoadOptions { env_files, ..options(&["inline.yml"], uses_swarm_rules) };
        let text = |path: &str| if path.ends_with(".env") { variables } else { file };
        compose::load(&options, &|path| Ok(Some(text(path).into())))
    };

    for uses_swarm_rules in [false, true] {
        for end in ["\n", "\r\n", "\r"] {
            let text = ["# note", "TAG=1", "B=2", ""].join(end);
            let project = load(&text, uses_swarm_rules).unwrap();
            let service = &project.root["services"]["a"];
            assert_eq!([service["image"].text(), service["environment"]["B"].text()], ["a:1", "2"]);
        }
        for (text, problem) in [("TAG=1\n# note\rB=2\n", "inside line 2"), ("#\0\n\0", "UTF-8")] {
            let error = load(text, uses_swarm_rules).unwrap_err().to_string();
            assert!(error.contains(problem), "{error}");
        }
    }
}
