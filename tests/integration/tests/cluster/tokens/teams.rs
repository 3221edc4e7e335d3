//! A team runs its own stack with its database, and only looks at another team's.

use std::fs;

use integration::steps::cli::run;
use integration::{IMAGE, LONG, Lab, eventually, serve_s3};

use super::{Remote, assert_denied, lab_with_client, serve_api};

fn write_stack(lab: &Lab, service: &str, rest: &str) {
    let placement = "placement: {constraints: [node.role==worker]}";
    let deploy = format!("deploy: {{{placement}, update_config: {{monitor: 1ms}}}}");
    let text = format!("services: {{db: {{image: '{IMAGE}', {deploy}, {service}}}}}\n{rest}");
    fs::write(lab.folder().join("stack.yml"), text).unwrap();
}

fn deploy_line(lab: &Lab, stack: &str) -> String {
    format!("stack deploy -q --resolve-image never -c {}/stack.yml {stack}", lab.folder().display())
}

#[test]
fn a_token_changes_one_stack_and_only_views_another() {
    let lab = lab_with_client(2, 1);
    let admin = lab.host(1);
    let address = serve_api(&lab);
    let team = Remote::new(&lab, address, "team --grant deploy:test --grant view:prod");
    let grants = admin.run("token ls --format {{.Role}}/{{.Stacks}}").unwrap();
    assert_eq!(grants.trim(), "deploy; view/test; prod");
    for grant in ["view:", "deploy", "owner:prod"] {
        admin.attempt(&format!("token create other --grant {grant}")).unwrap().failure().unwrap();
    }

    write_stack(&lab, "environment: {PW: hunter2}", "");
    for stack in ["prod", "bank"] {
        admin.run(&deploy_line(&lab, stack)).unwrap();
    }
    team.shoal(&deploy_line(&lab, "test")).ok().unwrap();

    let names = team.shoal("service ls --format {{.Name}}").ok().unwrap();
    assert_eq!(Vec::from_iter(names.lines()), ["prod_db", "test_db"]);
    team.shoal("service logs prod_db").ok().unwrap();
    for (route, shown) in [("/services", 1), ("/tasks", 1), ("/services/prod_db", 0)] {
        assert_eq!(team.curl(route, &[]).out.matches("hunter2").count(), shown, "{route}");
    }
    for line in [
        &deploy_line(&lab, "prod"),
        "service scale -d prod_db=0",
        "service history prod_db",
        "exec prod_db /whoami --help",
        "stack config --stored prod",
        "stack rm prod",
        "service logs bank_db",
    ] {
        assert_denied(team.shoal(line), "Permission denied");
    }

    let anonymous = ["-sk", "--noproxy", "*", &format!("https://{address}/version")];
    let version = lab.client().inside("curl", &anonymous).unwrap().out;
    assert!(version.contains("ApiVersion") && !version.contains("Kernel"), "{version}");
}

#[test]
fn a_conflict_or_a_shared_network_names_nothing_of_another_stack() {
    let lab = lab_with_client(2, 0);
    let admin = lab.host(1);
    let team = Remote::new(&lab, serve_api(&lab), "team --grant deploy:shop");
    let [own, other] =
        ["shop", "zebra"].map(|it| format!("--label com.docker.stack.namespace={it}"));
    run(admin, "network create -d overlay --label shoal.shared-with=shop,zebra both");
    run(admin, &format!("network create -d overlay {other} --subnet 10.77.0.0/24 zebra_net"));
    run(
        admin,
        &format!("service create -d {other} --name zebra_db --network both -p 9100:80 {IMAGE}"),
    );

    let port =
        format!("service create -d --no-resolve-image {own} --name shop_db -p 9100:80 {IMAGE}");
    assert_denied(team.shoal(&port), "cannot publish port 9100/tcp");
    let subnet = format!("network create -d overlay {own} --subnet 10.77.0.0/25 shop_net");
    assert_denied(team.shoal(&subnet), "cannot use subnet 10.77.0.0/25");
    assert!(run(admin, "network inspect -v both").contains("zebra_db"));
    assert!(!team.shoal("network inspect -v both").ok().unwrap().contains("zebra_db"));
}

#[test]
fn a_stack_uses_a_secret_that_it_does_not_own() {
    let lab = lab_with_client(2, 1);
    let admin = lab.host(1);
    let ci = Remote::new(&lab, serve_api(&lab), "ci --grant deploy:prod,test");
    write_stack(&lab, "secrets: [password]", "secrets: {password: {external: true}}");
    let file = lab.folder().join("stack.yml");
    admin
        .run(&format!("secret create -l shoal.shared-with=prod password {}", file.display()))
        .unwrap();

    ci.shoal(&deploy_line(&lab, "prod")).ok().unwrap();
    assert_denied(ci.shoal(&deploy_line(&lab, "test")), "no permission for secret password");
    ci.shoal("stack rm prod").ok().unwrap();
    assert_denied(ci.shoal("secret rm password"), "Permission denied");
    admin.run("secret inspect password").unwrap();
}

