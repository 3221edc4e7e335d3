//! `--change` of `commit` and `import`.

use dockerfile::apply_changes;
use serde_json::{Value, json};

fn changed(text: &str) -> Result<Value, String> {
    let mut config = json!({ "Env": ["A=1", "E="], "Cmd": ["old"], "WorkingDir": "/srv" });
    apply_changes(config.as_object_mut().unwrap(), &[text.to_owned()])?;
    Ok(config)
}

#[test]
fn instructions_set_their_fields() {
    for (text, key, expected) in [
        ("cmd echo $A", "Cmd", json!(["/bin/sh", "-c", "echo $A"])),
        ("ENTRYPOINT [\"a\"]", "Cmd", Value::Null),
        ("CMD [\"b\"]\n# note\nENTRYPOINT [\"a\"]", "Cmd", json!(["b"])),
        ("ENV A=2 \\\n B=\"$A '\" C='$A'", "Env", json!(["A=2", "E=", "B=1 '", "C=$A"])),
        ("ENV E two  words", "Env", json!(["A=1", "E=two  words"])),
        ("LABEL \"a b\"=${E:-x y}${E-z}${A:+!}", "Labels", json!({ "a b": "x y!" })),
        ("EXPOSE 1-2 5/UDP", "ExposedPorts", json!({ "1/tcp": {}, "2/tcp": {}, "5/udp": {} })),
        ("VOLUME /a\nVOLUME [\"/$A\"]", "Volumes", json!({ "/a": {}, "/1": {} })),
        ("WORKDIR a/../b", "WorkingDir", json!("/srv/b")),
        ("ONBUILD RUN a", "OnBuild", json!(["RUN a"])),
        (
            "HEALTHCHECK --timeout=1s CMD [\"a\"]",
            "Healthcheck",
            json!({ "Test": ["CMD", "a"], "Timeout": 1_000_000_000 }),
        ),
    ] {
        assert_eq!(changed(text).unwrap()[key], expected, "{text}");
    }
}

#[test]
fn wrong_instructions_are_refused() {
    for word in ["RUN", "NOSUCH", "COPY", "SHELL"] {
        let rejection = format!("{word} is not a valid change command");
        assert_eq!(changed(&format!("{word} true")).unwrap_err(), rejection);
    }
    let deep = format!("USER {}", "${A-".repeat(9999));
    let doubling = "ENV A=$A$A\n".repeat(99);
    for text in [
        "ENV A",
        "ENV =1",
        "USER",
        "USER \"a",
        "EXPOSE 2-1",
        "STOPSIGNAL X",
        "HEALTHCHECK --x=1 CMD a",
        &deep,
        &doubling,
    ] {
        assert!(changed(text).is_err(), "{text}");
    }
}

#[test]
fn quoted_values_round_trip_and_unquoted_ones_never_panic() {
    let letters: Vec<char> = "aA1 \t\"'\\${}:-+=[]/é\u{a0}".chars().collect();
    for seed in 0..2_000_u64 {
        let mut state = seed;
        let mut letter = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            letters[(state >> 33) as usize % letters.len()]
        };
        let value: String = (0..seed % 13).map(|_| letter()).collect();
        let quoted = value.replace('\\', "\\\\").replace('"', "\\\"").replace('$', "\\$");
        let labels = changed(&format!("LABEL a=\"{quoted}\" b=2")).unwrap()["Labels"].take();
        assert_eq!(labels, json!({ "a": value, "b": "2" }), "seed {seed}");
        for name in ["ENV ", "CMD ", "EXPOSE ", "VOLUME ", "WORKDIR ", "HEALTHCHECK --", ""] {
            drop(changed(&format!("{name}{value}")));
        }
    }
}
