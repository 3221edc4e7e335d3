//! `shoal swarm backup`, `restore`, `rejoin` and `unknown`, and `shoal service adopt`.
//!
//! An existing file is only replaced by a complete backup whose key has been saved or printed.

use std::fs::File;
use std::io::{self, IsTerminal, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::ValueEnum as _;
use docker_api::object::{RestoredCluster, UnknownTask, UnknownTasks, UnknownTemplates};
use docker_api::{Body, percent_encode};
use http::{HeaderValue, Method, Request, Response};
use serde_json::json;

use super::Addresses;
use crate::client::{Daemon, next_chunk, query, read_json, request};
use crate::commands::copy::from_thread;
use crate::commands::stack::compare;
use crate::commands::{print, print_line, print_one};
use crate::error::CliError;
use crate::flags::spec::environment::read_text;
use crate::output::table::align;

const UNKNOWN: &str = "/shoal/swarm/unknown";
/// Nodes that know the address try it again within this time.
const RECONNECT_WAIT: Duration = Duration::from_secs(20);
const RECONNECT_POLL: Duration = Duration::from_millis(200);

#[derive(clap::Args, Debug)]
pub(crate) struct Backup {
    /// File with the encryption key, created if it does not exist [default: print a new key]
    #[arg(long, value_name = "FILE")]
    pub(super) key_file: Option<PathBuf>,
    /// Back up now and then on this cron schedule, such as @daily; `off` stops scheduled backups
    #[arg(long, value_name = "CRON")]
    schedule: Option<String>,
    /// Time zone of the schedule, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE", requires = "schedule")]
    pub(super) timezone: Option<String>,
    /// Retention policy: how many hourly, daily, weekly, monthly and yearly backups to keep
    /// [default: 7d 4w 12m]
    #[arg(long, value_name = "POLICY", requires = "schedule")]
    pub(super) keep: Option<String>,
    /// Secret that contains the credentials for an S3 target
    #[arg(long, value_name = "NAME", requires = "schedule")]
    pub(super) secret: Option<String>,
    /// Leave out the images that were built or loaded in the cluster
    #[arg(long, conflicts_with = "status")]
    pub(super) no_images: bool,
    /// Show the schedule and the last result; exit with code 1 if the last attempt failed
    #[arg(long, conflicts_with_all = ["key_file", "schedule", "file"])]
    status: bool,
    /// Output format of --status: `json` or a Go template
    #[arg(long, value_name = "TEMPLATE", conflicts_with_all = ["key_file", "schedule", "file"])]
    format: Option<String>,
    /// File to write; with --schedule, a directory on the managers or s3://BUCKET/PREFIX
    #[arg(value_name = "FILE", required_unless_present_any = ["schedule", "status"])]
    pub(super) file: Option<PathBuf>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Restore {
    /// File with the encryption key [default: a snapshot's own key; or prompt for it, or read
    /// standard input]
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    #[command(flatten)]
    addresses: Addresses,
    /// File with the S3 credentials, in the same format as the secret for `swarm backup --secret`
    #[arg(long, value_name = "FILE")]
    s3_credentials: Option<PathBuf>,
    /// PEM file with the key of an external CA that can't be reached; it isn't stored
    #[arg(long, value_name = "FILE", conflicts_with = "rehearsal")]
    ca_key: Option<PathBuf>,
    /// Test the backup: keep backups, jobs, alerts and certificate orders off, and reject the
    /// nodes of the real cluster
    #[arg(long)]
    rehearsal: bool,
    /// Do not restore the images in the backup
    #[arg(long)]
    no_images: bool,
    /// Restore even if managers of the cluster respond, unless one of them names a leader
    #[arg(long, conflicts_with = "rehearsal")]
    accept_loss: bool,
    /// Backup file, or the directory or s3://BUCKET/PREFIX that contains scheduled backups
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Adopt {
    /// Only show how the tasks differ from the service
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    force: bool,
    /// Service name, as listed by `swarm unknown`
    #[arg(value_name = "SERVICE")]
    service: String,
}

pub(super) async fn backup(daemon: &mut Daemon, args: &Backup) -> Result<(), CliError> {
    match (&args.schedule, &args.file) {
        (Some(schedule), _) => super::backup_schedule::set(daemon, args, schedule).await,
        (None, Some(path)) if !args.status => write_file(daemon, args, path).await,
        (None, _) => super::backup_schedule::status(daemon, args.format.as_deref()).await,
    }
}

/// A new key is saved in `key_file`, or printed if there is none.
pub(super) fn read_or_create_key(key_file: Option<&Path>) -> Result<String, CliError> {
    match key_file.filter(|path| path.exists()) {
        Some(path) => read_text("--key-file", path),
        None => new_key().and_then(|key| save_or_print_key(&key, key_file).map(|()| key)),
    }
}

fn new_key() -> Result<String, CliError> {
    let key =
        pki::UnlockKey::generate().ok_or_else(|| CliError::failed("cannot generate a key"))?;
    Ok(key.text().to_string())
}

fn save_or_print_key(key: &str, key_file: Option<&Path>) -> Result<(), CliError> {
    match key_file {
        Some(path) => save(path, format!("{key}\n").as_bytes()),
        None => print_line(format!(
            "Store this key separately from the backup. It will not be shown again:\n\n    {key}\n"
        )),
    }
}

async fn write_file(daemon: &mut Daemon, args: &Backup, path: &Path) -> Result<(), CliError> {
    if args.key_file.as_deref().is_some_and(|key| resolved(key) == resolved(path)) {
        return Err(CliError::usage("--key-file", "must not be the same file as the backup"));
    }
    // A rename would replace a device file.
    if path.metadata().is_ok_and(|meta| !meta.is_file()) {
        return Err(CliError::usage("FILE", "must be a regular file"));
    }
    if is_bucket(path) {
        return Err(CliError::usage("FILE", "backups to S3 require --schedule"));
    }
    let known = args.key_file.as_deref().filter(|path| path.exists());
    let key = known.map_or_else(new_key, |path| read_text("--key-file", path))?;

    let unwritable =
        |error: io::Error| CliError::failed(format!("cannot write {}: {error}", path.display()));
    let directory = path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut file = tempfile::NamedTempFile::new_in(directory).map_err(unwritable)?;
    let route = format!("/shoal/swarm/backup{}", if args.no_images { "?no-images=1" } else { "" });
    let mut body = send(daemon, &route, &key, Body::default()).await?.into_body();
    while let Some(piece) = next_chunk(&mut body).await? {
        file.write_all(&piece).map_err(unwritable)?;
    }
    file.as_file().sync_all().map_err(unwritable)?;

    if known.is_none() {
        save_or_print_key(&key, args.key_file.as_deref())?;
    }
    file.persist(path).map_err(|failure| unwritable(failure.error))?;
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(unwritable)?;
    print_line(format!("Saved the swarm backup to {}.", path.display()))
}

fn is_bucket(path: &Path) -> bool {
    path.to_str().is_some_and(|text| text.starts_with("s3://"))
}

/// The place where the daemon is to look for the backup, if any, and the body of the request.
fn source(args: &Restore) -> Result<(Option<String>, Body), CliError> {
    match (&args.s3_credentials, is_bucket(&args.file)) {
        (Some(credentials), true) => {
            Ok((Some(args.file.display().to_string()), load(credentials)?))
        }
        (None, true) => Err(CliError::usage("--s3-credentials", "required for backups to S3")),
        (Some(_), false) => Err(CliError::usage(
            "--s3-credentials",
            "requires a target of the form s3://BUCKET/PREFIX",
        )),
        (None, false) if args.file.is_dir() => {
            if let Some(snapshot) = newest_snapshot(&args.file) {
                let message = format!("name one snapshot, such as {}", snapshot.display());
                return Err(CliError::usage("FILE", &message));
            }
            Ok((Some(resolved(&args.file).display().to_string()), Body::default()))
        }
        (None, false) => Ok((None, load(&args.file)?)),
    }
}

fn is_snapshot(file: &Path) -> bool {
    let name = file.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with(types::limits::SNAPSHOT_PREFIX))
}

/// A snapshot's name starts with its time.
fn newest_snapshot(directory: &Path) -> Option<PathBuf> {
    let files = std::fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
    files.filter(|file| is_snapshot(file)).max()
}

/// A manager's own snapshots have their key beside them, unless autolock is on.
fn snapshot_key(file: &Path) -> Option<PathBuf> {
    Some(file.with_file_name(types::limits::SNAPSHOT_KEY_FILE))
        .filter(|it| is_snapshot(file) && it.exists())
}

pub(super) async fn restore(daemon: &mut Daemon, args: &Restore) -> Result<(), CliError> {
    let (from, file) = source(args)?;
    let key = match &args.key_file.clone().or_else(|| snapshot_key(&args.file)) {
        Some(path) => read_text("--key-file", path)?,
        None => crate::commands::login::read_secret("Enter the backup key: ")?,
    };
    let addresses = &args.addresses;
    let availability = args.addresses.availability.to_possible_value();
    // The images of a scheduled backup are beside its file.
    let directory = resolved(&args.file).parent().map(|path| path.display().to_string());
    let options = query([
        ("listen-addr", Some(&*addresses.listen_addr)),
        ("advertise-addr", Some(&*addresses.advertise_addr)),
        ("data-path-addr", Some(&*addresses.data_path_addr)),
        ("availability", availability.as_ref().map(|value| value.get_name())),
        ("from", from.as_deref()),
        ("images-from", directory.as_deref().filter(|_| from.is_none())),
        ("no-images", args.no_images.then_some("1")),
        ("accept-loss", args.accept_loss.then_some("1")),
    ]);

    let action = if args.rehearsal { "rehearse" } else { "restore" };
    let path = format!("/shoal/swarm/{action}?{options}");
    let mut requested = keyed_request(&path, &key, file)?;
    if let Some(path) = &args.ca_key {
        requested.headers_mut().insert("shoal-ca-key", ca_key_header(path)?);
    }
    let restored: RestoredCluster = read_json(daemon.send(requested).await?).await?;
    Some(&restored.source).filter(|source| !source.is_empty()).map_or(Ok(()), print_line)?;
    print_line("Swarm restored: this node is its only manager.")?;

    let mut former = restored.former_nodes;
    former.sort_unstable();
    let removal = format!("run `shoal node rm {}`, and then `shoal status`.", former.join(" "));
    if args.rehearsal {
        return print_line(format!(
            "This is a rehearsal: backups, jobs, alerts and certificate orders stay off.\n\
             The nodes of the real swarm cannot connect: {removal}"
        ));
    }

    let hours = types::limits::RESTORE_WINDOW.0 / 3_600_000;
    print_line(format!(
        "The join tokens have changed: run `shoal swarm join-token worker` to get a new one.\n\
         Nodes that were removed after the backup are members again: check `shoal node ls`.\n\
         Settings, such as --worker-images, are as they were at the time of the backup.\n\
         Nodes that joined after the backup can rejoin for the next {hours} hours."
    ))?;
    if !former.is_empty() {
        print_line(format!("If every host is lost, {removal}"))?;
    }

    let started = Instant::now();
    while restored.address_is_known
        && started.elapsed() < RECONNECT_WAIT
        && !daemon.get::<UnknownTasks>(UNKNOWN).await?.awaited.is_empty()
    {
        tokio::time::sleep(RECONNECT_POLL).await;
    }
    unknown(daemon, None).await
}

pub(super) async fn rejoin(daemon: &mut Daemon, address: &str) -> Result<(), CliError> {
    daemon
        .execute(Method::POST, &format!("/shoal/swarm/rejoin?address={}", percent_encode(address)))
        .await?;
    print_line(format!("This node rejoined the swarm at {address}."))
}

pub(super) async fn remove_unknown(daemon: &mut Daemon, service: &str) -> Result<(), CliError> {
    daemon.execute(Method::DELETE, &format!("{UNKNOWN}/{}", percent_encode(service))).await?;
    print_line(service)
}

pub(super) async fn unknown(daemon: &mut Daemon, format: Option<&str>) -> Result<(), CliError> {
    let unknown: UnknownTasks = daemon.get(UNKNOWN).await?;
    if let Some(format) = format {
        return print_one(format, &json!(unknown));
    }

    let UnknownTasks { tasks, awaited } = unknown;
    if !awaited.is_empty() {
        print_line(format!(
            "Not reconnected yet: {}. Run `shoal swarm rejoin ADDRESS` on each.",
            awaited.join(", ")
        ))?;
    }
    if tasks.is_empty() {
        return Ok(());
    }
    let row = |UnknownTask { service, node, state, reason }: &UnknownTask| {
        format!("{service}\t{}\t{state}\t{reason}", node.as_deref().unwrap_or_default())
    };
    let head = "SERVICE\tNODE\tSTATE\tUNKNOWN TO THE SWARM BECAUSE".to_owned();
    print(&align(&[head].into_iter().chain(tasks.iter().map(row)).collect::<Vec<_>>()))?;
    eprintln!(
        "These tasks stay until you run `shoal service adopt NAME` or `shoal swarm unknown \
         --remove NAME`."
    );
    Ok(())
}

pub(crate) async fn adopt(daemon: &mut Daemon, args: &Adopt) -> Result<(), CliError> {
    let service = &args.service;
    let path = format!("{UNKNOWN}/{}", percent_encode(service));
    let templates: UnknownTemplates = daemon.get(&path).await?;
    let differences = differences(service, &templates);
    if args.dry_run {
        return print_line(differences);
    }
    // Scripts were written before there was a question; running the command is their answer.
    if args.force || !std::io::stdin().is_terminal() {
        eprintln!("{differences}");
    } else if !crate::commands::confirm(&differences)? {
        return Ok(());
    }
    let shown = &templates.fingerprint;
    daemon.execute(Method::POST, &format!("{path}/adopt?fingerprint={shown}")).await?;
    eprintln!(
        "Nodes do not store published ports, update settings or registry credentials: set them \
         again."
    );
    print_line(service)
}

/// Describes how the templates that nodes report differ from the service's.
fn differences(service: &str, templates: &UnknownTemplates) -> String {
    let mut text = Vec::new();
    for reported in &templates.reported {
        let lines = compare(&json!(templates.task_template), &json!(reported.task_template));
        let nodes = reported.nodes.join(", ");
        text.push(match lines.is_empty() {
            true => format!("{service} runs unchanged on {nodes}."),
            false => format!("{service} runs with these changes on {nodes}:"),
        });
        text.extend(lines.iter().map(|line| format!("    {line}")));
    }
    text.join("\n")
}

pub(super) async fn send(
    daemon: &mut Daemon,
    path: &str,
    key: &str,
    body: Body,
) -> Result<Response<Body>, CliError> {
    daemon.send(keyed_request(path, key, body)?).await
}

fn ca_key_header(path: &Path) -> Result<HeaderValue, CliError> {
    let text = read_text("--ca-key", path)?;
    let header = HeaderValue::try_from(STANDARD.encode(&text)).ok();
    let header = header.filter(|_| text.len() <= pki::limits::CA_PEM_BYTES_MAX);
    header.ok_or_else(|| CliError::usage("--ca-key", "must contain only the CA's key"))
}

fn keyed_request(path: &str, key: &str, body: Body) -> Result<Request<Body>, CliError> {
    let key = HeaderValue::from_str(key.trim())
        .map_err(|_| CliError::usage("--key-file", "must contain only the key, on one line"))?;
    let mut requested = request(Method::POST, path, body)?;
    requested.headers_mut().insert("shoal-backup-key", key);
    Ok(requested)
}

/// One name for a file however it is spelled, also before it exists.
fn resolved(path: &Path) -> PathBuf {
    let in_dir = || {
        let absolute = std::path::absolute(path).ok()?;
        Some(absolute.parent()?.canonicalize().ok()?.join(absolute.file_name()?))
    };
    path.canonicalize().ok().or_else(in_dir).unwrap_or_else(|| path.to_owned())
}

fn load(path: &Path) -> Result<Body, CliError> {
    let mut file = File::open(path)
        .map_err(|error| CliError::failed(format!("cannot read {}: {error}", path.display())))?;
    Ok(from_thread(move |out| io::copy(&mut file, out).map(drop)))
}

fn save(path: &Path, bytes: &[u8]) -> Result<(), CliError> {
    pki::write_atomic(path, bytes, 0o600)
        .map_err(|error| CliError::failed(base::chain(&error).to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_file_is_known_under_each_of_its_names() {
        let dir = tempfile::tempdir().unwrap();
        let name = |path: &str| resolved(&dir.path().join(path));
        std::os::unix::fs::symlink(".", dir.path().join("here")).unwrap();
        assert_eq!(name("here/./key"), name("key"));
        std::fs::write(name("key"), "").unwrap();
        std::os::unix::fs::symlink("key", dir.path().join("link")).unwrap();
        assert_eq!(name("link"), name("key"));
        assert_ne!(name("file"), name("key"));
    }
}
