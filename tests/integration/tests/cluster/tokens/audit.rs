//! The audit trail says who did what, on every manager and after the loss of any.

use std::fs;

use integration::steps::cli::run;
use integration::{Host, IMAGE, LONG, eventually};

use super::{Remote, assert_denied, lab_with_client, serve_api};

const FORMAT: &str =
    "--format {{.Caller}}|{{.Action}}|{{.Type}}|{{.Object}}|{{.Stack}}|{{.Detail}}";

fn trail(host: &Host, options: &str) -> String {
    run(host, format!("audit {FORMAT} {options}").trim())
}

#[test]
fn a_team_sees_its_own_records_and_none_has_a_value() {
    let lab = lab_with_client(2, 0);
    let admin = lab.host(1);
    let team = Remote::new(&lab, serve_api(&lab), "team --grant deploy:shop");
    let service = format!("image: '{IMAGE}', deploy: {{update_config: {{monitor: 1ms}}}}");
    let write = |options: &str| {
        let text = format!("services: {{web: {{{service}, {options}}}}}");
        fs::write(lab.folder().join("stack.yml"), text).unwrap();
    };
    let deploy = "stack deploy -q --resolve-image never -c stack.yml shop";
    for password in ["hunter2", "hunter3"] {
        write(&format!("environment: {{PASSWORD: {password}}}"));
        team.shoal(deploy).ok().unwrap();
    }
    assert!(team.shoal("exec shop_web /whoami hunter4").err.contains("usage"));
    team.shoal("exec shop_web PASSWORD=hunter5").failure().unwrap();
    write("cap_add: [NET_ADMIN]");
    assert_denied(team.shoal(deploy), "Permission denied");
    assert_denied(team.shoal("token ls"), "Permission denied");
    run(admin, &format!("secret create key {}/stack.yml", lab.folder().display()));
    run(admin, &format!("secret rm {}", run(admin, "secret ls -q")));
    run(admin, "service scale -d shop_web=2");
    run(admin, "swarm join-token worker");

    let all = trail(admin, "");
    for expected in [
        "root|create|token|team||deploy:shop",
        "token:team|deploy|stack|shop|shop|",
        "token:team|create|service|shop_web|shop|image ",
        "token:team|update|service|shop_web|shop|environment (PASSWORD)",
        "token:team|exec|container|shop_web.1|shop|/whoami\n",
        "token:team|refused POST /shoal/stacks/{}/deploy|stack|shop|shop|",
        "token:team|refused GET /shoal/tokens|",
        "root|remove|secret|key||",
        "root|update|service|shop_web|shop|scaling from 1 to 2",
        "root|read settings and join tokens|",
    ] {
        assert!(all.contains(expected), "{expected} is not in:\n{all}");
    }
    assert!(!all.contains("hunter") && all.matches("|refused ").count() == 2, "{all}");
    assert_eq!(all, trail(lab.host(2), ""));
    assert_eq!(trail(admin, "--caller root --object shop_web").lines().count(), 1);
    assert_eq!(trail(admin, "--until 1h"), "");

    let own = team.shoal(&format!("audit {FORMAT}")).ok().unwrap();
    assert_eq!(own.trim(), trail(admin, "--stack shop"));
    let clients = run(admin, "audit --caller team --format {{.Client}}");
    assert!(clients.lines().all(|it| it == lab.client().address()), "{clients}");

    let [dir, away] = ["audit", "away"].map(|it| lab.host(2).data_dir().join("swarm").join(it));
    fs::rename(&dir, &away).unwrap();
    fs::write(&dir, "").unwrap();
    run(admin, "service scale -d shop_web=1");
    let is_reported =
        || admin.attempt("status").map(|it| it.out.contains("h2: cannot use the audit"));
    eventually("the failure", LONG, is_reported).unwrap();
    fs::remove_file(&dir).unwrap();
    eventually("its end", LONG, || Ok(!is_reported()?)).unwrap();
    assert!(trail(lab.host(2), "--object shop_web").contains("scaling from 2 to 1"));
}

#[test]
fn a_new_manager_gets_the_records_of_one_that_is_lost() {
    let lab = lab_with_client(3, 1);
    let [first, lost, third, new] = [1, 2, 3, 4].map(|number| lab.host(number));
    let stranger = Remote { lab: &lab, address: serve_api(&lab), token: "guess".to_owned() };
    run(lost, "network create -d overlay before");
    run(lost, "volume backups --key");
    stranger.curl("/services/[1-60]", &[]);
    let has_them = || {
        let files = fs::read_dir(first.data_dir().join("swarm/audit"))?;
        let text = String::from_iter(files.flat_map(|file| fs::read_to_string(file?.path())));
        Ok(text.contains("backup-key") && text.contains("/services/20"))
    };
    eventually("the mirrored records", LONG, has_them).unwrap();

    lost.kill().unwrap();
    eventually("a leader", LONG, || first.run("node promote h4").map(|_| true)).unwrap();
    let listed = || new.attempt(&format!("audit {FORMAT}"));
    eventually("the trail", LONG, || Ok(listed()?.out.contains("|read|backup-key|"))).unwrap();
    let output = listed().unwrap();
    assert_eq!(output.out.matches("root|create|network|before|").count(), 1, "{output:?}");
    assert_eq!(output.out.matches("refused GET /services/").count(), 20, "{output:?}");
    assert!(output.err.contains("only manager h2"), "{output:?}");

    // It needs no quorum.
    [first, third, new].iter().for_each(|host| host.kill().unwrap());
    new.start().unwrap();
    let is_kept = || Ok(listed()?.out == output.out);
    eventually("the same trail", LONG, is_kept).unwrap();
}
