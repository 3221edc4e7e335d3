//! Tests API tokens through the proxy, with Docker's CLI and Shoal's.

mod audit;
mod teams;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use integration::steps::cli::CURRENT_CLI;
use integration::steps::web::{lab_with_client, wait_for_status};
use integration::{CommandOutput, IMAGE, LONG, Lab, eventually, program};

/// A client on another host, which has only a token and the CA's certificate.
struct Remote<'a> {
    lab: &'a Lab,
    address: &'a str,
    token: String,
}

impl<'a> Remote<'a> {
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
        self.run(CURRENT_CLI.into(), args)
    }

    fn shoal(&self, args: &str) -> CommandOutput {
        self.run(program("shoal", "SHOAL_BIN", false).unwrap(), args)
    }

    /// Creates a token with these arguments.
    fn new(lab: &'a Lab, address: &'a str, args: &str) -> Self {
        Self { lab, address, token: lab.host(1).run(&format!("token create {args}")).unwrap() }
    }

    /// Sends a request with curl, which gives up after 40 seconds.
    fn curl(&self, path: &str, options: &[&str]) -> CommandOutput {
        let ca = self.lab.folder().join("ca.pem").display().to_string();
        let url = format!("https://{}{path}", self.address);
        let login = ["--cacert", &ca, "--oauth2-bearer", self.token.trim()];
        let words = [&["-sSN", "-m40", "--noproxy", "*", &url][..], &login, options].concat();
        self.lab.client().inside("curl", &words).unwrap()
    }

    /// Follows a stream. The lab's file `name` gets the headers, and `name.body` the body.
    fn follow(&self, path: &str, name: &str) -> CommandOutput {
        let file = self.lab.folder().join(name).display().to_string();
        self.curl(path, &["-D", &file, "-o", &format!("{file}.body")])
    }
}

fn wait_for_text(lab: &Lab, name: &str, text: &str) {
    let read = || std::fs::read(lab.folder().join(name));
    eventually(name, LONG, || Ok(String::from_utf8_lossy(&read()?).contains(text))).unwrap();
}

/// Serves the API on the second manager, which is a follower, and returns its address.
fn serve_api(lab: &Lab) -> &str {
    let address = lab.host(2).address();
    lab.host(1).run(&format!("swarm update --api-name {address}")).unwrap();
    wait_for_status(lab, lab.host(2), &format!("https://{address}/services"), "401");
    address
}

fn assert_denied(output: CommandOutput, reason: &str) {
    let error = output.failure().unwrap();
    assert!(error.contains(reason), "{error}");
}

fn check_commands_and_ports(ci: &Remote<'_>, viewer: &Remote<'_>) {
    let run = |service: &str| format!("service run --entrypoint /whoami {service} -- --help");
    assert!(ci.shoal(&run("shop_web")).ok().unwrap().contains("usage"));

    let admin = ci.lab.host(1);
    let options = "--name shop_root --label com.docker.stack.namespace=shop --cap-add NET_ADMIN";
    admin.run(&format!("service create -d {options} {IMAGE}")).unwrap();
    admin.wait_for_running("shop_root", 1, LONG).unwrap();

    let connect = |client: &Remote<'_>, service: &str| {
        let path = format!("/shoal/containers/{service}/port-forward?port=81");
        let upgrade = ["--http1.1", "-XPOST", "-HConnection: Upgrade", "-HUpgrade: tcp"];
        client.curl(&path, &upgrade).out
    };
    assert!(connect(ci, "shop_web").contains("port 81: Connection refused"));
    for (client, service) in [(ci, "bank_web"), (ci, "shop_root"), (viewer, "shop_web")] {
        assert_denied(client.shoal(&run(service)), "Permission denied");
        assert!(connect(client, service).contains("Permission denied"), "{service}");
    }
    admin.run("service rm shop_root").unwrap();
}

fn check_own_stack_only(ci: &Remote<'_>, viewer: &Remote<'_>) {
    let overview = ci.curl("/shoal/overview", &[]).ok().unwrap();
    assert!(overview.contains("shop_web") && !overview.contains("bank_web"), "{overview}");
    let tasks = ci.curl("/shoal/overview/tasks?service=bank_web", &[]).ok().unwrap();
    assert!(tasks.contains("Permission denied"), "{tasks}");

    assert!(!ci.docker("ps -a").ok().unwrap().contains("bank"));
    assert!(ci.shoal("stack config --stored shop").ok().unwrap().contains("MODE=live"));
    assert_denied(ci.shoal("stack config --stored bank"), "Permission denied");
    assert_denied(viewer.shoal("stack config --stored shop"), "Permission denied");
}

