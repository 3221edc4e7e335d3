//! `shoal login` and `shoal logout`. A password is never displayed, and only stored once the
//! registry has accepted it.

use std::io::{self, IsTerminal, Read, Write};

use console::Term;
use serde_json::{Value as Json, json};

use super::print_line;
use crate::client::Daemon;
use crate::credentials;
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(crate) struct Login {
    /// Username
    #[arg(short, long, value_name = "NAME")]
    pub(crate) username: Option<String>,
    /// Password or token; prefer --password-stdin, which keeps it out of your shell history
    #[arg(short, long, value_name = "PASSWORD", conflicts_with = "password_stdin")]
    pub(crate) password: Option<String>,
    /// Read the password from standard input
    #[arg(long, requires = "username")]
    pub(crate) password_stdin: bool,
    /// Registry host [default: docker.io]
    #[arg(value_name = "REGISTRY")]
    pub(crate) registry: Option<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Logout {
    /// Registry host [default: docker.io]
    #[arg(value_name = "REGISTRY")]
    pub(crate) registry: Option<String>,
}

pub(super) async fn run(daemon: &mut Daemon, args: Login) -> Result<(), CliError> {
    let server = credentials::server_of(args.registry.as_deref().unwrap_or_default());
    let username = match args.username {
        Some(username) => username,
        None => prompt("Username: ", Term::read_line)?,
    };
    let password = match args.password {
        Some(password) => password,
        None if args.password_stdin => from_stdin()?,
        None => prompt("Password: ", Term::read_secure_line)?,
    };
    if username.is_empty() || password.is_empty() {
        return Err(CliError::usage("--username", "specify a username and a password"));
    }
    let login = json!({ "username": username, "password": password, "serveraddress": server });
    let response: Json = daemon.post("/auth", &login).await?;
    credentials::save(&server, &username, &password).await?;
    print_line(response["Status"].as_str().unwrap_or("Login Succeeded"))
}

/// Strips the trailing newline that a file or `echo` adds.
fn from_stdin() -> Result<String, CliError> {
    let mut bytes = Vec::new();
    let read = io::stdin().take(PASSWORD_BYTES_MAX).read_to_end(&mut bytes);
    read.map_err(|error| CliError::failed(format!("cannot read the password: {error}")))?;
    let password = base::decode_verbatim(&bytes)
        .map_err(|reason| CliError::failed(format!("standard input {reason}")))?;
    Ok(password.trim_end_matches(['\r', '\n']).to_owned())
}

/// Prompts on a terminal, or reads piped input.
pub(super) fn read_secret(question: &str) -> Result<String, CliError> {
    match io::stdin().is_terminal() {
        true => prompt(question, Term::read_secure_line),
        false => from_stdin(),
    }
}

fn prompt(question: &str, read: fn(&Term) -> io::Result<String>) -> Result<String, CliError> {
    if !io::stdin().is_terminal() {
        let hint = "use --username NAME --password-stdin";
        return Err(CliError::usage(
            "login",
            "cannot prompt for a username and password without a terminal",
        )
        .hint(hint));
    }
    let mut terminal = Term::stderr();
    terminal.write_all(question.as_bytes())?;
    let text = read(&terminal);
    text.map_err(|error| CliError::failed(format!("cannot read the input: {error}")))
}

pub(super) async fn logout(registry: Option<&str>) -> Result<(), CliError> {
    let server = credentials::server_of(registry.unwrap_or_default());
    match credentials::remove_login(&server).await? {
        true => print_line(format!("Removed the credentials for {server}")),
        false => print_line(format!("Not logged in to {server}")),
    }
}

const PASSWORD_BYTES_MAX: u64 = 64 * 1024;