#[test]
fn a_team_backs_up_and_restores_its_volume_through_a_named_target() {
    let lab = lab_with_client(2, 1);
    let [admin, worker] = [1, 3].map(|number| lab.host(number));
    let address = serve_api(&lab);
    let team = Remote::new(&lab, address, "shop --grant deploy:shop");
    let other = Remote::new(&lab, address, "bank --grant deploy:bank --grant view:shop");
    let location = match serve_s3(&lab, worker).unwrap() {
        Some(credentials) => {
            let file = lab.folder().join("s3.txt");
            fs::write(&file, credentials).unwrap();
            admin.run(&format!("secret create s3 {}", file.display())).unwrap();
            "s3://vault/teams --secret s3".to_owned()
        }
        None => lab.folder().display().to_string(),
    };
    admin.run(&format!("volume target set offsite {location} --stack shop")).unwrap();

    let volume =
        |target: &str| format!("volumes: {{data: {{labels: {{shoal.backup: '{target}'}}}}}}");
    write_stack(&lab, "volumes: ['data:/data']", &volume("/mnt/backup"));
    assert_denied(team.shoal(&deploy_line(&lab, "shop")), "other than to a named target");
    write_stack(&lab, "volumes: ['data:/data']", &volume("target://offsite"));
    assert_denied(
        other.shoal(&deploy_line(&lab, "bank")),
        "no backup target offsite for stack bank",
    );
    team.shoal(&deploy_line(&lab, "shop")).ok().unwrap();
    team.shoal("exec shop_db /whoami --help").ok().unwrap();
    let hook = volume("target://offsite").replace("{shoal", "{shoal.backup-before: id, shoal");
    write_stack(&lab, "volumes: ['data:/data']", &hook);
    assert_denied(team.shoal(&deploy_line(&lab, "shop")), "change shoal.backup-before");

    let rows = worker.data_dir().join("volumes/shop_data/_data/rows");
    fs::write(&rows, "committed").unwrap();
    eventually("a backup", LONG, || team.shoal("volume backup shop_data").ok().map(|_| true))
        .unwrap();
    fs::write(&rows, "damaged").unwrap();
    assert_ne!(team.shoal("volume backups -q shop_data").ok().unwrap(), "");
    team.shoal("volume restore shop_data").ok().unwrap();
    assert_eq!(fs::read_to_string(&rows).unwrap(), "committed");

    let listed = |client: &Remote<'_>| client.shoal("volume ls --cluster -q").ok().unwrap();
    assert_eq!([listed(&team).trim(), listed(&other).trim()], ["shop_data"; 2]);
    assert_eq!(listed(&Remote::new(&lab, address, "blog --grant deploy:blog")), "");
    for command in ["backup", "backups", "restore", "verify"] {
        assert_denied(other.shoal(&format!("volume {command} shop_data")), "Permission denied");
    }
    for line in [
        "volume restore shop_data --as shop_data",
        "volume restore shop_data --from bank_data",
        "volume backup --new-repository shop_data",
        "volume backups --key",
        "volume target ls",
    ] {
        assert_denied(team.shoal(line), "Permission denied");
    }

    assert_denied(admin.attempt("volume target rm offsite").unwrap(), "in use by service shop_db");
    let warning = admin.attempt(&format!("volume target set offsite {location}")).unwrap().err;
    assert!(warning.contains("stack shop uses this target"), "{warning}");
    assert_denied(team.shoal("volume backup shop_data"), "cannot use backup target offsite");
    admin.run("volume backup shop_data").unwrap();
}

#[test]
fn a_registry_login_leaves_alone_an_unchanged_service_that_the_token_cannot_change() {
    let lab = lab_with_client(2, 0);
    let ci = Remote::new(&lab, serve_api(&lab), "ci --role deploy --stack shop");
    let write = |release: u32| {
        let common = format!("image: '{IMAGE}', deploy: {{update_config: {{monitor: 1ms}}}}");
        let web = format!("web: {{{common}, environment: [RELEASE={release}]}}");
        let text = format!("services: {{db: {{{common}, cap_add: [NET_ADMIN]}}, {web}}}");
        fs::write(lab.folder().join("stack.yml"), text).unwrap();
    };
    write(1);
    lab.host(1).run(&deploy_line(&lab, "shop")).unwrap();

    fs::create_dir_all(lab.folder().join("docker")).unwrap();
    let logins = r#"{"auths": {"https://index.docker.io/v1/": {"auth": "Y2k6c2VjcmV0"}}}"#;
    fs::write(lab.folder().join("docker/config.json"), logins).unwrap();
    write(2);
    let output = ci.shoal(&format!("{} --with-registry-auth", deploy_line(&lab, "shop")));
    assert!(output.err.contains("shop_db: its registry login was not updated"), "{}", output.err);
    output.ok().unwrap();
    assert!(lab.host(1).run("service inspect shop_web").unwrap().contains("RELEASE=2"));
}