#[test]
fn a_preview_is_edited_within_its_quota_and_expires_with_its_volume() {
    let lab = lab_with_client(2, 0);
    let ci = Remote::new(&lab, serve_api(&lab), "ci --role deploy --stack pr-* --max-tasks 1");
    let service = format!("{{image: '{IMAGE}', secrets: [key], volumes: ['db:/db']}}");
    let rest = "secrets: {key: {file: key.txt}}\nvolumes: {db: {}}";
    let text = format!("services: {{web: {service}}}\n{rest}");
    std::fs::write(lab.folder().join("pr.yml"), &text).unwrap();
    std::fs::write(lab.folder().join("key.txt"), "k").unwrap();
    let deploy = |options: &str| ci.shoal(&format!("stack deploy -d -c pr.yml {options} pr-1"));

    std::fs::write(lab.folder().join("more.yml"), format!("services: {{zed: {service}}}")).unwrap();
    assert_denied(deploy("-c more.yml"), "would use 2");
    for kind in ["service", "secret", "network"] {
        assert!(!lab.host(1).run(&format!("{kind} ls")).unwrap().contains("pr-1"), "{kind}");
    }

    deploy("--if-version 0 --expires 3d").ok().unwrap();
    lab.host(1).wait_for_running("pr-1_web", 1, LONG).unwrap();
    assert_eq!(ci.shoal("stack config pr-1").ok().unwrap().trim(), text);
    std::fs::write(lab.folder().join("compose.yaml"), "services: {local: {image: a}}").unwrap();
    assert!(ci.shoal("stack config pr-1").ok().unwrap().contains("local:"));
    assert_eq!(ci.shoal("stack config --stored pr-1").ok().unwrap().trim(), text);
    assert!(ci.shoal("stack ls").ok().unwrap().contains("EXPIRES"));
    assert_denied(deploy("--if-version 0"), "is at version");
    assert_denied(ci.shoal("service update -d --force --if-version 1 pr-1_web"), "out of sequence");
    assert_denied(ci.shoal("service scale -d pr-1_web=2"), "would use 2");

    std::fs::remove_file(lab.folder().join("key.txt")).unwrap();
    deploy("--keep-missing --expires 1s --expire-volumes").ok().unwrap();
    for kind in ["stack", "secret", "network", "volume"] {
        for host in [lab.host(1), lab.host(2)] {
            let is_gone = || Ok(!host.run(&format!("{kind} ls"))?.contains("pr-1"));
            eventually(kind, LONG, is_gone).unwrap();
        }
    }
}

#[test]
fn a_viewer_finds_no_password_wherever_a_stack_has_put_it() {
    const PASSWORD: &str = "hunter2";
    let lab = lab_with_client(2, 0);
    let admin = lab.host(1);
    let viewer = Remote::new(&lab, serve_api(&lab), "viewer --role view --expires off");
    assert_eq!(admin.run("token ls --format {{.Expires}}").unwrap().trim(), "never");
    let text = format!(
        "services:
          web:
            image: '{IMAGE}'
            environment: {{PW: {PASSWORD}}}
            labels: {{dsn: {PASSWORD}}}
            volumes: ['data:/data']
            deploy:
              placement: {{constraints: [node.hostname==h2]}}
              labels: {{dsn: {PASSWORD}, shoal.update-deadline: 1h}}
          idle:
            image: '{IMAGE}'
            entrypoint: [/whoami, {PASSWORD}]
            command: [{PASSWORD}]
            healthcheck: {{test: [CMD, /whoami, {PASSWORD}]}}
            deploy:
              replicas: 0
              labels: {{shoal.pre-deploy: /whoami {PASSWORD}}}
networks: {{default: {{labels: {{note: {PASSWORD}}}}}}}
volumes: {{data: {{labels: {{note: {PASSWORD}}}}}}}"
    );
    let file = lab.folder().join("shop.yml");
    std::fs::write(&file, text).unwrap();
    admin.run(&format!("stack deploy -d -c {} shop", file.display())).unwrap();
    admin.run(&format!("secret create --label note={PASSWORD} key {}", file.display())).unwrap();
    admin.wait_for_running("shop_web", 1, LONG).unwrap();
    admin.run("service update -d --label-add next=1 shop_web").unwrap();
    admin.attempt(&format!("exec shop_web /whoami --help {PASSWORD}")).unwrap();

    let events = "/events?since=1&until=0s";
    let routes = "/services /tasks /secrets /networks /shoal/overview \
        /shoal/overview/tasks?service=shop_idle \
        /shoal/problems /shoal/progress /shoal/stacks /shoal/stacks/shop/history \
        /shoal/stacks/shop/status /shoal/explain/stack/shop /shoal/explain/service/shop_idle \
        /shoal/explain/service/shop_web /shoal/explain/volume/shop_data /shoal/volumes";
    let has_password =
        |route: &&str| viewer.curl(route, &["--fail"]).ok().unwrap().contains(PASSWORD);
    let leaks = Vec::from_iter(routes.split_whitespace().chain([events]).filter(has_password));
    assert_eq!(leaks, [""; 0]);

    let guess = viewer.shoal(&format!("service ls -q --filter label=dsn={PASSWORD}"));
    assert_eq!(guess.ok().unwrap(), "");
    let shown = viewer.curl(events, &[]).ok().unwrap();
    assert!(shown.contains("exec_start: <hidden>"), "{shown}");
    let shown = viewer.curl("/services/shop_web", &[]).ok().unwrap();
    for text in [r#""dsn":"<hidden>""#, r#""shoal.update-deadline":"1h""#, "node.hostname==h2"] {
        assert!(shown.contains(text), "{text}: {shown}");
    }
}

