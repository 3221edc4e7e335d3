//! `shoal plugin install`, `upgrade` and `create`. No plugin is pulled before the user has granted
//! its privileges.

use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};

use docker_api::object::plugin::{ClusterPluginRequest, ManagedPlugin, ResolvedPlugin};
use docker_api::percent_encode;
use http::{HeaderValue, Method, header};
use types::{ImageName, PluginPrivilege};

use super::{cluster, path};
use crate::client::{Daemon, REGISTRY_LOGIN, query, request};
use crate::commands::copy::archive;
use crate::commands::{image, print_line};
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(crate) struct Install {
    /// Local name for the plugin
    #[arg(long, value_name = "NAME")]
    alias: Option<String>,
    /// Do not enable the plugin
    #[arg(long, conflicts_with = "cluster")]
    disable: bool,
    #[command(flatten)]
    options: PullOptions,
    /// Plugin to pull
    #[arg(value_name = "PLUGIN")]
    reference: String,
    /// Settings, such as DEBUG=1
    #[arg(value_name = "KEY=VALUE")]
    settings: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Upgrade {
    /// Do not ask for confirmation if the new version comes from another repository
    #[arg(long)]
    skip_remote_check: bool,
    #[command(flatten)]
    options: PullOptions,
    /// Installed plugin
    #[arg(value_name = "PLUGIN")]
    name: String,
    /// Version to pull [default: the one that the plugin was installed from]
    #[arg(value_name = "REMOTE")]
    reference: Option<String>,
}

#[derive(clap::Args, Debug)]
struct PullOptions {
    /// Grant all privileges that the plugin asks for, without a prompt
    #[arg(long)]
    grant_all_permissions: bool,
    #[command(flatten)]
    scope: cluster::Scope,
    /// With --cluster, only install on nodes that match, such as node.labels.disk==ssd
    #[arg(long, value_name = "EXPRESSION", requires = "cluster")]
    constraint: Vec<String>,
    /// With --cluster, send your registry credentials to the nodes
    #[arg(long, requires = "cluster")]
    with_registry_auth: bool,
}

pub(super) async fn install(daemon: &mut Daemon, args: Install) -> Result<(), CliError> {
    let Install { alias, options, reference, settings, .. } = &args;
    let name = alias.as_ref().unwrap_or(reference);
    let resolved = review(daemon, reference, settings, options).await?;
    if options.scope.cluster {
        let wanted = ClusterPluginRequest {
            name: name.clone(),
            settings: settings.clone(),
            ..options.for_cluster(resolved)
        };
        let login = options.login_for_nodes(reference).await?;
        daemon.post_with_login::<()>("/shoal/plugins/create", &wanted, login.as_ref()).await?;
        cluster::wait(daemon, &options.scope, name).await?;
    } else {
        let query = query([("remote", Some(reference.as_str())), ("name", alias.as_deref())]);
        pull(daemon, &format!("/plugins/pull?{query}"), reference, &resolved.privileges).await?;
        let name = name.split('@').next().unwrap_or(name);
        let left_disabled = |error: CliError| {
            let fix = format!("fix the cause, then run `shoal plugin enable {name}`");
            error.hint(format!("the plugin is installed but disabled: {fix}"))
        };
        if !settings.is_empty() {
            daemon.post::<()>(&path(name, "set"), settings).await.map_err(left_disabled)?;
        }
        if !args.disable {
            daemon.execute(Method::POST, &path(name, "enable")).await.map_err(left_disabled)?;
        }
    }
    print_line(format!("Installed plugin {reference}"))
}

pub(super) async fn upgrade(daemon: &mut Daemon, args: Upgrade) -> Result<(), CliError> {
    let Upgrade { name, options, .. } = &args;
    let current = match options.scope.cluster {
        true => cluster::reference_of(daemon, name).await?,
        false => daemon.get::<ManagedPlugin>(&path(name, "json")).await?.plugin_reference,
    };
    // A cluster plugin is pinned, and an upgrade follows its tag.
    let unpinned = current.split('@').next().filter(|_| options.scope.cluster).unwrap_or(&current);
    let reference = args.reference.as_deref().unwrap_or(unpinned);
    if reference.is_empty() {
        return Err(CliError::usage(
            "REMOTE",
            format!("required, because {name} was created on this node"),
        ));
    }
    let repository = |text: &str| ImageName::parse(text).ok().map(|name| name.repository());
    let is_other = !current.is_empty() && repository(&current) != repository(reference);
    let question =
        format!("Plugin {name} was installed from {current}. Replace it with {reference}?");
    if is_other && !args.skip_remote_check && !ask(&question, "--skip-remote-check")? {
        return Err(CliError::failed("the upgrade was cancelled"));
    }
    let resolved = review(daemon, reference, &[], options).await?;
    if options.scope.cluster {
        let login = options.login_for_nodes(reference).await?;
        let path = format!("/shoal{}", path(name, "update"));
        daemon.post_with_login::<()>(&path, &options.for_cluster(resolved), login.as_ref()).await?;
        cluster::wait(daemon, &options.scope, name).await?;
    } else {
        let path = path(name, &format!("upgrade?remote={}", percent_encode(reference)));
        pull(daemon, &path, reference, &resolved.privileges).await?;
    }
    print_line(format!("Upgraded plugin {name} to {reference}"))
}

pub(super) async fn create(daemon: &mut Daemon, name: &str, dir: PathBuf) -> Result<(), CliError> {
    for entry in ["config.json", "rootfs"].map(|entry| dir.join(entry)) {
        let missing = |error: io::Error| {
            CliError::usage("PLUGIN-DATA-DIR", format!("{}: {error}", entry.display()))
        };
        entry.metadata().map_err(missing)?;
    }
    let dir = dir.canonicalize().unwrap_or(dir);
    let (reader, mut writer) = io::pipe()?;
    let packing = std::thread::spawn(move || archive::pack(&dir, Path::new("."), &mut writer));
    let path = format!("/plugins/create?name={}", percent_encode(name));
    // A directory that cannot be read must abort the request, not end the archive early.
    image::upload(
        daemon,
        &path,
        Box::new(io::Read::chain(reader, PackResult(Some(packing)))),
        true,
    )
    .await?;
    print_line(name)
}

/// Is empty if the archive was written completely, and fails otherwise.
struct PackResult(Option<std::thread::JoinHandle<io::Result<()>>>);

impl io::Read for PackResult {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        let Some(thread) = self.0.take() else { return Ok(0) };
        thread.join().map_err(|_| io::Error::other("packing stopped unexpectedly"))?.map(|()| 0)
    }
}

