//! Deploys files on paper, recovers their inputs from the specs, and deploys them again.

use types::limits::CONFINED_DIR;

use super::*;

fn inputs(files: &[(&str, &str)], variables: &[(&str, &str)]) -> SuppliedInputs {
    let owned = |pairs: &[(&str, &str)]| {
        pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
    };
    SuppliedInputs { files: owned(files), variables: owned(variables) }
}

struct Stack {
    text: String,
    uses_swarm_rules: bool,
}

impl Stack {
    fn new(text: &str) -> Self {
        Self { text: text.to_owned(), uses_swarm_rules: false }
    }

    fn load(&self, inputs: &SuppliedInputs, keeps_variables: bool) -> compose::Project {
        let options = compose::LoadOptions {
            files: vec![format!("{CONFINED_DIR}/compose.yaml")],
            name: "shop".into(),
            environment: inputs.variables.clone(),
            is_stack: !keeps_variables,
            uses_swarm_rules: self.uses_swarm_rules && !keeps_variables,
            keeps_variables,
            ..Default::default()
        };
        let read = |path: &str| {
            let name = &path[CONFINED_DIR.len() + 1..];
            let text = inputs.files.get(name).or((name == "compose.yaml").then_some(&self.text));
            Ok(text.map(|text| text.clone().into_bytes()))
        };
        compose::load(&options, &read).unwrap()
    }

    fn model(&self) -> Json {
        self.load(&SuppliedInputs::default(), true).to_file_json()
    }

    fn deploy(&self, inputs: &SuppliedInputs) -> Vec<Json> {
        let project = self.load(inputs, false);
        let service = |name| {
            let body = compose::stack::service_request(&project, name, &|_| Ok(None)).unwrap();
            json!(docker_api::decode_value::<types::ServiceSpec>(body).unwrap())
        };
        project.services().map(|(name, _)| service(name)).collect()
    }

    /// Returns the inputs of a deploy of `edited`, in which the user has supplied `new`.
    fn keep(
        &self,
        first: &SuppliedInputs,
        running: &[Json],
        edited: &Self,
        mut new: SuppliedInputs,
    ) -> SuppliedInputs {
        let last = LastDeploy {
            stack: "shop".into(),
            variables: first.variables.keys().cloned().collect(),
            env_files: first.files.keys().cloned().collect(),
            is_finished: true,
            ..LastDeploy::default()
        };
        let model = self.model();
        last.add_kept(&last.pair(&model, running), Some(&edited.model()), &mut new);
        new
    }

    fn assert_redeploy_changes_nothing(&self, first: &SuppliedInputs) {
        let running = self.deploy(first);
        let kept = self.keep(first, &running, self, SuppliedInputs::default());
        assert_eq!(Vec::from_iter(kept.variables.keys()), Vec::from_iter(first.variables.keys()));
        assert_eq!(self.deploy(&kept), running);
    }
}

const SEVERAL_FILES: &str = "
services:
  db: {image: db, env_file: common.env}
  web: {image: web, env_file: [common.env, web.env], environment: {OWN: own}}
";

fn several_files() -> SuppliedInputs {
    let common = "LEVEL=info\nOWN=1\nKEY='a\"$b\\c'\nPEM=\"one\\ntwo\"";
    inputs(&[("common.env", common), ("web.env", "LEVEL=debug\nTOKEN=t # note")], &[])
}

#[test]
fn variables_are_recovered_from_every_common_field() {
    let stack = Stack::new(
        "
services:
  web:
    image: ${REGISTRY}/web:${TAG:-latest}
    command: serve --key ${KEY} --name 'my shop'
    user: ${UID}:${GID}
    environment: ['URL=db://${USER}:${PASSWORD:?}@${HOST:-db}', USER, 'LIMIT=${MEMORY}']
    healthcheck: {test: 'check ${CHECK}'}
    ports: ['${PORT}:80', '${DNS}:53/udp', {target: 443, published: '${TLS}'}]
    volumes: ['${DATA}/web:/data:ro', {type: bind, source: '${LOGS}', target: /logs}]
    deploy:
      replicas: ${COUNT}
      labels: ['shoal.http=${NAME}:80']
      placement: {constraints: ['node.labels.zone==${ZONE}']}
      resources: {limits: {cpus: '${CPUS}', memory: '${MEMORY}'}, reservations: {memory: $LOW}}
",
    );
    let variables = "REGISTRY=example.com:5000/team TAG=1.2 KEY=k$y UID=1 GID=2 USER=ada \
        PASSWORD=p:@$s CHECK=/up PORT=8080 DNS=5353 TLS=8443 DATA=/srv LOGS=/var/log COUNT=3 \
        NAME=shop.example.com ZONE=a CPUS=0.5 MEMORY=512m LOW=64m";
    let variables = Vec::from_iter(variables.split(' ').filter_map(|it| it.split_once('=')));
    stack.assert_redeploy_changes_nothing(&inputs(&[], &variables));
}

#[test]
fn env_files_are_rebuilt_under_both_rules() {
    for uses_swarm_rules in [false, true] {
        let stack = Stack { uses_swarm_rules, ..Stack::new(SEVERAL_FILES) };
        stack.assert_redeploy_changes_nothing(&several_files());
    }
}

#[test]
fn new_values_replace_the_deployed_ones() {
    let stack = Stack::new("services: {web: {image: 'web:$TAG', environment: [A, B]}}");
    let first = inputs(&[], &[("TAG", "1"), ("A", "old"), ("B", "old")]);
    let new = inputs(&[(".env", "export TAG=2")], &[("A", "new")]);

    let kept = stack.keep(&first, &stack.deploy(&first), &stack, new);
    assert_eq!(kept.variables, inputs(&[], &[("A", "new"), ("B", "old")]).variables);
}

