//! `compose exec`, `compose run` and `compose cp`.

use std::io::{IsTerminal, stdin, stdout};

use compose::YamlNode;
use serde_json::{Value as Json, json};

use super::context::{ComposeContext, Container, ProjectLoader};
use super::converge::Policy;
use crate::commands::container::attach::Foreground;
use crate::commands::terminal::{ALL_SIGNALS, exit_with, terminal_size};
use crate::commands::{copy, exec, print_line};
use crate::detach_keys::DetachKeys;
use crate::error::CliError;
use crate::flags::create::Streams;

/// Options that `exec` and `run` share.
#[derive(clap::Args, Debug)]
struct Program {
    /// Run the command in the background
    #[arg(short, long)]
    detach: bool,
    /// Key sequence that detaches and leaves the process running
    #[arg(long, value_name = "KEYS", default_value = DetachKeys::DEFAULT)]
    detach_keys: DetachKeys,
    /// Set an environment variable
    #[arg(short, long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Do not allocate a pseudo-terminal
    #[arg(short = 'T', long, alias = "no-TTY")]
    no_tty: bool,
    /// User and group to run as: NAME|UID[:GROUP|GID]
    #[arg(short, long)]
    user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    // Both are the default; people type them out of habit.
    /// Keep standard input open (the default)
    #[arg(short, long, hide = true, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    interactive: Option<bool>,
    /// Accepted for compatibility; a pseudo-terminal is allocated by default
    #[arg(short, long, hide = true)]
    tty: bool,
    /// Service name, followed by the command and its arguments
    #[arg(value_name = "SERVICE", required = true, trailing_var_arg = true)]
    words: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(super) struct Exec {
    /// Replica number, if the service has several containers
    #[arg(long, value_name = "NUMBER")]
    index: Option<u64>,
    /// Give the command all capabilities
    #[arg(long)]
    privileged: bool,
    #[command(flatten)]
    program: Program,
}

#[derive(clap::Args, Debug)]
pub(super) struct Run {
    /// Remove the container when it exits
    #[arg(long)]
    rm: bool,
    /// Container name
    #[arg(long)]
    name: Option<String>,
    /// Do not start the service's dependencies
    #[arg(long)]
    no_deps: bool,
    /// Remove containers of services that are no longer in the Compose files
    #[arg(long)]
    remove_orphans: bool,
    /// Override the service's entrypoint
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Set a label on the container
    #[arg(short, long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Publish a port
    #[arg(short, long, value_name = "PORT")]
    publish: Vec<String>,
    /// Publish the service's ports
    #[arg(short = 'P', long)]
    service_ports: bool,
    /// Mount a host directory or a volume
    #[arg(short, long, value_name = "SOURCE:TARGET")]
    volume: Vec<String>,
    /// Add a Linux capability
    #[arg(long, value_name = "NAME")]
    cap_add: Vec<String>,
    /// Drop a Linux capability
    #[arg(long, value_name = "NAME")]
    cap_drop: Vec<String>,
    /// Give the container the service's network aliases
    #[arg(long)]
    use_aliases: bool,
    #[command(flatten)]
    images: super::resources::ImagePolicy,
    #[command(flatten)]
    program: Program,
}

#[derive(clap::Args, Debug)]
pub(super) struct Copy {
    /// Replica number [default: copy to all replicas, or from the first]
    #[arg(long, value_name = "NUMBER")]
    index: Option<u64>,
    /// Preserve file ownership
    #[arg(short, long)]
    archive: bool,
    /// Follow a symbolic link in the source path
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// Source: a local path or SERVICE:PATH
    from: String,
    /// Destination: a local path or SERVICE:PATH
    to: String,
}

impl Program {
    fn streams(&self) -> Streams {
        let tty = !self.no_tty && stdin().is_terminal() && stdout().is_terminal();
        Streams { stdin: self.interactive != Some(false), stdout: true, stderr: true, tty }
    }
}

pub(super) async fn exec(
    at: ProjectLoader<'_>,
    Exec { index, privileged, program }: Exec,
) -> Result<(), CliError> {
    let (service, command) = program.words.split_at(1);
    if command.is_empty() {
        return Err(CliError::usage("COMMAND", "specify a command after the service"));
    }
    let context = at.open(service).await?;
    let streams = program.streams();
    let container = context.running(&service[0], index).await?;
    if context.dry_run.is_some() {
        context.board.done(&container.progress_label(), &format!("Ran {}", command.join(" ")));
        return Ok(());
    }
    let args = exec::Exec {
        container: container.0.id,
        command: command.to_vec(),
        detach: program.detach,
        detach_keys: program.detach_keys,
        env: program.env,
        env_file: Vec::new(),
        interactive: streams.stdin && !program.detach,
        privileged,
        tty: streams.tty,
        user: program.user.unwrap_or_default(),
        workdir: program.workdir.unwrap_or_default(),
    };
    exec::exec(&mut context.daemon().await?, &args).await
}

pub(super) async fn run(at: ProjectLoader<'_>, args: &Run) -> Result<(), CliError> {
    let program = &args.program;
    let service = &args.program.words[0];
    let mut context = at.load(&program.words[..1])?;
    let mut policy = Policy::default();
    policy.images = args.images.clone();
    policy.remove_orphans = args.remove_orphans;
    override_service(&mut context, args)?;
    if !args.no_deps {
        context.add_dependencies()?;
    }
    context.prepare(&policy).await?;
    context.selected.remove(service);
    context.converge(&policy, &[]).await?;
    context.start().await?;
    context.wait_for_dependencies(service, &[]).await?;
    context.board = at.plain_board();
    let seed = u128::from(crate::commands::now().0) << 64 | u128::from(std::process::id());
    let slug = base::IdGenerator::new(seed).generate().as_u128();
    let slug = (slug ^ slug >> 64) as u64 >> 16;
    let name = context.project.scoped_name(&[service, "run", &format!("{slug:012x}")]);
    let name = args.name.clone().unwrap_or(name);
    let path = context.create(service, &name, &one_off(&context, args, &name).await?).await?;
    context.copy_inline_files(service, &path).await?;
    if context.dry_run.is_some() {
        context.board.done(&format!("container {name}"), "Started");
        return Ok(());
    }
    if program.detach {
        context.execute(&format!("{path}/start")).await?;
        return print_line(name);
    }
    let streams = program.streams();
    let keys = &program.detach_keys;
    let foreground =
        Foreground { path: &path, streams, keys, signals: ALL_SIGNALS, auto_remove: args.rm };
    exit_with(foreground.start(&mut context.daemon().await?).await?)
}

/// Treats the options as one more file.
fn override_service(context: &mut ComposeContext<'_>, args: &Run) -> Result<(), CliError> {
    let program = &args.program;
    let project = &mut context.project;
    let service = &program.words[0];
    let command = &program.words[1..];
    let mut fields = json!({
        "environment": program.env, "labels": args.label, "ports": args.publish,
        "volumes": args.volume, "cap_add": args.cap_add, "cap_drop": args.cap_drop,
        "user": program.user, "working_dir": program.workdir,
    });
    if let Some(entrypoint) = &args.entrypoint {
        fields["entrypoint"] = json!(entrypoint);
    }
    if args.entrypoint.is_some() || !command.is_empty() {
        fields["command"] = json!(command);
    }
    if !args.service_ports {
        *project.root.entry("services").entry(service).entry("ports") = YamlNode::default();
    }
    let here = std::env::current_dir()?;
    Ok(project.override_service(service, &fields, &here.to_string_lossy())?)
}

async fn one_off(context: &ComposeContext<'_>, args: &Run, name: &str) -> Result<Json, CliError> {
    let template = context.template(&args.program.words[0]).await?;
    let streams = args.program.streams();
    let mut body = context.body(&template, name, None)?;
    if args.use_aliases {
        body["NetworkingConfig"] =
            context.body(&template, name, Some(1))?["NetworkingConfig"].take();
    }
    for key in ["AttachStdin", "OpenStdin", "StdinOnce"] {
        body[key] = json!(streams.stdin);
    }
    body["Tty"] = json!(streams.tty);
    let host = &mut body["HostConfig"];
    host["AutoRemove"] = json!(args.rm);
    host["RestartPolicy"] = Json::Null;
    host["ConsoleSize"] = json!(terminal_size());
    Ok(body)
}

pub(super) async fn copy(at: ProjectLoader<'_>, args: &Copy) -> Result<(), CliError> {
    let [from, to] = [&args.from, &args.to]
        .map(|text| text.split_once(':').filter(|_| !text.starts_with(['/', '.'])));
    let wrong =
        || CliError::usage("cp", "exactly one of the two paths must have the form SERVICE:PATH");
    let (service, path) = from.xor(to).ok_or_else(wrong)?;
    let context = at.open(&[service.to_owned()]).await?;
    let mut all: Vec<Container> = context.replicas(service).await?;
    all.retain(|item| args.index.is_none_or(|index| item.number() == index));
    all.truncate(if from.is_some() { 1 } else { usize::MAX });
    if all.is_empty() {
        return Err(CliError::failed(format!("no container found for service \"{service}\"")));
    }
    if args.from == "-" && all.len() > 1 {
        return Err(CliError::usage(
            "--index",
            "required when copying from standard input to a service with several replicas",
        ));
    }
    for item in all {
        let inside = format!("{}:{path}", item.name());
        let (from, to) =
            if from.is_some() { (inside, args.to.clone()) } else { (args.from.clone(), inside) };
        if context.dry_run.is_some() {
            context.board.done(&item.progress_label(), &format!("Copied {from} to {to}"));
            continue;
        }
        let args = copy::Copy {
            archive: args.archive,
            follow_link: args.follow_link,
            quiet: true,
            from,
            to,
        };
        copy::run(&mut context.daemon().await?, &args).await?;
    }
    Ok(())
}
