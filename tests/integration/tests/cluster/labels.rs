//! Tests the spellings that labels accept, and the warnings about labels that have no effect.

use integration::{IMAGE, joined};

#[test]
fn labels_share_one_vocabulary_and_ignored_ones_get_a_warning() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let warnings = |line: &str| {
        let output = host.attempt(line).unwrap();
        assert_eq!(output.code, 0, "{line}: {output:?}");
        output.err
    };
    let labels_of = |kind: &str, name: &str| {
        let format = "{{json .Spec.Labels}}";
        let text = host.shoal(&[kind, "inspect", "--format", format, name]).unwrap().out;
        serde_json::from_str::<serde_json::Value>(&text).unwrap()
    };

    // An update sends its labels as they were typed, so the daemon has to rewrite them.
    warnings(&format!("service create -d --name a --replicas 0 --rebalance on {IMAGE}"));
    let update = "service update -d --label-add shoal.request-alerts=off --label-add";
    assert_eq!(warnings(&format!("{update} shoal.update-deadline=2d a")), "");
    let expected = serde_json::json!({
        "shoal.rebalance": "auto", "shoal.request-alerts": "false", "shoal.update-deadline": "48h",
    });
    assert_eq!(labels_of("service", "a"), expected);

    let typo = warnings("node update --label-add shoal.web=off --label-add shoal.wbe=false h1");
    assert!(typo.contains("did you mean shoal.web?"), "{typo}");
    assert_eq!(labels_of("node", "h1")["shoal.web"], "false");
    warnings("swarm update --remove-down-nodes 7d --cert-expiry 90d --worker-images false");

    let file = lab.folder().join("a.yml");
    let labels = "{shoal.keep-finished-for: 7d, shoal.stopped: on, shoal.schedule: off}";
    let deploy = format!("{{mode: replicated-job, labels: {labels}}}");
    std::fs::write(&file, format!("services: {{b: {{image: '{IMAGE}', deploy: {deploy}}}}}"))
        .unwrap();
    let options = format!("--resolve-image never -c {} shop", file.display());
    warnings(&format!("stack deploy -d {options}"));
    assert_eq!(labels_of("service", "shop_b")["shoal.keep-finished-for"], "168h");
    assert_eq!(host.run(&format!("stack diff {options}")).unwrap().trim(), "No changes.");

    warnings(&format!("secret create --label shoal.shared=on key {}", file.display()));
    assert_eq!(labels_of("secret", "key")["shoal.shared"], "true");
    for line in [
        "network create -d overlay --label shoal.shared=yes back",
        "volume create --label shoal.shared=1 data",
    ] {
        assert!(warnings(line).contains("use true or false"), "{line}");
    }
}
