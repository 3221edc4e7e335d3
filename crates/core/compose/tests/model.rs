//! Compares the resolved model with the output of `docker compose config` 5.5.1.
//!
//! With `COMPOSE_BIN=PROGRAM` that program is run too, and `SHOAL_RECORD=1` stores its output.
//!
//! `COMPOSE_FILES=DIR` gives the absolute path of public files: `awesome-compose`, `compose-go` and
//! `compose-spec.json`. Next to each file `F` is its output for `-p project` as `F.resolved.json`,
//! with its directory written as `/project`, or its error as `F.refused.txt`.

// The core reads no files, but its tests do.
#![allow(clippy::disallowed_methods, clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use compose::container::ServiceContainer;
use compose::fields::{FieldForm, PROJECT};
use compose::{ComposeError, DeployTarget, LoadOptions, Project, path};
use serde_json::{Value, json};

const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cases");

fn options(files: &[&str], name: &str) -> LoadOptions {
    LoadOptions {
        files: files.iter().map(|file| (*file).to_owned()).collect(),
        name: name.to_owned(),
        environment: [("HOME".into(), "/root".into()), ("KEY".into(), "v".into())].into(),
        ..LoadOptions::default()
    }
}

fn load(options: &LoadOptions, save: fn(Vec<u8>) -> Vec<u8>) -> Result<Project, ComposeError> {
    let mut project = compose::load(options, &|path| Ok(std::fs::read(path).ok().map(save)))?;
    project.drop_unused();
    Ok(project)
}

/// As the recordings have it.
fn portable(text: &str, options: &LoadOptions) -> Value {
    let mut text = text.replace(&path::parent(&options.files[0]), "/project");
    if let Some((dir, _)) = options.files[0].split_once("/compose-go/") {
        text = text.replace(&format!("{dir}/compose-go"), "/files");
    }
    serde_json::from_str(&text).unwrap()
}

fn ours(options: &LoadOptions, save: fn(Vec<u8>) -> Vec<u8>) -> Result<Value, ComposeError> {
    Ok(portable(&load(options, save)?.to_json().to_string().replace('$', "$$"), options))
}

fn run_compose(program: &str, options: &LoadOptions, args: &[&str]) -> Result<String, String> {
    let mut command = Command::new(program);
    command.env_clear().envs(&options.environment).args(["-p", &options.name]);
    command.args(options.files.iter().flat_map(|file| ["-f", file])).arg("config").args(args);
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

fn differences(path: &str, ours: &Value, theirs: &Value) -> Vec<String> {
    let (Some(a), Some(b)) = (ours.as_object(), theirs.as_object()) else {
        return Vec::from_iter((ours != theirs).then(|| format!("{path}: {ours}, not {theirs}")));
    };
    let keys: BTreeSet<&String> = a.keys().chain(b.keys()).collect();
    let absent = json!("-");
    let below = |key| {
        let a = a.get(key).unwrap_or(&absent);
        let b = b.get(key).unwrap_or(&absent);
        differences(&format!("{path}.{key}"), a, b)
    };
    keys.into_iter().flat_map(below).collect()
}

fn own_cases() -> Vec<LoadOptions> {
    let case = |entry: std::io::Result<std::fs::DirEntry>| {
        let dir = entry.unwrap().path();
        let files = ["compose.yaml", "compose.override.yaml"].map(|name| dir.join(name));
        let files = files.iter().filter(|file| file.exists()).map(|file| file.to_str().unwrap());
        options(&files.collect::<Vec<_>>(), "")
    };
    std::fs::read_dir(CASES).unwrap().map(case).collect()
}

fn read_json(path: impl AsRef<Path>) -> Option<Value> {
    Some(serde_json::from_slice(&std::fs::read(path).ok()?).unwrap())
}

#[test]
fn own_files_resolve_as_recorded() {
    for case in own_cases() {
        let file = format!("{}.resolved.json", case.files[0]);
        if let (Ok(program), Ok(_)) = (std::env::var("COMPOSE_BIN"), std::env::var("SHOAL_RECORD"))
        {
            let answer =
                portable(&run_compose(&program, &case, &["--format", "json"]).unwrap(), &case);
            std::fs::write(&file, format!("{answer:#}\n")).unwrap();
        }
        let ours = ours(&case, |bytes| bytes).unwrap();
        let theirs = read_json(&file).unwrap();
        assert_eq!(differences(&file, &ours, &theirs), [""; 0]);
        for kind in ["services", "networks", "volumes"] {
            assert_eq!(ours[kind].to_string(), theirs[kind].to_string(), "the order of fields");
        }
    }
}

#[test]
fn files_read_the_same_however_they_were_saved() {
    fn windows(bytes: Vec<u8>) -> String {
        format!("\u{feff}\n{}\n", String::from_utf8(bytes).unwrap()).replace('\n', "\r\n")
    }
    for case in own_cases() {
        let clean = ours(&case, |bytes| bytes);
        assert_eq!(ours(&case, |bytes| windows(bytes).into_bytes()), clean);
        let wide = |bytes| windows(bytes).encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(ours(&case, wide), clean);
    }
}

fn names_of(form: &FieldForm) -> BTreeSet<&'static str> {
    let all = form.fields().iter();
    all.flat_map(|field| names_of(&field.form).into_iter().chain([field.name])).collect()
}