impl PullOptions {
    fn for_cluster(&self, resolved: ResolvedPlugin) -> ClusterPluginRequest {
        ClusterPluginRequest {
            reference: resolved.reference,
            privileges: Some(resolved.privileges),
            constraints: Some(self.constraint.clone()).filter(|all| !all.is_empty()),
            ..ClusterPluginRequest::default()
        }
    }

    async fn login_for_nodes(&self, reference: &str) -> Result<Option<HeaderValue>, CliError> {
        if self.with_registry_auth { image::login(reference).await } else { Ok(None) }
    }
}

/// Has the daemon check that the plugin exists and has these settings.
pub(super) async fn resolve(
    daemon: &mut Daemon,
    reference: &str,
    settings: &[String],
) -> Result<ResolvedPlugin, CliError> {
    let wanted = ClusterPluginRequest {
        reference: reference.into(),
        settings: settings.into(),
        ..Default::default()
    };
    let login = image::login(reference).await?;
    daemon.post_with_login("/shoal/plugins/resolve", &wanted, login.as_ref()).await
}

/// Resolves the plugin, and asks the user to grant its privileges.
async fn review(
    daemon: &mut Daemon,
    reference: &str,
    settings: &[String],
    options: &PullOptions,
) -> Result<ResolvedPlugin, CliError> {
    let resolved = resolve(daemon, reference, settings).await?;
    if resolved.privileges.is_empty() || options.grant_all_permissions {
        return Ok(resolved);
    }
    let mut question = format!("Plugin {reference:?} is requesting the following privileges:\n");
    for PluginPrivilege { name, value, .. } in &resolved.privileges {
        // The plugin's author chose this text, and must not be able to hide a line with it.
        question += &format!(" - {name}: [{}]\n", value.join(" ").replace(char::is_control, "?"));
    }
    match ask(&(question + "Do you grant the above permissions?"), "--grant-all-permissions")? {
        true => Ok(resolved),
        false => {
            Err(CliError::failed(format!("permission denied while installing plugin {reference}")))
        }
    }
}

/// Reads the answer from standard input, which may be a pipe, as with Docker.
fn ask(question: &str, flag: &str) -> Result<bool, CliError> {
    eprint!("{question} [y/N] ");
    let _ = io::stderr().flush();
    let mut answer = String::new();
    let count = io::stdin().read_line(&mut answer).unwrap_or_default();
    if !io::stdin().is_terminal() {
        eprintln!();
    }
    if count == 0 {
        return Err(CliError::usage(flag, "required when there is no input to confirm on"));
    }
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}

async fn pull(
    daemon: &mut Daemon,
    path: &str,
    reference: &str,
    granted: &[PluginPrivilege],
) -> Result<(), CliError> {
    let mut request = request(Method::POST, path, docker_api::json(&granted).into_body())?;
    request
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if let Some(login) = image::login(reference).await? {
        request.headers_mut().insert(REGISTRY_LOGIN, login);
    }
    let lines = image::show_progress(daemon.send(request).await?, false).await?;
    lines.iter().filter(|line| line.starts_with("Digest: ")).try_for_each(print_line)
}
