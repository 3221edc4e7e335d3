//! Tests API tokens through the proxy, with Docker's CLI and Shoal's.

use std::path::PathBuf;

use integration::{CommandOutput, IMAGE, LONG, Lab, program, wait_until};

use crate::web::{lab_with_client, wait_for_status};

/// A client on another host, which has only a token and the CA's certificate.
struct Remote<'a> {
    lab: &'a Lab,
    address: &'a str,
    token: String,
}

impl Remote<'_> {
    fn run(&self, program: PathBuf, args: &str) -> CommandOutput {
        let dir = self.lab.folder().display();
        let token = self.token.trim();
        let mut words = vec![
            format!("--chdir={dir}"),
            format!("DOCKER_CERT_PATH={dir}"),
            format!("DOCKER_CONFIG={dir}/docker"),
            format!("DOCKER_CUSTOM_HEADERS=Authorization=Bearer {token}"),
            format!("SHOAL_TOKEN={token}"),
            "DOCKER_TLS_VERIFY=1".to_owned(),
            "NO_PROXY=*".to_owned(),
            program.display().to_string(),
            format!("--host=tcp://{}:443", self.address),
        ];
        words.extend(args.split(' ').map(str::to_owned));
        self.lab
            .client()
            .inside("env", &words.iter().map(String::as_str).collect::<Vec<_>>())
            .unwrap()
    }

    fn docker(&self, args: &str) -> CommandOutput {
        // Debian's CLI is too old for `DOCKER_CUSTOM_HEADERS`.
        self.run(crate::docker::CURRENT_CLI.into(), args)
    }

    fn shoal(&self, args: &str) -> CommandOutput {
        self.run(program("shoal", "SHOAL_BIN", false).unwrap(), args)
    }
}

fn assert_denied(output: CommandOutput, reason: &str) {
    let error = output.failure().unwrap();
    assert!(error.contains(reason), "{error}");
}

#[test]
fn a_deploy_token_deploys_its_stack_and_reaches_nothing_else() {
    if !std::path::Path::new(crate::docker::CURRENT_CLI).is_file() {
        return testkit::skip("the current Docker CLI is missing: run tests/clients/docker");
    }
    let lab = lab_with_client(2, 0);
    let admin = lab.host(1);
    let address = lab.host(2).address();
    let write = |name: &str, service: &str, rest: &str| {
        let text =
            format!("version: '3.8'\nservices:\n  web:\n    image: {IMAGE}\n    {service}\n{rest}");
        std::fs::write(lab.folder().join(name), text).unwrap();
    };
    write(
        "good.yml",
        "secrets: [key]\n    environment: [MODE=live]",
        "secrets: {key: {file: ca.pem}}",
    );
    write("bind.yml", "volumes: ['/:/host']", "");
    write("steal.yml", "secrets: [bank_key]", "secrets: {bank_key: {external: true}}");
    admin.run(&format!("stack deploy -c {}/good.yml bank", lab.folder().display())).unwrap();
    admin.run(&format!("swarm update --api-name {address}")).unwrap();
    wait_for_status(&lab, lab.host(2), &format!("https://{address}/services"), "401");
    let remote = |args: &str| Remote {
        lab: &lab,
        address,
        token: admin.run(&format!("token create {args}")).unwrap(),
    };
    let ci = remote("ci --role deploy --stack shop");

    ci.docker("stack deploy -c good.yml shop").ok().unwrap();
    admin.wait_for_running("shop_web", 1, LONG).unwrap();
    ci.shoal("stack deploy -c good.yml shop").ok().unwrap();
    assert_eq!(ci.docker("service ls --format {{.Name}}").lines().unwrap(), ["shop_web"]);
    assert_eq!(ci.docker("secret ls --format {{.Name}}").lines().unwrap(), ["shop_key"]);
    ci.docker("service logs shop_web").ok().unwrap();
    assert!(ci.docker("exec shop_web.1 /whoami --help").ok().unwrap().contains("usage"));
    assert_denied(ci.docker("stack deploy -c bind.yml shop"), "cannot use bind mounts");
    assert_denied(ci.docker("stack deploy -c steal.yml shop"), "bank_key");
    assert_denied(ci.shoal("service update -d --cap-add SYS_ADMIN shop_web"), "capabilities");
    for args in [
        "exec --privileged shop_web.1 /whoami --help",
        "exec bank_web.1 /whoami --help",
        "cp bank_web.1:/run/secrets/key stolen",
        "secret inspect bank_key",
        "service inspect bank_web",
        "service logs bank_web",
        "service rm bank_web",
        "network rm bank_default",
        "swarm join-token worker",
        "ps",
    ] {
        assert!(ci.docker(args).code != 0, "{args}");
        assert_denied(ci.shoal(args), "Permission denied");
    }
    assert!(lab.host(2).log().contains("token:ci"));

    let viewer = remote("viewer --role view");
    let spec = viewer.docker("service inspect bank_web").ok().unwrap();
    assert!(spec.contains("MODE=") && !spec.contains("live"), "{spec}");
    assert_denied(viewer.docker("service scale -d bank_web=2"), "requires deploy");
    remote("root --role admin").shoal("token ls").ok().unwrap();
    let brief = remote("brief --role admin --expires 1ms");
    assert_denied(brief.shoal("node ls"), "expired");
    ci.docker("stack rm shop").ok().unwrap();
    admin.run("token rm ci").unwrap();
    assert_denied(ci.shoal("service ls"), "not valid");
    wait_until("the removal", LONG, || Ok(!admin.run("service ls")?.contains("shop"))).unwrap();
}