#[test]
fn a_tokens_stored_values_never_get_an_administrators_permissions() {
    let lab = lab_with_client(2, 0);
    let address = serve_api(&lab);
    let ci = Remote::new(&lab, address, "ci --role deploy --stack shop");
    let text = format!("services: {{web: {{image: '{IMAGE}', volumes: ['${{DATA}}:/data']}}}}");
    let record = r#"{"Source": {"Directory": "/srv"}, "Inputs": {"Variables": {"DATA": "/etc"}}}"#;
    ci.curl("/shoal/stacks/shop/begin", &["-HShoal-Deploy: 1", "--json", record]).ok().unwrap();

    let stored = ci.curl("/shoal/stacks/shop/inputs", &[]).ok().unwrap();
    assert!(stored.contains("/etc") && stored.contains("/srv"), "{stored}");
    let for_admin = integration::steps::web::get_json(lab.host(1), "/shoal/stacks/shop/inputs");
    assert_eq!(for_admin.unwrap()["Directory"], "");
    for token in ["viewer --role view --stack shop", "other --role deploy --stack bank"] {
        let refused = Remote::new(&lab, address, token).curl("/shoal/stacks/shop/inputs", &[]).out;
        assert!(refused.contains("Permission denied"), "{refused}");
    }

    // This is how the dashboard previews an edit.
    let preview = |typed: &str| {
        let files = serde_json::json!({"shop.yaml": text});
        let line = format!(r#"{{"files": {files}, "variables": {{{typed}}}, "stored": {stored}}}"#);
        let input = lab.folder().join("input");
        std::fs::write(&input, line.replace('\n', "")).unwrap();
        let mut command = lab.host(1).cli().unwrap();
        command.args("--supplied-inputs stack diff -c shop.yaml shop".split(' '));
        command.stdin(std::fs::File::open(input).unwrap()).output().unwrap()
    };
    let refused = preview("");
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && error.contains("token:ci stored"), "{error}");
    assert!(preview(r#""DATA": "/srv/data""#).status.success());
}

#[test]
fn dockers_cli_with_a_token_shares_data_only_within_one_deploy() {
    if !std::path::Path::new(CURRENT_CLI).is_file() {
        return testkit::skip("the current Docker CLI is missing: run tests/compat/clients/docker");
    }
    let lab = lab_with_client(2, 0);
    let admin = lab.host(1);
    let ci = Remote::new(&lab, serve_api(&lab), "ci --role deploy --stack shop");
    let deploy = |names: &[&str], options: &str| {
        let service = |name| format!("  {name}: {{image: {IMAGE}, volumes: ['data:/data']}}\n");
        let services = String::from_iter(names.iter().map(service));
        let text = format!("version: '3.8'\nvolumes: {{data: {{}}}}\nservices:\n{services}");
        std::fs::write(lab.folder().join("shop.yml"), text).unwrap();
        ci.docker(&format!("stack deploy {options}-c shop.yml shop")).ok().unwrap();
    };

    deploy(&["db"], "");
    admin.wait_for_running("shop_db", 1, LONG).unwrap();
    deploy(&["pg"], "");
    let is_held = || Ok(admin.attempt("status")?.out.contains("is held by task shop_db.1"));
    eventually("a wait for the old name", LONG, is_held).unwrap();

    deploy(&["pg", "cron"], "--prune ");
    admin.wait_for_running("shop_pg", 1, LONG).unwrap();
    admin.wait_for_running("shop_cron", 1, LONG).unwrap();
}

#[test]
fn a_deploy_token_deploys_its_stack_and_reaches_nothing_else() {
    if !std::path::Path::new(CURRENT_CLI).is_file() {
        return testkit::skip("the current Docker CLI is missing: run tests/compat/clients/docker");
    }
    let lab = lab_with_client(2, 0);
    let admin = lab.host(1);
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
    let address = serve_api(&lab);
    let remote = |args: &str| Remote::new(&lab, address, args);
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
        "image ls",
    ] {
        assert!(ci.docker(args).code != 0, "{args}");
        assert_denied(ci.shoal(args), "Permission denied");
    }
    assert!(lab.host(2).log().contains("token:ci"));

    let viewer = remote("viewer --role view");
    let spec = viewer.docker("service inspect bank_web").ok().unwrap();
    assert!(spec.contains("MODE=") && !spec.contains("live"), "{spec}");
    assert_denied(viewer.docker("service scale -d bank_web=2"), "requires deploy");
    check_commands_and_ports(&ci, &viewer);
    check_own_stack_only(&ci, &viewer);
    remote("root --role admin").shoal("token ls").ok().unwrap();
    let brief = remote("brief --role admin --expires 1ms");
    assert_denied(brief.shoal("node ls"), "expired");
    ci.docker("stack rm shop").ok().unwrap();
    admin.run("token rm ci").unwrap();
    assert_denied(ci.shoal("service ls"), "not valid");
    eventually("the removal", LONG, || Ok(!admin.run("service ls")?.contains("shop"))).unwrap();
}

#[test]
fn a_token_that_is_revoked_or_expires_loses_its_open_streams() {
    let lab = lab_with_client(2, 0);
    let admin = lab.host(1);
    admin.run(&format!("service create --name web {IMAGE}")).unwrap();
    let address = serve_api(&lab);
    let leaked = Remote::new(&lab, address, "leaked --role admin");
    let other = Remote::new(&lab, address, "other --role admin");

    std::thread::scope(|scope| {
        let bystander = scope.spawn(|| other.follow("/events", "bystander"));
        let streams = [
            scope.spawn(|| leaked.follow("/events", "events")),
            scope.spawn(|| leaked.follow("/services/web/logs?follow=1&stdout=1", "logs")),
            scope.spawn(|| leaked.shoal("service logs -f web")),
            scope.spawn(|| leaked.shoal("exec web.1 /whoami --port 81")),
        ];
        ["bystander", "events", "logs"].iter().for_each(|name| wait_for_text(&lab, name, " 200"));
        eventually("the exec", LONG, || Ok(lab.host(2).log().contains("result=101"))).unwrap();
        assert!(streams.iter().all(|stream| !stream.is_finished()));

        admin.run("token rm leaked").unwrap();
        let have_ended = || Ok(streams.iter().all(|stream| stream.is_finished()));
        eventually("the end of the streams", Duration::from_secs(10), have_ended).unwrap();
        assert!(streams.into_iter().all(|stream| stream.join().unwrap().code != 0));

        admin.run("network create -d overlay afterwards").unwrap();
        wait_for_text(&lab, "bystander.body", "afterwards");
        other.shoal("token rm other").ok().unwrap();
        bystander.join().unwrap();
    });

    Remote::new(&lab, address, "brief --role view --expires 3s").follow("/events", "brief");
    eventually("the expiry", LONG, || Ok(lab.host(2).log().contains("token brief expired")))
        .unwrap();
}

#[test]
fn a_manager_that_is_cut_off_stops_serving_tokens() {
    if !testkit::is_long_run() {
        return testkit::skip("it waits for 15 s: set SHOAL_LONG_TESTS=1");
    }

    let lab = lab_with_client(2, 0);
    let viewer = Remote::new(&lab, serve_api(&lab), "viewer --role view");
    std::thread::scope(|scope| {
        let stream = scope.spawn(|| viewer.follow("/events", "events"));
        wait_for_text(&lab, "events", " 200");

        assert!(!stream.is_finished());
        lab.host(1).cut().unwrap();
        let cut = Instant::now();
        stream.join().unwrap();
        assert!(cut.elapsed() < Duration::from_secs(30));
    });
    let response = viewer.curl("/version", &[]).ok().unwrap();
    assert!(response.contains("does not have a leader"), "{response}");
}

#[test]
fn token_use_is_logged_with_the_real_address_and_without_the_token() {
    let lab = lab_with_client(2, 0);
    let valid = Remote::new(&lab, serve_api(&lab), "ci --role admin");
    let wrong = Remote { token: "shoal_guessed".into(), ..valid };
    let body = r#"{"Name": "key", "Data": "eA=="}"#;
    let json = "-HContent-Type: application/json";
    let options = ["-f", "-HX-Forwarded-For: 192.0.2.1", json, "-d", body];
    valid.curl("/secrets/create", &options).ok().unwrap();
    assert_denied(wrong.curl("/secrets/create", &options), "401");

    let client = format!("client=\"{}\"", lab.client().address());
    for (host, event) in [(1, "token:ci"), (2, "token:ci"), (2, "token rejected")] {
        let log = lab.host(host).log();
        assert!(log.lines().any(|line| line.contains(event) && line.contains(&client)), "{log}");
        assert!(!log.contains(valid.token.trim()) && !log.contains(&wrong.token));
    }
}
