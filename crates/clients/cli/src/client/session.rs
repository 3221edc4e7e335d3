//! Keeps the token of a sign-in in a file that only its user can read, one for each API.
//!
//! A job has a file of its own, because its ID token can only be exchanged once.

use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::Millis;
use docker_api::object::{CreatedSession, SignInProof};
use futures::future::BoxFuture;
use http::Method;
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;

use super::job_token::{Job, variable};
use super::{Host, decode, lost, request};
use crate::commands::now;
use crate::error::CliError;

pub(crate) const FINISH_PATH: &str = "/shoal/sign-in/finish";
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(90);
/// A command shouldn't begin with a token that is about to expire, if the job can get another.
const RENEW_BEFORE: Millis = Millis::from_secs(60);

fn state_dir() -> Option<PathBuf> {
    let of_user = || Some(Path::new(&variable("HOME")?).join(".local/state"));
    Some(variable("XDG_STATE_HOME").map(PathBuf::from).or_else(of_user)?.join("shoal"))
}

fn file_name(host: &Host) -> Option<String> {
    let Host::Tcp { host, port, .. } = host else { return None };
    Some(format!("session-{}-{port}", host.to_ascii_lowercase()))
}

fn saved_path(host: &Host) -> Option<PathBuf> {
    Some(state_dir()?.join(file_name(host)?))
}

pub(super) fn has_saved(host: &Host) -> bool {
    saved_path(host).is_some_and(|path| path.exists())
}

pub(crate) fn save(host: &Host, session: &CreatedSession) -> Result<(), CliError> {
    let path = saved_path(host).ok_or_else(no_home)?;
    open_locked(&path).and_then(|file| write(&file, session)).map_err(unusable(&path))
}

pub(crate) fn forget(host: &Host) -> Result<(), CliError> {
    let Some(path) = saved_path(host).filter(|path| path.exists()) else { return Ok(()) };
    fs::remove_file(&path).map_err(unusable(&path))
}

/// The future is boxed, because an exchange opens a connection, and that asks for a token.
pub(super) fn token(host: &Host) -> BoxFuture<'_, Result<Option<String>, CliError>> {
    Box::pin(async move {
        if let Some(job) = host.job() {
            return of_job(host, &job).await.map(Some);
        }
        let Some(path) = saved_path(host).filter(|path| path.exists()) else { return Ok(None) };
        let session = open_locked(&path).and_then(|file| read(&file)).map_err(unusable(&path))?;
        Ok(session.map(|session| session.token))
    })
}

async fn of_job(host: &Host, job: &Job) -> Result<String, CliError> {
    let name = file_name(host).unwrap_or_default();
    let name = format!("{name}-{}", hex::encode(&Sha256::digest(job.secret())[..16]));
    let path = Job::temporary_dir().or_else(state_dir).ok_or_else(no_home)?.join(name);

    // The lock makes the job's other commands wait for this exchange.
    let locking = path.clone();
    let file = tokio::task::spawn_blocking(move || open_locked(&locking)).await;
    let file = file.map_err(io::Error::other).flatten().map_err(unusable(&path))?;
    let is_usable =
        |it: &CreatedSession| matches!(job, Job::Given(_)) || now() + RENEW_BEFORE < it.expires;
    if let Some(session) = read(&file).map_err(unusable(&path))?.filter(is_usable) {
        return Ok(session.token);
    }

    let session = exchange(host, job.id_token(&host.origin()).await?).await?;
    write(&file, &session).map_err(unusable(&path))?;
    Ok(session.token)
}

/// The dashboard opens connections on any thread, so this can't use a [`super::Daemon`].
async fn exchange(host: &Host, id_token: String) -> Result<CreatedSession, CliError> {
    let proof = serde_json::json!(SignInProof { id_token, ..SignInProof::default() });
    let request = request(Method::POST, FINISH_PATH, docker_api::full(proof.to_string()))?;

    let mut connection = host.anonymous()?.open().await?;
    let late = |_| CliError::disconnected("the cluster isn't responding to the job's sign-in");
    let responded = timeout(EXCHANGE_TIMEOUT, connection.send(request)).await.map_err(late)?;
    let (head, body) = responded.map_err(|unsent| lost(&unsent))?.into_parts();
    let body = docker_api::read_body(body).await?;
    match head.status.is_success() {
        true => decode(&body),
        false => Err(CliError::from_daemon(docker_api::parse_error_response(head.status, &body))),
    }
}

fn open_locked(path: &Path) -> io::Result<File> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
    let mut options = File::options();
    let file =
        options.read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.lock()?;
    Ok(file)
}

/// A file that is new or damaged has no session.
fn read(mut file: &File) -> io::Result<Option<CreatedSession>> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes).ok())
}

fn write(mut file: &File, session: &CreatedSession) -> io::Result<()> {
    file.set_len(0)?;
    file.rewind()?;
    file.write_all(&serde_json::to_vec(session)?)
}

fn no_home() -> CliError {
    CliError::failed("there is no directory for the session").hint("set HOME or XDG_STATE_HOME")
}

fn unusable(path: &Path) -> impl Fn(io::Error) -> CliError {
    move |error| CliError::failed(format!("cannot use {}: {error}", path.display()))
}
