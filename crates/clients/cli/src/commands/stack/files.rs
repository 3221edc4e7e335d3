//! Reads a stack's files by the rules that the user or the running stack has chosen, and implements
//! `stack config` and `stack check`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use compose::{ComposeError, DeployTarget, LoadOptions, NAME_VARIABLE, Project, QuotedValues};
use docker_api::object;
use serde_json::json;
use types::labels::{STACK_RULES, STACK_RULES_SWARM};

use super::{built_services, check, plan, record, stack_filter};
use crate::args::ReportFormat;
use crate::client::{Daemon, Host, connect};
use crate::commands::{print, print_line, print_one};
use crate::compose_files::{self, ProjectOptions};
use crate::error::CliError;
use crate::flags::spec::environment::read_text;

#[derive(clap::Args, Debug)]
pub(crate) struct Files {
    /// Compose file, or - for standard input; if repeated, later files override earlier ones
    #[arg(short = 'c', visible_short_alias = 'f', long, alias = "file", value_name = "FILE")]
    compose_file: Vec<String>,
    #[command(flatten)]
    options: ProjectOptions,
    /// Read the files as `docker stack deploy` does; a deployed stack remembers this until you pass
    /// `--swarm-rules=false`
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    swarm_rules: Option<bool>,
    /// Decrypt secret, config and env files from age or SOPS with the key in this file
    #[arg(long, value_name = "FILE")]
    age_key: Option<std::path::PathBuf>,
    /// Show `${NAME}` instead of a variable's value; the dashboard's commands need this
    #[arg(long, hide = true)]
    hide_values: bool,
    /// Stack name, as an alternative to the STACK argument
    #[arg(short, long, value_name = "NAME", conflicts_with = "stack")]
    project_name: Option<String>,
    /// Stack name [default: the file's `name`, or the name of its directory]
    stack: Option<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Config {
    #[command(flatten)]
    files: Files,
    /// Merge the files, but leave their variables in place
    #[arg(long)]
    skip_interpolation: bool,
    /// Print the files that the cluster has stored, even if there is a local Compose file
    #[arg(long, requires = "stack", conflicts_with = "compose_file")]
    stored: bool,
    /// Print the stored files of the deploy before the last one
    #[arg(long, requires = "stack", conflicts_with = "compose_file")]
    previous: bool,
    /// Short for `--stored --format json`, which includes the stack version
    #[arg(long, requires = "stack", conflicts_with = "compose_file")]
    json: bool,
    /// Output format
    #[arg(long, default_value = "yaml", value_parser = ["yaml", "json"], conflicts_with = "json")]
    format: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Check {
    #[command(flatten)]
    files: Files,
    /// Check a deploy that removes the services that are no longer in the Compose files
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    format: ReportFormat,
}

/// Loads a stack's files, more than once if necessary.
pub(super) struct StackReader {
    options: LoadOptions,
    /// The command line has chosen the rules, so the user knows that they differ.
    has_chosen_rules: bool,
    /// Each file is read only once, because it may be a pipe.
    contents: RefCell<BTreeMap<String, Option<Vec<u8>>>>,
}

impl Files {
    /// Returns `true` if the command line names no file.
    pub(super) fn is_default(&self) -> bool {
        self.compose_file.is_empty()
    }

    /// Returns `true` if the command line names the stack.
    fn is_named(&self) -> bool {
        self.stack.is_some() || self.project_name.is_some()
    }

    /// Opens the files with the rules of the running stack, unless the command line chooses any.
    pub(super) async fn open(&self, daemon: &mut Daemon) -> Result<StackReader, CliError> {
        let mut reader = self.open_offline()?;
        if self.swarm_rules.is_none() {
            reader.options.uses_swarm_rules =
                uses_swarm_rules(daemon, &reader.options.name).await?;
        }
        Ok(reader)
    }

    fn open_offline(&self) -> Result<StackReader, CliError> {
        let keys = self.age_key.as_ref().map(|path| read_text("--age-key", path)).transpose()?;
        crate::decryption::set_keys(keys.as_deref())?;

        let name = self.stack.as_deref().or(self.project_name.as_deref());
        let found = self.options.find(&self.compose_file, name)?;
        let quoted_values =
            if self.hide_values { QuotedValues::Hidden } else { QuotedValues::Shown };
        let options = LoadOptions { is_stack: true, quoted_values, ..found };
        compose_files::require_files(&options)?;

        // The name decides which rules apply, so it can't depend on them.
        let has_chosen_rules = self.swarm_rules.is_some();
        let mut reader = StackReader { options, has_chosen_rules, contents: RefCell::default() };
        if reader.options.name.is_empty() {
            let name = compose::project_name(&reader.options, &|path| reader.read(path))?;
            reader.options.name = name;
        }
        reader.options.uses_swarm_rules = self.swarm_rules == Some(true);
        Ok(reader)
    }
}

impl StackReader {
    /// Loads the project, and prints its warnings.
    pub(super) fn load(&self) -> Result<Project, CliError> {
        let mut project = self.load_as_written()?;
        crate::decryption::reject_encrypted_documents(&project)?;
        crate::supplied_inputs::check_mounts(&project)?;
        project.warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
        compose_files::warn_of_fields(&project, DeployTarget::Stack);
        name_built_images(&mut project);
        Ok(project)
    }

    /// Like [`Self::load`], but also says if Swarm would read any value differently.
    pub(super) fn load_for_deploy(&self) -> Result<Project, CliError> {
        let project = self.load()?;
        if !self.has_chosen_rules && !self.differences()?.is_empty() {
            eprintln!(
                "WARNING: Swarm would read these files differently: see `shoal stack check`, and \
                 choose with --swarm-rules or --swarm-rules=false"
            );
        }
        Ok(project)
    }

    /// `true` if the files mean the same when this variable is set too.
    pub(super) fn is_same_with(&self, name: &str, value: &str) -> bool {
        let load = |options: &LoadOptions| {
            compose::load(options, &|path| self.read(path)).map(|it| it.root.to_json()).ok()
        };
        let mut options = self.options_by_rules();
        let without = load(&options);
        options.environment.insert(name.to_owned(), value.to_owned());
        load(&options) == without
    }

    fn options_by_rules(&self) -> LoadOptions {
        if self.options.uses_swarm_rules { self.swarm_options() } else { self.options.clone() }
    }

    fn differences(&self) -> Result<Vec<ComposeError>, CliError> {
        let project = self.load_as_written()?;
        Ok(compose::swarm::differences(&project, &self.swarm_options(), &|path| self.read(path)))
    }

    fn load_as_written(&self) -> Result<Project, CliError> {
        let options = self.options_by_rules();
        let mut project = compose::load(&options, &|path| self.read(path))?;
        if !options.keeps_variables {
            project.drop_unused();
        }
        Ok(project)
    }

    /// Leaves out the variables of `.env`, which may have been read to find the files.
    fn swarm_options(&self) -> LoadOptions {
        LoadOptions { environment: compose_files::process_environment(), ..self.options.clone() }
    }

    fn read(&self, path: &str) -> Result<Option<Vec<u8>>, String> {
        if let Some(content) = self.contents.borrow().get(path) {
            return Ok(content.clone());
        }
        let content = compose_files::read_file(path)?;
        self.contents.borrow_mut().insert(path.to_owned(), content.clone());
        Ok(content)
    }
}

/// The oldest service decides, because a rollback doesn't remove the services that a deploy added.
/// Jobs come last, because changing their labels would run them again.
async fn uses_swarm_rules(daemon: &mut Daemon, stack: &str) -> Result<bool, CliError> {
    let all: Vec<object::Service> = daemon.list("/services", &stack_filter(stack)).await?;
    let oldest = all.iter().min_by_key(|service| (service.spec.mode.is_job(), service.created_at));
    let rules = oldest.and_then(|service| service.spec.labels.get(STACK_RULES));
    Ok(rules.is_some_and(|rules| rules == STACK_RULES_SWARM))
}

pub(super) async fn config(host: &Host, args: &Config) -> Result<(), CliError> {
    let files = &args.files;
    let needs_stored = args.stored || args.previous || args.json;
    let is_local = !files.compose_file.is_empty()
        || files.options != ProjectOptions::default()
        || files.swarm_rules.is_some()
        || files.age_key.is_some()
        || args.skip_interpolation;
    let Some(stack) = files.stack.as_ref().filter(|_| needs_stored || !is_local) else {
        return print_resolved(host, args).await;
    };

    if !needs_stored && !files.options.find(&[], None)?.files.is_empty() {
        return print_resolved(host, args).await;
    }

    let lookup = async { record::files(&mut connect(host).await?, stack, args.previous).await };
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await;
    match found.map_err(|_| CliError::failed("the daemon didn't respond"))?? {
        Some(stored) if args.json || args.format == "json" => print_line(serde_json::json!(stored)),
        Some(stored) => record::print_files(&stored),
        None => Err(CliError::failed(format!("no files are stored for this deploy of {stack}"))
            .hint("only `shoal stack deploy` stores them; to print local files, use -c")),
    }
}

async fn print_resolved(host: &Host, args: &Config) -> Result<(), CliError> {
    let mut reader = args.files.open_offline()?;
    reader.options.keeps_variables = args.skip_interpolation;

    // This command also works without a cluster.
    if args.files.swarm_rules.is_none() {
        let stack = reader.options.name.clone();
        let remembered = async { uses_swarm_rules(&mut connect(host).await?, &stack).await };
        match tokio::time::timeout(LOOKUP_TIMEOUT, remembered).await {
            Ok(remembered) => reader.options.uses_swarm_rules = remembered.unwrap_or(false),
            Err(_) => eprintln!("WARNING: the daemon didn't respond, so Compose's rules apply"),
        }
    }

    let mut project = reader.load()?;
    if !args.skip_interpolation {
        check_offline(&project)?;
    }

    // The output may be deployed under any name, which must then decide these names.
    project.root.remove_derived();
    if !args.files.is_named() && project.inputs.variables.get(NAME_VARIABLE) == Some(&true) {
        eprintln!(
            "WARNING: ${{{NAME_VARIABLE}}} was replaced with {}: to deploy the output under \
             another name, pass that name to `stack config` too",
            project.name
        );
    }
    match args.format.as_str() {
        "json" => print_line(format!("{:#}", project.to_file_json())),
        _ => print(&project.to_yaml()),
    }
}

pub(super) async fn check(host: &Host, args: &Check) -> Result<(), CliError> {
    let reader = args.files.open_offline()?;
    let project = reader.load()?;
    let mut found = reader.differences()?;
    found.extend(compose::swarm::migration_notes(&project));
    found.sort_by_key(|it| (it.location.file.clone(), it.location.line));
    for difference in &found {
        let ComposeError { location, message, .. } = difference;
        let fields = json!({
            "File": location.file.as_deref(),
            "Line": location.line,
            "Column": location.column,
            "Message": message,
        });
        match &args.format.format {
            Some(format) => print_one(format, &fields)?,
            None => print_line(difference)?,
        }
    }

    check_offline(&project)?;
    let connected = tokio::time::timeout(LOOKUP_TIMEOUT, connect_to_cluster(host, &project.name));
    let skipped = match connected.await {
        Ok(Ok(mut daemon)) => check_in_cluster(&mut daemon, reader, args).await?,
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some("the daemon didn't respond".to_owned()),
    };
    if let Some(reason) = skipped {
        // Only the managers know which labels a running service has already.
        for (name, spec) in plan::specs(&project)? {
            let checked = docker_api::check_new_labels(&spec, None);
            checked.map_err(|fault| project.locate("services", name, &fault))?;
        }
        check::warn_of_skipped(&reason);
    }

    match (&args.format.format, found.is_empty()) {
        (Some(_), _) => Ok(()),
        (None, true) => print_line("The check has passed. No differences from Swarm."),
        (None, false) => print_line("The check has passed. The lines above differ from Swarm."),
    }
}

fn check_offline(project: &Project) -> Result<(), CliError> {
    plan::specs(project)?.iter().try_for_each(|(name, spec)| {
        check::labels(spec).map_err(|fault| project.locate("services", name, &fault).into())
    })
}

async fn connect_to_cluster(host: &Host, stack: &str) -> Result<Daemon, CliError> {
    let mut daemon = connect(host).await?;
    uses_swarm_rules(&mut daemon, stack).await?;
    Ok(daemon)
}

/// Returns the reason if the managers haven't checked the stack.
async fn check_in_cluster(
    daemon: &mut Daemon,
    mut reader: StackReader,
    args: &Check,
) -> Result<Option<String>, CliError> {
    // The files may be running under another name, and would then conflict with themselves.
    let filter = stack_filter(&reader.options.name);
    if !args.files.is_named()
        && daemon.list::<object::Service>("/services", &filter).await?.is_empty()
    {
        return Ok(Some("pass the name of the stack".to_owned()));
    }

    if args.files.swarm_rules.is_none() {
        reader.options.uses_swarm_rules = uses_swarm_rules(daemon, &reader.options.name).await?;
    }
    let mut project = reader.load_as_written()?;
    name_built_images(&mut project);

    let options = plan::PlanOptions::without_registry(args.prune);
    let plan = plan::DeployPlan::new(daemon, &project, &options, &[]).await?;
    super::lost_variables::check(daemon, &reader, &project, &plan).await?;
    let skipped = check::on_managers(daemon, &project, &plan, &options).await?;
    Ok(skipped.map(|reason| reason.to_string()))
}

/// A service that is only built gets the image name that Compose gives it.
fn name_built_images(project: &mut Project) {
    for name in built_services(project) {
        let image = project.image(&name);
        project.root.entry("services").entry(&name).set_derived("image", &image);
    }
}

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