#[test]
fn own_files_use_every_field() {
    let files = own_cases().into_iter().flat_map(|case| case.files);
    let text: String = files.map(|file| std::fs::read_to_string(file).unwrap()).collect();
    let words: BTreeSet<&str> =
        text.split([' ', '\n', '{']).filter_map(|w| w.strip_suffix(':')).collect();
    assert_eq!(&names_of(&PROJECT) - &words, BTreeSet::new());
}

#[track_caller]
fn public_dir() -> Option<PathBuf> {
    let dir = std::env::var_os("COMPOSE_FILES").map(|dir| std::fs::canonicalize(dir).unwrap());
    if dir.is_none() {
        testkit::skip("COMPOSE_FILES is not set");
    }
    dir
}

/// The files that have a recorded answer or refusal.
fn public_files(dir: &Path) -> Vec<String> {
    let mut all = Vec::new();
    for path in std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path()) {
        let name = path.to_str().unwrap();
        let file = name.strip_suffix(".resolved.json").or(name.strip_suffix(".refused.txt"));
        all.extend(file.map(str::to_owned).into_iter().chain(public_files(&path)));
    }
    all.sort();
    all
}

#[test]
fn public_files_resolve_as_recorded() {
    let Some(dir) = public_dir() else { return };
    let files = public_files(&dir);
    let mut wrong = Vec::new();
    for file in &files {
        let ours = ours(&options(&[file], "project"), |bytes| bytes);
        match (ours, read_json(format!("{file}.resolved.json"))) {
            (Ok(ours), Some(theirs)) => wrong.extend(differences(file, &ours, &theirs)),
            (Err(_), None) => {}
            (ours, _) => wrong.push(format!("{file}: {ours:?}")),
        }
    }
    assert!(!files.is_empty() && wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn each_field_of_the_schema_has_a_row() {
    fn check(whole: &Value, schema: &Value, form: &FieldForm, path: &str) {
        let named = schema["$ref"].as_str().and_then(|name| whole.pointer(&name[1..]));
        let choices = schema["oneOf"].as_array().into_iter().flatten();
        let values =
            schema["patternProperties"].as_object().into_iter().flat_map(|all| all.values());
        for inner in named.into_iter().chain(schema.get("items")).chain(choices).chain(values) {
            check(whole, inner, form, path);
        }
        for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
            let path = format!("{path}.{name}");
            // The older notation is a short form.
            if !path.ends_with("external.name") {
                check(whole, inner, &form.field(name).expect(&path).form, &path);
            }
        }
    }
    let Some(dir) = public_dir() else { return };
    let schema = read_json(dir.join("compose-spec.json")).unwrap();
    check(&schema, &schema, &PROJECT, "");
}

#[test]
fn random_pairs_merge_and_hash_as_the_plugin_does() {
    let Some(dir) = public_dir() else { return };
    let Ok(program) = std::env::var("COMPOSE_BIN") else {
        return testkit::skip("COMPOSE_BIN is not set");
    };
    let files = [public_files(&dir), public_files(CASES.as_ref())].concat();
    let mut random = base::IdGenerator::new(1);
    let mut wrong = Vec::new();
    let mut merged = 0;
    while merged < 200 {
        let pair =
            [(); 2].map(|()| files[random.random_below(files.len() as u64) as usize].as_str());
        let case = options(&pair, "project");
        let name = format!("{pair:?}");
        match (ours(&case, |bytes| bytes), run_compose(&program, &case, &["--format", "json"])) {
            (Ok(ours), Ok(theirs)) => {
                merged += 1;
                wrong.extend(differences(&name, &ours, &portable(&theirs, &case)));
                let hashes = run_compose(&program, &case, &["--hash", "*"]).unwrap();
                for (service, node) in load(&case, |bytes| bytes).unwrap().services() {
                    let line = format!("{service} {}", compose::hash("services", node));
                    wrong.extend((!hashes.contains(&line)).then(|| format!("{name}: {line}")));
                }
            }
            (Err(_), Err(_)) => {}
            (ours, theirs) => {
                wrong.push(format!("{name}: {:?}, not {:?}", ours.err(), theirs.err()))
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn of_text(text: &[u8]) -> Result<Project, ComposeError> {
    compose::load(&options(&["/p/c.yml"], "shop"), &|path| {
        Ok((path == "/p/c.yml").then(|| text.into()))
    })
}

#[test]
fn hashes_are_those_of_compose() {
    let text = b"services: {a: {image: a, command: [a&b]}}\nnetworks: {front: }\nvolumes: {data: }";
    let root = of_text(text).unwrap().root;
    let hash = |kind: &str, name: &str| compose::hash(kind, &root[kind][name])[..12].to_owned();
    assert_eq!(hash("services", "a"), "5e86278f42f7");
    assert_eq!(hash("networks", "front"), "8a0c8486499b");
    assert_eq!(hash("volumes", "data"), "4e9994dd3f18");
}

#[test]
fn errors_give_the_position_and_a_suggestion() {
    for (line, message) in [
        ("prots: [80]", "4:5: unknown field services.web.prots; did you mean `ports`?"),
        ("ports: [80, 8o]", "4:17: services.web.ports: `8o`: use"),
        ("shm_size: big", "4:5: services.web.shm_size must be a size"),
        ("image: b", "4:5: duplicate key `image`: first defined on line 3"),
        ("user: ${WHO:?say who}", "4:5: required variable WHO is missing a value: say who"),
        (
            "depends_on: [wbe]",
            "4:18: service web: `wbe` is not defined in the top-level `services`; did",
        ),
        ("depends_on: [web]", "4:5: dependency cycle detected: web -> web"),
        ("extends: web", "4:5: cycle detected"),
        ("env_file: no.env", "4:5: no such file: /p/no.env"),
        ("volumes: [{target: /a}]", "4:15: services.web.volumes.type is missing"),
        (
            "user: a\n\n  \tinit: true",
            "6:3: while scanning a plain scalar, found a tab: indent with",
        ),
        ("x-a: &a [*a]", "4:14: an anchor cannot contain itself"),
    ] {
        let text = format!("services:\n  web:\n    image: a\n    {line}\n");
        let error = of_text(text.as_bytes()).unwrap_err().to_string();
        assert!(error.starts_with(&format!("/p/c.yml:{message}")), "{error}");
    }
}

#[test]
fn a_short_file_cannot_expand_without_limit() {
    let level = |n: usize| format!("x-{n}: &a{n} [*a{0}, *a{0}]\n", n - 1);
    let bomb =
        format!("x-0: &a0 {}\n{}", "x".repeat(9_999), (1..60).map(level).collect::<String>());
    assert!(of_text(bomb.as_bytes()).unwrap_err().message.contains("64 MiB"));
    assert!(of_text("- ".repeat(9_999).as_bytes()).unwrap_err().message.contains("nested"));
}

#[test]
fn short_forms_and_defaults_count_against_the_budget() {
    let many = |line: &str, count| -> String {
        (0..count).map(|at| line.replace('#', &format!("{at:03}"))).collect()
    };
    let long = "x".repeat(500_000);
    let ranges = format!("services:\n{}", many("  s#: {image: a, ports: [1-65535]}\n", 400));
    // The place shows that one of the first services was refused, not the whole document.
    assert!((3..6).contains(&of_text(ranges.as_bytes()).unwrap_err().location.line));
    for text in [
        format!("services: {{a: {{extra_hosts: {{? {long} : [{}]}}}}}}", many("h#,", 200)),
        format!("services: {{a: {{image: {long}, pre_start: [{}]}}}}", many("{user: u#},", 200)),
        format!("name: {long}\nvolumes: {{{}}}", many("v#: ,", 200)),
        format!("services: {{{}}}", many("s#: {image: a, environment: [LONG]},", 200)),
    ] {
        let mut options = options(&["/p/c.yml"], "");
        options.environment.insert("LONG".into(), long.clone());
        let read = |path: &str| Ok((path == "/p/c.yml").then(|| text.clone().into_bytes()));
        let error = compose::load(&options, &read).map(drop).unwrap_err();
        assert!(error.message.contains("64 MiB"), "{:.80}", error.message);
    }
}

#[test]
fn mutated_files_load_or_fail_with_their_file_name() {
    let clean = std::fs::read(format!("{CASES}/short-forms/compose.yaml")).unwrap();
    let mut random = base::IdGenerator::new(2);
    let marks = b"${}[]:,-'\"\\&*!~0 \n=/";
    for _ in 0..500 {
        let mut text = clean.clone();
        for _ in 0..2 {
            text[random.random_below(clean.len() as u64) as usize] =
                marks[random.random_below(20) as usize];
        }
        match of_text(&text) {
            Ok(project) => assert!(project.to_json()["services"].is_object()),
            Err(error) => assert!(error.location.file.is_some(), "{error}"),
        }
    }
}

#[test]
fn the_printed_model_resolves_to_itself() {
    for case in own_cases() {
        let mut project = load(&case, |bytes| bytes).unwrap();
        // The model leaves out disabled services and the top-level `models`.
        project.select(&project.services().map(|(name, _)| name.to_owned()).collect());
        project.root.entry("services").children_mut().for_each(|item| drop(item.remove("models")));
        let again = LoadOptions { profiles: vec!["*".into()], ..options(&["/p/c.yml"], "") };
        let read = |path: &str| match path {
            "/p/c.yml" => Ok(Some(project.to_yaml().into_bytes())),
            path => Ok(std::fs::read(path).ok()),
        };
        let again = compose::load(&again, &read).unwrap();
        assert_eq!(differences("", &again.to_json(), &project.to_json()), [""; 0]);
    }
}

/// The request for the container or service of `web`, without the hash, which any field changes.
fn translated(project: &Project, target: DeployTarget) -> Value {
    let read = &|_: &str| Ok(None);
    let service = &project.root["services"]["web"];
    if target == DeployTarget::Stack {
        return compose::stack::service_request(project, "web", read).unwrap_or_default();
    }
    let replica =
        ServiceContainer { service: "web", name: "w", number: Some(1), image_id: "", links: &[] };
    let mut body = compose::container::create_request(project, service, replica, read).unwrap();
    body["Labels"][compose::container::label::HASH].take();
    body
}

#[test]
fn each_service_field_has_an_effect_or_is_reported() {
    let file = format!("{CASES}/every-field/compose.yaml");
    let mut project = load(&options(&[&file], ""), |bytes| bytes).unwrap();
    let web = project.root["services"]["web"].clone();
    // The loader and the commands obey these, and tests of their own show it.
    let elsewhere = |target| match target {
        // `cpu_period` only has an effect together with `cpu_quota`.
        DeployTarget::Stack => "env_file label_file image links cpu_period",
        DeployTarget::Containers => {
            "env_file label_file image attach build develop configs container_name links platform \
             pull_policy pre_start post_start pre_stop"
        }
    };
    for target in [DeployTarget::Containers, DeployTarget::Stack] {
        for field in
            compose::fields::SERVICE.fields().iter().filter(|item| web[item.name].is_present())
        {
            let service = project.root.entry("services").entry("web");
            *service = compose::YamlNode::default();
            service.set("image", "web");
            service.entry("networks").entry("default");
            let plain = translated(&project, target);
            *project.root.entry("services").entry("web").entry(field.name) =
                web[field.name].clone();
            let reported = [project.unsupported_fields(target), project.field_warnings(target)];
            let is_reported =
                reported.iter().flatten().any(|item| item.location == web[field.name].location);
            let is_named = field.effect(target) == compose::fields::FieldEffect::Unused
                || elsewhere(target).split(' ').any(|name| name == field.name);
            let has_effect = ![plain, Value::Null].contains(&translated(&project, target));
            assert!(has_effect || is_reported || is_named, "{target:?}: {}", field.name);
        }
    }
}

#[test]
fn container_names_and_links_become_aliases_in_a_stack() {
    let text = "services:
      db: {image: db, container_name: shop-db, deploy: {replicas: 2}, dns_search: ''}
      web: {image: web, links: ['db:store', 'db:shop-db', db], domainname: example.com}";
    let read = |path: &str| Ok((path == "/p/c.yml").then(|| text.into()));
    let error = compose::load(&options(&["/p/c.yml"], ""), &read).unwrap_err();
    assert!(error.message.contains("cannot share one `container_name`"), "{error}");

    let stack = LoadOptions { is_stack: true, ..options(&["/p/c.yml"], "") };
    let project = compose::load(&stack, &read).unwrap();
    assert!(project.unsupported_fields(DeployTarget::Stack).is_empty());
    let warnings = project.field_warnings(DeployTarget::Stack);
    assert_eq!(warnings.iter().map(|it| it.location.line).collect::<Vec<_>>(), [2, 3]);
    let task = &compose::stack::service_request(&project, "db", &read).unwrap()["TaskTemplate"];
    assert_eq!(task["Networks"][0]["Aliases"], serde_json::json!(["shop-db", "store", "db"]));
    assert_eq!(task["ContainerSpec"]["DNSConfig"]["Search"][0], ".");
}

#[test]
fn only_containers_warn_of_shoals_service_labels() {
    let text = "services: {web: {image: web, deploy: {labels: [shoal.http=shop.test, team=a]}}}";
    let project = stack_of(text).unwrap();
    assert!(project.field_warnings(DeployTarget::Stack).is_empty());

    let warnings = project.field_warnings(DeployTarget::Containers);
    let expected = "the label shoal.http of service web is ignored: it needs `shoal stack deploy`";
    assert_eq!(Vec::from_iter(warnings.iter().map(|it| &it.message)), [expected]);
}

#[test]
fn containers_warn_of_shoals_labels_wherever_the_daemon_would_not() {
    let text = "services:
      web.a:
        build: {context: ., labels: [shoal.http=a]}
        labels: [shoal.userns=auto]
        volumes: [{type: volume, target: /a, volume: {labels: [shoal.copies=1]}}]
volumes: {data: {labels: [shoal.backup=/b, shoal.copies=1, shoal.typo=a]}}
networks:
      back: {labels: [shoal.shared=true]}
      wide: {driver: overlay, labels: [shoal.shared=true]}
      other: {external: true, labels: [shoal.shared=true]}
secrets: {key: {file: key, labels: [shoal.shared=true]}}
configs: {page: {content: a, labels: [shoal.shared=true]}}";
    let warnings = of_text(text.as_bytes()).unwrap().field_warnings(DeployTarget::Containers);

    let labels = warnings.iter().map(|it| it.message.split(" is ignored").next().unwrap());
    let expected = [
        "shoal.shared of config page",
        "shoal.shared of network back",
        "shoal.shared of network other",
        "shoal.shared of secret key",
        "shoal.http of service web.a",
        "shoal.copies of service web.a",
        "shoal.copies of volume data",
    ];
    assert_eq!(Vec::from_iter(labels), expected.map(|it| format!("the label {it}")));
}

#[test]
fn a_link_never_takes_the_name_of_another_service() {
    let text = "services:
      db: {image: db}
      testdb: {image: db}
      tests: {image: web, links: ['testdb:db', 'testdb:scratch']}";
    let project = stack_of(text).unwrap();
    assert!(project.warnings.concat().contains("\"db\" also means service db"));
    let request = compose::stack::service_request(&project, "testdb", &|_| Ok(None)).unwrap();
    let aliases = &request["TaskTemplate"]["Networks"][0]["Aliases"];
    assert_eq!(*aliases, serde_json::json!(["scratch", "testdb"]));
}

fn stack_of(text: &str) -> Result<Project, ComposeError> {
    let stack = LoadOptions { is_stack: true, ..options(&["/p/c.yml"], "Shop") };
    compose::load(&stack, &|path| Ok((path == "/p/c.yml").then(|| text.into())))
}

#[test]
fn a_stack_warns_of_the_settings_that_swarm_ignores() {
    for (fields, warning) in [
        ("cgroupns_mode: host", "services.web.cgroupns_mode is ignored"),
        ("build: {context: ., squash: true}", "services.web.build.squash is ignored"),
        ("volumes: [{type: tmpfs, target: /t, tmpfs: {uid: 1}}]", "volumes.tmpfs.uid is ignored"),
        ("ipc: 'service:other'", "services.web.ipc is ignored"),
        ("pid: 'container:other'", "services.web.pid is ignored"),
        ("network_mode: host, networks: [default]", "services.web.network_mode is ignored"),
        ("entrypoint: []", "services.web.entrypoint is ignored"),
        ("runtime: nvidia, gpus: all", "services.web.runtime is ignored"),
        ("network_mode: host, ports: ['80:80']", "services.web.ports is ignored"),
        ("restart: never", "services.web.restart is ignored"),
        ("deploy: {mode: global, placement: {max_replicas_per_node: 1}}", "per_node is ignored"),
        ("deploy: {rollback_config: {failure_action: rollback}}", "failure_action is ignored"),
        ("dns: ''", "services.web.dns is ignored"),
        ("security_opt: [systempaths=unconfined]", "services.web.security_opt is ignored"),
        ("depends_on: [other]", "the files have no such service"),
        ("depends_on: [web]", "the dependencies form a cycle"),
    ] {
        let project = stack_of(&format!("services: {{web: {{image: a, {fields}}}}}")).unwrap();
        assert!(matches!(&project.warnings[..], [only] if only.contains(warning)), "{fields}");
        assert!(project.unsupported_fields(DeployTarget::Stack).is_empty(), "{fields}");
        assert_eq!(translated(&project, DeployTarget::Stack)["Name"], "Shop_web", "{fields}");
    }
}

#[test]
fn a_stack_reads_commands_and_env_files_that_only_swarm_takes() {
    let text = "services:
      web: {image: a, command: find ( -name '(a)' ) ;, env_file: e, stop_signal: sigint,
            container_name: /front}";
    let load = |variables: &str| {
        let stack = LoadOptions { is_stack: true, ..options(&["/p/c.yml"], "") };
        compose::load(&stack, &|path| {
            let files = [("/p/c.yml", text), ("/p/e", variables)];
            Ok(files.into_iter().find(|(name, _)| *name == path).map(|(_, text)| text.into()))
        })
    };
    assert!(load("A=${UNSET:?}").unwrap_err().message.contains("UNSET"));
    let project = load("A='b").unwrap();
    assert!(project.warnings[0].contains("taken literally"));
    let task = &translated(&project, DeployTarget::Stack)["TaskTemplate"];
    assert_eq!(task["ContainerSpec"]["Args"], json!(["find", "(", "-name", "(a)", ")", ";"]));
    assert_eq!(task["ContainerSpec"]["Env"], json!(["A='b"]));
    assert_eq!(task["ContainerSpec"]["StopSignal"], "SIGINT");
    assert_eq!(task["Networks"][0]["Aliases"], json!(["front", "web"]));
}

#[test]
fn a_stack_turns_the_runtime_into_a_container_label() {
    let project = stack_of("services: {web: {image: a, runtime: runsc}}").unwrap();
    let text = translated(&project, DeployTarget::Stack).to_string();
    assert!(text.contains(r#""shoal.runtime":"runsc""#), "{text}");
}

#[test]
fn a_stack_rejects_the_settings_that_are_unsafe_to_ignore() {
    for fields in [
        "network_mode: 'service:vpn'",
        "network_mode: none, networks: [default]",
        "depends_on: {other: {condition: service_healthy}}",
    ] {
        let text = format!("services: {{vpn: {{image: a}}, web: {{image: a, {fields}}}}}");
        let is_taken = stack_of(&text).is_ok_and(|project| {
            project.unsupported_fields(DeployTarget::Stack).is_empty()
                && !translated(&project, DeployTarget::Stack).is_null()
        });
        assert!(!is_taken, "{fields}");
    }
}

#[test]
fn a_stack_translates_quotas_port_ranges_and_implied_jobs() {
    let text = "services:
      web: {image: a, cpu_quota: 25000, cpu_period: 50000, ports: ['81-82:80', '0:90'],
            deploy: {update_config: {delay: 1s}}}
      next: {image: a, depends_on: {web: {condition: service_completed_successfully}}}";
    let spec = translated(&stack_of(text).unwrap(), DeployTarget::Stack);
    assert_eq!(spec["TaskTemplate"]["Resources"]["Limits"]["NanoCPUs"], 500_000_000);
    let ports = spec["EndpointSpec"]["Ports"].as_array().unwrap().iter();
    let ports: Value = ports.map(|it| json!([it["PublishedPort"], it["TargetPort"]])).collect();
    assert_eq!(ports, json!([[81, 80], [82, 80], [null, 90]]));
    assert_eq!(spec["UpdateConfig"], Value::Null);
}

#[test]
fn build_fields_without_an_effect_only_warn() {
    let text = b"services: {a: {build: {isolation: hyperv, secrets: [{source: s, uid: '1'}]}}}
secrets: {s: {environment: KEY}}";
    let project = of_text(text).unwrap();
    assert_eq!(project.build_order(vec!["a"]).unwrap(), [["a"]]);
    let secrets = project.build_secrets(&project.any_service("a")["build"], &|_| Ok(None));
    assert_eq!(secrets.unwrap(), [("s".to_owned(), b"v".to_vec())]);
    assert_eq!(project.build_warnings("a").len(), 2);
}

#[test]
fn a_model_printed_with_its_variables_resolves_like_the_original() {
    let text = "services:
      web:
        image: web:${TAG:-1}
        command: echo $$HOME
        mem_limit: ${MEMORY:-1g}
        ports: [81, '${A:-82}:80', '${B:-83}:80']
        volumes: ['./a:/a', '${DIR:-/b}:/b', '${DIR:-/b}:/c']
        environment: {KEY: , X: '${KEY:?set it}${KEY:+${INNER}}'}
        env_file: [web.env]";
    let load = |text: &str, keeps_variables| {
        let options = LoadOptions { keeps_variables, ..options(&["/p/c.yml"], "") };
        let read = |path: &str| Ok(Some(if path == "/p/c.yml" { text } else { "Y=secret" }.into()));
        compose::load(&options, &read).unwrap()
    };
    let raw = load(text, true);
    let printed = raw.to_yaml();
    assert!(printed.contains("web:${TAG:-1}") && !printed.contains("secret"), "{printed}");
    assert_eq!(load(&printed, false).to_json(), load(text, false).to_json());
    let variables = raw.variables.unwrap();
    assert_eq!(
        Vec::from_iter(variables.keys()),
        ["A", "B", "DIR", "INNER", "KEY", "MEMORY", "TAG"]
    );
    let key = &variables["KEY"];
    assert_eq!((key.is_required, &*key.alternate), (true, "${INNER}"));
    assert_eq!(variables["TAG"].default, "1");
}

#[test]
fn only_a_plain_pre_start_step_becomes_a_pre_deploy_command() {
    for (steps, label) in [
        ("{command: migrate up}", json!(r#"["migrate","up"]"#)),
        ("{command: migrate, user: root}", Value::Null),
        ("{command: a}, {command: b}", Value::Null),
    ] {
        let text = format!("services: {{web: {{image: web, pre_start: [{steps}]}}}}");
        let read = |path: &str| Ok((path == "/p/compose.yaml").then(|| text.clone().into_bytes()));
        let project = compose::load(&options(&["/p/compose.yaml"], "p"), &read).unwrap();

        assert_eq!(translated(&project, DeployTarget::Stack)["Labels"]["shoal.pre-deploy"], label);
        assert_eq!(project.unsupported_fields(DeployTarget::Stack).is_empty(), label.is_string());
    }
}