#[test]
fn a_value_that_differs_between_services_is_not_guessed() {
    let service = "{image: app, environment: [KEY], env_file: app.env}";
    let stack = Stack::new(&format!("services: {{a: {service}, b: {service}}}"));
    let first = inputs(&[("app.env", "X=1")], &[("KEY", "1")]);
    let mut running = stack.deploy(&first);
    running[1]["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["KEY=2", "X=2"]);

    let kept = stack.keep(&first, &running, &stack, SuppliedInputs::default());
    assert!(kept.variables.is_empty() && kept.files.is_empty());
}

#[test]
fn a_file_that_was_only_read_with_another_is_kept_only_with_it() {
    let stack = Stack::new(SEVERAL_FILES);
    let first = several_files();
    let running = stack.deploy(&first);
    let names = |edited, new| {
        Vec::from_iter(stack.keep(&first, &running, edited, new).files.into_keys()).join(" ")
    };

    assert_eq!(names(&stack, inputs(&[("common.env", "")], &[])), "common.env");
    assert_eq!(names(&stack, inputs(&[("web.env", "")], &[])), "common.env web.env");
    let alone = Stack::new(&SEVERAL_FILES.replace("[common.env, web.env]", "web.env"));
    assert_eq!(names(&alone, SuppliedInputs::default()), "common.env");
}

#[test]
fn a_value_whose_spelling_is_lost_is_not_kept_for_a_field_that_needs_it() {
    let service = "services: {a: {image: a, command: 'run $KEY', mem_limit: $SIZE";
    let stack = Stack::new(&format!("{service}}}}}"));
    let first = inputs(&[], &[("KEY", r"ab\cd"), ("SIZE", "64m")]);
    let kept = |rest: &str| {
        let edited = Stack::new(&format!("{service}{rest}"));
        let kept = stack.keep(&first, &stack.deploy(&first), &edited, SuppliedInputs::default());
        Vec::from_iter(kept.variables.into_keys()).join(" ")
    };

    assert_eq!(kept("}}"), "KEY SIZE");
    assert_eq!(kept("}}\nsecrets: {s: {environment: KEY}}"), "SIZE");
    assert_eq!(kept("}}\nconfigs: {c: {content: '${SIZE} $$KEY'}}"), "KEY");
    assert_eq!(kept(", environment: [KEY], labels: {a: $SIZE}}}"), "");

    let pasted = inputs(&[("new.env", "KEY\nLIMIT=${SIZE}")], &[]);
    assert!(stack.keep(&first, &stack.deploy(&first), &stack, pasted).variables.is_empty());
}

#[test]
fn a_dotenv_is_kept_unless_it_would_supply_an_uncertain_variable() {
    let stack = Stack::new("services: {a: {image: a, env_file: .env}}");
    // A deploy records the variables that equal those in `.env`.
    let first = inputs(&[(".env", "KEY=1")], &[("KEY", "1")]);
    let files = |edited| stack.keep(&first, &stack.deploy(&first), edited, <_>::default()).files;

    assert_eq!(files(&stack)[".env"], "KEY=1\n");
    let edited = Stack::new(&format!("{}\nconfigs: {{c: {{content: $KEY}}}}", stack.text));
    assert!(files(&edited).is_empty());
}

#[test]
fn kept_values_are_hidden_unless_they_are_part_of_a_name() {
    let stack = Stack::new("services: {web: {image: a, environment: [KEY, NAME]}}");
    let first = inputs(&[], &[("KEY", "sesame"), ("NAME", "shop")]);
    let variables = first.variables.keys().cloned().collect();
    let last = LastDeploy { stack: "shop".into(), variables, ..LastDeploy::default() };
    let model = stack.model();
    let specs = stack.deploy(&first);

    let hidden = last.add_kept(&last.pair(&model, &specs), Some(&model), &mut <_>::default());
    assert_eq!(hidden, inputs(&[], &[("KEY", "sesame")]).variables);
}

#[test]
fn a_service_with_a_profile_may_be_outdated_and_reveals_nothing() {
    let stack = Stack::new("services: {a: {image: a, environment: [KEY]}}");
    let first = inputs(&[], &[("KEY", "old")]);
    let specs = stack.deploy(&first);
    let optional = Stack::new(&stack.text.replace("image", "profiles: [debug], image"));
    assert!(optional.keep(&first, &specs, &optional, <_>::default()).variables.is_empty());
}

#[test]
fn a_kept_variable_does_not_undo_the_rotation_of_a_secret() {
    let stack = Stack::new(
        "services: {a: {image: a, environment: [KEY, MODE]}}\nsecrets: {s: {environment: KEY}}",
    );
    let first = inputs(&[], &[("KEY", "old"), ("MODE", "a")]);
    let last = LastDeploy {
        stack: "shop".into(),
        variables: first.variables.keys().cloned().collect(),
        has_changed_files: true,
        ..LastDeploy::default()
    };
    let model = stack.model();
    let specs = stack.deploy(&first);

    let mut kept = SuppliedInputs::default();
    last.add_kept(&last.pair(&model, &specs), Some(&model), &mut kept);
    assert_eq!(kept.variables, inputs(&[], &[("MODE", "a")]).variables);
}

#[test]
fn a_kept_env_file_is_not_turned_into_labels() {
    let stack = Stack::new("services: {a: {image: a, env_file: a.env}}");
    let first = inputs(&[("a.env", "KEY=1")], &[]);
    let edited = Stack::new(&stack.text.replace("image", "label_file: a.env, image"));
    assert!(stack.keep(&first, &stack.deploy(&first), &edited, <_>::default()).files.is_empty());
}
