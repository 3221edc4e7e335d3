//! Creates, removes and verifies API tokens.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::{Millis, Timestamp};
use sha2::{Digest as _, Sha256};
use state::{Change, Snapshot};
use types::limits::TOKEN_LIFETIME_UNLIMITED;
use types::stack::StackQuota;
use types::{AccessRole, ApiToken, Caller, ErrorCode, Fault, Permission, Record, RecordKind};

use super::{ClusterApi, ClusterRequest};

const NAME_BYTES_MAX: usize = 64;
/// The stacks travel with every forwarded request, in a header.
const LIST_LENGTH_MAX: usize = 50;
pub(super) const LIFETIME_MAX: Millis = Millis::from_secs(10 * 366 * 24 * 60 * 60);

/// What an administrator asks for in a new token.
#[derive(Clone, Debug)]
pub struct TokenSpec {
    pub name: String,
    pub permission: Permission,
    pub stacks: BTreeSet<String>,
    pub hosts: Vec<String>,
    pub lifetime: Millis,
    pub quota: StackQuota,
}

impl TokenSpec {
    fn validate(&self) -> Result<(), Fault> {
        let is_name = |name: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
            name.starts_with(|first: char| first.is_ascii_alphanumeric())
                && name.len() <= NAME_BYTES_MAX
                && name.bytes().all(is_allowed)
        };
        let is_stack = |name: &String| is_name(name.strip_suffix('*').unwrap_or(name));
        let rule = "use at most 64 letters, digits and -_., starting with a letter or digit";
        let (field, message) = match self.permission {
            _ if !is_name(&self.name) => ("name", rule),
            _ if !self.stacks.iter().all(is_stack) => {
                ("--stack", "use a stack's name, or the start of a name and *, such as pr-*")
            }
            _ if self.stacks.len() > LIST_LENGTH_MAX => ("--stack", "use at most 50 stacks"),
            _ if self.hosts.len() > LIST_LENGTH_MAX => ("--http", "use at most 50 names"),
            _ if self.lifetime == Millis::ZERO
                || self.lifetime > LIFETIME_MAX && self.lifetime != TOKEN_LIFETIME_UNLIMITED =>
            {
                ("--expires", "use a duration of at most ten years, such as 90d, or off")
            }
            Permission::Deploy if self.stacks.is_empty() => {
                ("--stack", "a deploy token needs at least one stack")
            }
            Permission::Admin if !self.stacks.is_empty() => {
                ("--stack", "an admin token cannot be limited to stacks")
            }
            Permission::Admin | Permission::View if !self.hosts.is_empty() => {
                ("--http", "only a deploy token can be limited to host names")
            }
            Permission::Admin | Permission::View if self.quota.requires_userns => {
                ("--require-userns", "only a deploy token can be required to use user namespaces")
            }
            Permission::Admin | Permission::View if self.quota.has_caps() => {
                ("--role", "only a deploy token can have a cap on tasks, memory or CPU")
            }
            _ => return Ok(()),
        };
        Err(Fault::invalid(field, message))
    }
}

impl ClusterRequest {
    /// Returns the new token. Only its digest is stored.
    pub async fn create_token(&self, spec: TokenSpec) -> Result<String, Fault> {
        spec.validate()?;

        let host =
            |name: &String| types::web::parse_host(name).map_err(|it| Fault::invalid("--http", it));
        let secret = pki::web::generate_token()
            .map_err(|_| Fault::new(ErrorCode::Internal, "cannot generate a random token"))?;
        let stacks = Some(spec.stacks).filter(|stacks| !stacks.is_empty());
        let now = self.api.now();
        let token = ApiToken {
            name: spec.name,
            digest: Sha256::digest(&secret).into(),
            role: AccessRole { permission: spec.permission, stacks },
            hosts: spec.hosts.iter().map(host).collect::<Result<_, _>>()?,
            quota: spec.quota,
            created: now,
            created_by: self.caller.name.clone(),
            expires: now + spec.lifetime,
        };
        self.write(vec![Change::SetRecord(Arc::new(Record::Token(token)))]).await?;
        Ok(secret)
    }

    pub async fn remove_token(&self, name: &str) -> Result<(), Fault> {
        let missing = || Fault::new(ErrorCode::NotFound, format!("token {name} not found"));
        let key = (RecordKind::Token, self.view.token(name).ok_or_else(missing)?.name.clone());
        self.write(vec![Change::RemoveRecord(key)]).await.map(drop)
    }

    /// Checks the caller's token again, since the manager that accepted it may have been behind.
    pub fn confirm_token(&self) -> Result<(), Fault> {
        let Some(name) = self.caller.token_name() else { return Ok(()) };
        let token = self.view.token(name).filter(|token| token.role == self.caller.role);
        valid_caller(token, self.api.now()).map(drop)
    }
}

impl ClusterApi {
    /// Returns the caller that a bearer token identifies in this manager's copy of the state.
    pub fn authenticate(&self, secret: &str) -> Result<Caller, Fault> {
        valid_caller(find(&self.snapshot(), secret), self.now())
    }
}

/// Only digests are compared, so the time that this takes reveals nothing about a token.
fn find<'a>(view: &'a Snapshot, secret: &str) -> Option<&'a ApiToken> {
    let digest: [u8; 32] = Sha256::digest(secret).into();
    view.tokens().find(|token| token.digest == digest)
}

fn valid_caller(token: Option<&ApiToken>, now: Timestamp) -> Result<Caller, Fault> {
    let message = match token {
        Some(token) if now < token.expires => return Ok(Caller::with_token(token)),
        Some(token) => format!("token {} expired at {}", token.name, token.expires),
        None => "the token is not valid".to_owned(),
    };
    Err(Fault::new(ErrorCode::Unauthenticated, message))
}
