//! The commands with which an administrator manages providers, rules and sessions.

use std::collections::BTreeMap;
use std::path::PathBuf;

use base::Millis;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use docker_api::object::{Grant, ProviderObject, SessionSummary, SignInRuleObject};
use docker_api::percent_encode;
use serde_json::json;
use types::sign_in::ProviderKind;

use crate::args::ListFormat;
use crate::client::Daemon;
use crate::commands::batch::{self, IfMissing};
use crate::commands::print_line;
use crate::commands::token::parse_grant;
use crate::error::CliError;
use crate::flags::spec::environment::read_text;
use crate::flags::values::parse_label;
use crate::output::{ListLayout, row_of};

const PERSON_LIFETIME: Millis = Millis::from_secs(8 * 3_600);
const JOB_LIFETIME: Millis = Millis::from_secs(3_600);

#[derive(clap::Subcommand, Debug)]
pub(crate) enum ProviderCommand {
    /// Add a provider, or replace all of its settings
    Set(SetProvider),
    /// List providers
    #[command(visible_alias = "list")]
    Ls(ListFormat),
    /// Remove providers with their rules, and end their sessions
    #[command(visible_alias = "remove")]
    Rm {
        /// Provider names
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
}

#[derive(clap::Args, Debug)]
pub(crate) struct SetProvider {
    /// Name of the provider, which people see when they sign in
    name: String,
    /// `oidc` for people, or the CI system whose jobs exchange their ID tokens
    #[arg(long = "type", value_name = "TYPE", default_value = "oidc", value_parser = kind_parser())]
    kind: ProviderKind,
    /// The provider's issuer [default: that of github.com or gitlab.com, for those types]
    #[arg(long, value_name = "URL")]
    issuer: Option<String>,
    /// ID of the client that you have registered for Shoal
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// File with the client's secret, if it has one
    #[arg(long, value_name = "FILE")]
    client_secret_file: Option<PathBuf>,
    /// Scope to request in addition to openid, email and profile, such as groups; can be repeated
    #[arg(long)]
    scope: Vec<String>,
    /// How long a session lasts, at most 24h [default: 8h for people, 1h for jobs]
    #[arg(long, value_name = "DURATION", value_parser = types::parse_duration)]
    session_lifetime: Option<Millis>,
}

#[derive(clap::Subcommand, Debug)]
pub(crate) enum RuleCommand {
    /// Give grants to everybody from a provider who has certain claims
    Create(CreateRule),
    /// List rules
    #[command(visible_alias = "list")]
    Ls(ListFormat),
    /// Remove rules, and end the sessions that have their grants
    #[command(visible_alias = "remove")]
    Rm {
        /// Rule names
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
}

#[derive(clap::Args, Debug)]
pub(crate) struct CreateRule {
    /// Name of the rule
    name: String,
    /// Provider whose people or jobs it applies to
    #[arg(long, value_name = "NAME")]
    provider: String,
    /// Claim that they must have, such as groups=ops or 'email=*@example.com'; can be repeated, and
    /// all must match
    #[arg(long, value_name = "NAME=VALUE", required = true, value_parser = parse_label)]
    claim: Vec<(String, String)>,
    /// Role on some stacks, such as deploy:staging or view:shop,blog, or `view` or `admin` for all;
    /// can be repeated
    #[arg(long, value_name = "ROLE[:STACKS]", required = true, value_parser = parse_grant)]
    grant: Vec<Grant>,
}

#[derive(clap::Subcommand, Debug)]
pub(crate) enum SessionCommand {
    /// List open sessions
    #[command(visible_alias = "list")]
    Ls(ListFormat),
    /// End sessions at once; their people can sign in again while a rule admits them
    End {
        /// A session's name, or a person or repository for all of theirs
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
}

const PROVIDERS: ListLayout = ListLayout {
    table: "{{.Name}}\t{{.Type}}\t{{.Issuer}}\t{{.RedirectURI}}",
    headers: &[
        ("Name", "NAME"),
        ("Type", "TYPE"),
        ("Issuer", "ISSUER"),
        ("ClientID", "CLIENT ID"),
        ("RedirectURI", "REDIRECT URI"),
    ],
    id: "Name",
};

const RULES: ListLayout = ListLayout {
    table: "{{.Name}}\t{{.Provider}}\t{{.Claims}}\t{{.Grants}}",
    headers: &[
        ("Name", "NAME"),
        ("Provider", "PROVIDER"),
        ("Claims", "CLAIMS"),
        ("Grants", "GRANTS"),
    ],
    id: "Name",
};

const SESSIONS: ListLayout = ListLayout {
    table: "{{.Name}}\t{{.Grants}}\t{{.Rules}}\t{{.Expires}}",
    headers: &[
        ("Name", "NAME"),
        ("Person", "PERSON"),
        ("Grants", "GRANTS"),
        ("Rules", "RULES"),
        ("Created", "CREATED"),
        ("Expires", "EXPIRES"),
    ],
    id: "Name",
};

fn kind_parser() -> impl TypedValueParser<Value = ProviderKind> {
    let names = PossibleValuesParser::new(ProviderKind::ALL.map(ProviderKind::name));
    names.map(|name| ProviderKind::named(&name).unwrap_or_default())
}

async fn remove(daemon: &mut Daemon, kind: &str, names: &[String]) -> Result<(), CliError> {
    let path = |name: &str| format!("/shoal/{kind}/{name}");
    batch::remove_all(daemon, names, IfMissing::Fail, &path).await
}

pub(super) async fn on_providers(
    daemon: &mut Daemon,
    command: ProviderCommand,
) -> Result<(), CliError> {
    match command {
        ProviderCommand::Set(args) => {
            let path = format!("/shoal/providers/{}", percent_encode(&args.name));
            let stored: ProviderObject = daemon.post(&path, &provider_of(args)?).await?;
            if !stored.redirect_uri.is_empty() {
                eprintln!("The client must have the redirect URI {}", stored.redirect_uri);
            }
            print_line(stored.name)
        }
        ProviderCommand::Ls(format) => {
            let all: Vec<ProviderObject> = daemon.get("/shoal/providers").await?;
            PROVIDERS.print(&format, &Vec::from_iter(all.iter().map(|it| row_of(json!(it)))))
        }
        ProviderCommand::Rm { names } => remove(daemon, "providers", &names).await,
    }
}

fn provider_of(args: SetProvider) -> Result<ProviderObject, CliError> {
    let (issuer, scopes, lifetime) = match args.kind {
        ProviderKind::Oidc => (None, &["email", "profile"][..], PERSON_LIFETIME),
        ProviderKind::Github => {
            (Some("https://token.actions.githubusercontent.com"), &[][..], JOB_LIFETIME)
        }
        ProviderKind::Gitlab => (Some("https://gitlab.com"), &[][..], JOB_LIFETIME),
    };
    let issuer = args.issuer.or(issuer.map(str::to_owned));
    let secret = args.client_secret_file.map(|path| read_text("--client-secret-file", &path));
    Ok(ProviderObject {
        r#type: args.kind,
        issuer: issuer
            .ok_or_else(|| CliError::usage("--issuer", "is required for the type oidc"))?,
        client_id: args.client_id.unwrap_or_default(),
        client_secret: secret.transpose()?.unwrap_or_default().trim().to_owned(),
        scopes: scopes.iter().map(|it| (*it).to_owned()).chain(args.scope).collect(),
        session_lifetime_ms: args.session_lifetime.unwrap_or(lifetime).0,
        ..ProviderObject::default()
    })
}

pub(super) async fn on_rules(daemon: &mut Daemon, command: RuleCommand) -> Result<(), CliError> {
    match command {
        RuleCommand::Create(CreateRule { name, provider, claim, grant }) => {
            let claims = BTreeMap::from_iter(claim.iter().cloned());
            // Dropping one of two values would admit more people than the user has said.
            if claims.len() < claim.len() {
                return Err(CliError::usage("--claim", "name each claim once")
                    .hint("to admit either of two values, create two rules"));
            }
            let rule = SignInRuleObject { name, provider, claims, grants: grant };
            daemon.post::<()>("/shoal/rules/create", &rule).await?;
            print_line(rule.name)
        }
        RuleCommand::Ls(format) => {
            let all: Vec<SignInRuleObject> = daemon.get("/shoal/rules").await?;
            let row = |rule: &SignInRuleObject| {
                let claims = rule.claims.iter().map(|(name, value)| format!("{name}={value}"));
                row_of(json!({
                    "Name": rule.name,
                    "Provider": rule.provider,
                    "Claims": Vec::from_iter(claims).join(" "),
                    "Grants": shown(&rule.grants),
                }))
            };
            RULES.print(&format, &Vec::from_iter(all.iter().map(row)))
        }
        RuleCommand::Rm { names } => remove(daemon, "rules", &names).await,
    }
}

pub(super) async fn on_sessions(
    daemon: &mut Daemon,
    command: SessionCommand,
) -> Result<(), CliError> {
    match command {
        SessionCommand::Ls(format) => {
            let all: Vec<SessionSummary> = daemon.get("/shoal/sessions").await?;
            let row = |session: &SessionSummary| {
                row_of(json!({
                    "Name": session.name,
                    "Person": session.person,
                    "Grants": shown(&session.grants),
                    "Rules": Vec::from_iter(session.rules.clone()).join(","),
                    "Created": session.created.to_string(),
                    "Expires": session.expires.to_string(),
                }))
            };
            SESSIONS.print(&format, &Vec::from_iter(all.iter().map(row)))
        }
        SessionCommand::End { names } => remove(daemon, "sessions", &names).await,
    }
}

fn shown(grants: &[Grant]) -> String {
    let one = |Grant { role, stacks }: &Grant| match stacks.is_empty() {
        true => role.clone(),
        false => format!("{role}:{}", stacks.join(",")),
    };
    Vec::from_iter(grants.iter().map(one)).join(" ")
}
