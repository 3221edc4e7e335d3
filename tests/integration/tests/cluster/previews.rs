//! A preview says what its command would do, changes nothing, and shows no variable's value.

use std::fs;

use integration::steps::cli::run;
use integration::{CommandOutput, IMAGE, LONG, Lab, eventually, joined};

const PASSWORD: &str = "hunter-two";

/// Runs `stack VERB` on a stack with one service, which also has these fields.
fn stack(lab: &Lab, verb: &str, fields: &str, top: &str) -> CommandOutput {
    let file = lab.folder().join("shop.yaml");
    let deploy = "deploy: {update_config: {monitor: 1ms}, labels: {shoal.http: 'shop.test:80'}}";
    let service = format!("services: {{postgres: {{image: {IMAGE}, {deploy}, {fields}}}}}");
    fs::write(&file, format!("{service}\n{top}")).unwrap();
    lab.host(1).attempt(&format!("stack {verb} -c {} shop", file.display())).unwrap()
}

fn write(lab: &Lab, name: &str, text: &str) -> String {
    let path = lab.folder().join(name);
    fs::write(&path, text).unwrap();
    path.display().to_string()
}

fn assert_has(output: &CommandOutput, parts: &[&str]) {
    let text = format!("{}{}", output.out, output.err);
    parts.iter().for_each(|part| assert!(text.contains(part), "no `{part}` in: {text}"));
    assert!(!text.contains(PASSWORD), "{text}");
}

#[test]
fn a_dry_run_names_the_effects_and_changes_nothing() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    for (mode, key) in [("a", "first"), ("b", "second")] {
        write(&lab, "key", key);
        let fields =
            format!("environment: [MODE={mode}], secrets: [key], volumes: [/a, 'data:/b']");
        stack(&lab, "deploy", &fields, "secrets: {key: {file: key}}\nvolumes: {data: }")
            .ok()
            .unwrap();
    }
    run(host, &format!("service create --name outside --secret shop_key {IMAGE}"));
    let key = write(&lab, "key", PASSWORD);
    let state = || {
        let versions = "inspect -f {{.Version.Index}}{{.Spec}} shop_postgres outside";
        [
            &format!("service {versions}"),
            "secret inspect shop_key",
            "network ls",
            "stack history shop -q",
        ]
        .map(|line| run(host, line))
    };
    let before = state();

    let rolled_back = ["environment (MODE)", "secret shop_key", "version 1", "tasks are replaced"];
    let data = ["volume shop_data: Kept", "anonymous volume at /a in shop_postgres: Retained"];
    let removed =
        ["- service shop_postgres", "stops serving shop.test", "- stack shop", data[0], data[1]];
    let stays = ["secret shop_key stays", "outside", "- network shop_default"];
    for (command, expected) in [
        ("service rollback shop_postgres", &rolled_back[..]),
        ("service rollback --to 1 shop_postgres", &rolled_back),
        ("service update --rollback shop_postgres", &rolled_back),
        (&format!("service update --http new.test:80 --args {PASSWORD} outside"), &["command"]),
        (&format!("secret update shop_key {key}"), &["~ secret", "outside", "shop_postgres"]),
        ("service rm shop_postgres", &removed),
        ("stack rm shop", &[&removed[..], &stays].concat()),
    ] {
        let output = host.attempt(&format!("{command} --dry-run")).unwrap();
        assert_eq!(output.code, 0, "{output:?}");
        assert_has(&output, expected);
    }
    for refused in ["secret rm shop_key", "network rm shop_default", "node rm h1", "stack rm typo"]
    {
        let [preview, real] =
            [" --dry-run", ""].map(|option| host.attempt(&format!("{refused}{option}")).unwrap());
        assert_eq!(preview.code, 1, "{refused}");
        assert_eq!(preview.err.lines().next(), real.err.lines().next());
    }
    assert_eq!(state(), before);
    assert!(!run(host, "audit").contains("remove"));

    // The removal does what its preview has said.
    assert_has(
        &host.attempt("stack rm shop").unwrap(),
        &["outside", data[0].split(':').next().unwrap()],
    );
    assert!(!run(host, "network ls").contains("shop_default"));
    run(host, "service rm outside");
    assert_has(&host.attempt("stack rm --dry-run shop").unwrap(), &["- secret shop_key"]);

    stack(&lab, "deploy -d", "", "").ok().unwrap();
    let preview = run(host, "stack rm --dry-run shop");
    assert!(preview.contains("- stack shop") && preview.contains("- network"), "{preview}");
}

#[test]
fn only_the_fields_from_a_variable_are_hidden_in_differences_and_errors() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let env = |key: &str| write(&lab, ".env", &format!("KEY={key}\nDEBUG=true\nOWNER=postgres\n"));
    env(PASSWORD);
    let fields = "entrypoint: ['server --key ${KEY}'], healthcheck: {test: 'check ${KEY}'}, \
                  environment: [DEBUG, OWNER, KEY], command: [plain]";
    assert_has(&stack(&lab, "deploy", fields, ""), &["server --key ${KEY}"]);
    for line in ["service ps --no-trunc shop_postgres", "explain shop", "status"] {
        eventually(line, LONG, || Ok(host.attempt(line)?.out.contains("server --key"))).unwrap();
        assert_has(&host.attempt(line).unwrap(), &["server --key ${KEY}"]);
    }

    let check = "healthcheck: {test: [CMD, 'check ${KEY}'], interval: 100ms, retries: 1}";
    assert_has(&stack(&lab, "deploy", check, ""), &["check ${KEY}"]);
    assert_has(&host.attempt("explain shop").unwrap(), &[]);
    stack(&lab, "deploy -d", fields, "").ok().unwrap();

    // The running spec has the old value, which neither the files nor the variables have now.
    env("rotated-key");
    let fields = "healthcheck: {test: 'check ${KEY}'}, environment: [KEY], command: ['true'], \
                  read_only: true";
    let diff = stack(&lab, "diff --hide-values", fields, "");
    assert!(!diff.out.contains("rotated-key"), "{diff:?}");
    let expected = [
        "~ service shop_postgres",
        r#"Args: ["plain"] -> ["true"]"#,
        r#"Command: ["server --key ${KEY}"] -> null"#,
        r#"Healthcheck.Test: ["CMD-SHELL","check ${KEY}"] gets another value"#,
        r#"Env: + "KEY=<hidden>""#,
        "ReadOnly: null -> true",
    ];
    assert_has(&diff, &expected);
    assert!(stack(&lab, "diff", fields, "").out.contains("check rotated-key"));

    env(PASSWORD);
    for field in ["ports: ['80:${KEY}']", "stop_signal: '${KEY}'", "cap_add: ['${KEY}']"] {
        let refusal = stack(&lab, "diff --hide-values", field, "");
        assert_has(&refusal, &["services.postgres."]);
        assert!(!refusal.err.to_lowercase().contains("hunter"), "{refusal:?}");
    }
    for source in ["environment", "file"] {
        let top = format!("secrets: {{key: {{{source}: '${{KEY}}'}}}}");
        for verb in ["diff --hide-values", "diff --hide-values --keep-missing"] {
            assert_has(&stack(&lab, verb, "secrets: [key]", &top), &["${KEY}"]);
        }
    }
}
