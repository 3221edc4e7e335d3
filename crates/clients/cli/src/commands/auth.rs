//! `shoal auth`: signing in, and the providers, rules and sessions behind it.

mod login;
mod settings;

use http::Method;
use types::ErrorCode;

use super::print_line;
use crate::client::{Host, connect, given_token, session};
use crate::error::CliError;

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Sign in with a browser, at the API that --host names
    Login(login::Login),
    /// End your session
    Logout,
    /// Print the token of your session or job, for Docker's CLI and other clients
    Token,
    /// Manage the OpenID Connect providers of people and pipelines
    #[command(subcommand)]
    Provider(settings::ProviderCommand),
    /// Manage the rules that give grants to those who sign in
    #[command(subcommand)]
    Rule(settings::RuleCommand),
    /// List and end the sessions of people and pipelines
    #[command(subcommand)]
    Session(settings::SessionCommand),
}

pub(super) async fn run(host: &Host, command: Command) -> Result<(), CliError> {
    let signed_out = || CliError::failed("you aren't signed in").hint("run `shoal auth login`");
    match command {
        Command::Login(args) => login::run(host, &args).await,
        Command::Logout if !host.uses_token() || given_token().is_some() => Err(signed_out()),
        Command::Logout => logout(host).await,
        Command::Token => {
            let token = host.token().await?.ok_or_else(signed_out)?;
            // The session may have been ended.
            connect(host).await?.execute(Method::GET, "/version").await?;
            print_line(token)
        }
        Command::Provider(it) => settings::on_providers(&mut connect(host).await?, it).await,
        Command::Rule(it) => settings::on_rules(&mut connect(host).await?, it).await,
        Command::Session(it) => settings::on_sessions(&mut connect(host).await?, it).await,
    }
}

/// The token is only forgotten once it no longer works.
async fn logout(host: &Host) -> Result<(), CliError> {
    match connect(host).await?.execute(Method::POST, "/shoal/sign-out").await {
        Err(error) if error.code != Some(ErrorCode::Unauthenticated) => Err(error),
        _ => session::forget(host),
    }
}
