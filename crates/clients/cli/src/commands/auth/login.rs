//! `shoal auth login`: the code flow with PKCE. The browser brings the code back to a port on the
//! loopback address.

use std::net::Ipv4Addr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use docker_api::object::{CreatedSession, SignInPage, SignInProof, SignInStart};
use docker_api::{Body, Query};
use http::{HeaderValue, Request, header};
use sha2::{Digest as _, Sha256};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::client::{Host, connect, given_token, session};
use crate::commands::print_line;
use crate::commands::ui::open_browser;
use crate::error::CliError;
use crate::output::printable;

const PATIENCE: Duration = Duration::from_secs(600);
const CONNECTIONS_MAX: usize = 64;

#[derive(clap::Args, Debug)]
pub(crate) struct Login {
    /// Provider to sign in with, if the cluster has several
    #[arg(long, value_name = "NAME")]
    provider: Option<String>,
    /// Print the link without opening a browser
    #[arg(long)]
    no_browser: bool,
    /// Port at 127.0.0.1 to which the browser returns; forward it if the browser runs on another
    /// machine [default: any free port]
    #[arg(long, value_name = "PORT", default_value_t = 0, hide_default_value = true)]
    port: u16,
}

pub(super) async fn run(host: &Host, args: &Login) -> Result<(), CliError> {
    let mut daemon = connect(&host.anonymous()?).await?;
    let provider = match &args.provider {
        Some(name) => name.clone(),
        None => only_provider(daemon.get("/shoal/sign-in").await?)?,
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await.map_err(|error| {
        CliError::failed(format!("--port: cannot listen on 127.0.0.1:{}: {error}", args.port))
    })?;

    let verifier = random_text()?;
    let start = SignInStart {
        provider: provider.clone(),
        state: random_text()?,
        challenge: URL_SAFE_NO_PAD.encode(Sha256::digest(&verifier)),
        port: listener.local_addr()?.port(),
    };
    let SignInPage { url } = daemon.post("/shoal/sign-in/begin", &start).await?;
    if !url.starts_with("https://") && !url.starts_with("http://") {
        return Err(CliError::failed("the cluster has sent no web address to sign in at"));
    }
    eprintln!("Sign in at {url}");

    let browse = async {
        if !args.no_browser {
            open_browser(&url).await;
        }
        tokio::time::sleep(PATIENCE).await;
    };
    let code = tokio::select! {
        biased;
        code = receive_code(listener, start.state) => code?,
        () = browse => return Err(CliError::failed("the browser hasn't returned in 10 minutes")),
    };

    let proof = SignInProof { provider, code, verifier, ..SignInProof::default() };
    let mut daemon = connect(&host.anonymous()?).await?;
    let session: CreatedSession = daemon.post(session::FINISH_PATH, &proof).await?;
    session::save(host, &session)?;
    if given_token().is_some() {
        eprintln!("WARNING: commands use SHOAL_TOKEN instead of this session until you unset it");
    }
    let CreatedSession { person, grants, expires, .. } = session;
    print_line(format!("Signed in as {person} ({grants}) until {expires}"))
}

fn only_provider(names: Vec<String>) -> Result<String, CliError> {
    match &names[..] {
        [only] => Ok(only.clone()),
        [] => Err(CliError::failed("the cluster has no provider to sign in with")
            .hint("an administrator can add one with `shoal auth provider set`")),
        _ => Err(CliError::usage("--provider", format!("choose one of {}", names.join(", ")))),
    }
}

fn random_text() -> Result<String, CliError> {
    let text = pki::web::generate_token();
    let text = text.map_err(|_| CliError::failed("cannot generate random numbers"))?;
    Ok(URL_SAFE_NO_PAD.encode(Sha256::digest(text)))
}

/// Any web page can send a request to this port, so only one with the state counts.
async fn receive_code(listener: TcpListener, state: String) -> Result<String, CliError> {
    let (sender, mut results) = mpsc::channel(1);
    let respond = move |request: Request<Body>| {
        let query = Query::parse(request.uri().query().unwrap_or_default());
        let text = match query.get("state") == state {
            true => sender.try_send(query).map_or("", |()| "You can return to your terminal now."),
            false => "This is not the sign-in that Shoal is waiting for.",
        };
        let mut response = docker_api::text(text);
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        std::future::ready(response)
    };

    // A connection ends once its response is sent.
    let mut connections = JoinSet::new();
    let query = loop {
        tokio::select! {
            biased;
            Some(_) = connections.join_next() => {
                if let Ok(query) = results.try_recv() {
                    break query;
                }
            }
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                connections.spawn(docker_api::serve(accepted?.0, respond.clone()));
            }
        }
    };
    match query.get("code") {
        "" => Err(CliError::failed(format!("cannot sign in: {}", printable(query.get("error"))))),
        code => Ok(code.to_owned()),
    }
}
