//! Creates, removes and verifies API tokens.

use std::sync::Arc;

use base::{Millis, Timestamp};
use sha2::{Digest as _, Sha256};
use state::{Change, Snapshot};
use types::limits::TOKEN_LIFETIME_UNLIMITED;
use types::stack::{StackQuota, check_name, check_patterns};
use types::{
    ApiToken, Caller, ErrorCode, Fault, Feature, Grants, Permission, Record, RecordKind, StackScope,
};

use super::{ClusterApi, ClusterRequest};

const HOSTS_MAX: usize = 50;
pub(super) const LIFETIME_MAX: Millis = Millis::from_secs(10 * 366 * 24 * 60 * 60);

/// What an administrator asks for in a new token.
#[derive(Clone, Debug)]
pub struct TokenSpec {
    pub name: String,
    pub grants: Grants,
    pub hosts: Vec<String>,
    pub lifetime: Millis,
    pub quota: StackQuota,
}

impl TokenSpec {
    fn validate(&self) -> Result<(), Fault> {
        check_name("name", &self.name)?;
        check_stacks("--stack", &self.grants)?;

        let (role, stacks) = self.grants.highest();
        let (field, message) = match role {
            Permission::Open => ("--role", "use view, deploy or admin"),
            _ if self.hosts.len() > HOSTS_MAX => ("--http", "use at most 50 names"),
            _ if self.lifetime == Millis::ZERO
                || self.lifetime > LIFETIME_MAX && self.lifetime != TOKEN_LIFETIME_UNLIMITED =>
            {
                ("--expires", "use a duration of at most ten years, such as 90d, or off")
            }
            Permission::Deploy if *stacks == StackScope::All => {
                ("--stack", "a deploy token needs at least one stack")
            }
            Permission::Admin if self.grants != Grants::admin() => {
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

pub(super) fn check_stacks(field: &str, grants: &Grants) -> Result<(), Fault> {
    let mut limits = grants.iter().filter_map(|(_, stacks)| stacks.limit());
    limits.try_for_each(|stacks| check_patterns(field, stacks))
}

/// Returns a new token, and its digest.
pub(super) fn generate() -> Result<(String, [u8; 32]), Fault> {
    let secret = pki::web::generate_token()
        .map_err(|_| Fault::new(ErrorCode::Internal, "cannot generate a random token"))?;
    let digest = Sha256::digest(&secret).into();
    Ok((secret, digest))
}

impl ClusterRequest {
    /// Returns the new token. Only its digest is stored.
    pub async fn create_token(&self, spec: TokenSpec) -> Result<String, Fault> {
        spec.validate()?;
        if spec.grants.iter().count() > 1 && !self.view.supports(Feature::TeamAccess) {
            let fault = Fault::invalid("--grant", "several roles need all managers to be upgraded");
            return Err(fault.hint("run `shoal swarm upgrade` first"));
        }

        let host =
            |name: &String| types::web::parse_host(name).map_err(|it| Fault::invalid("--http", it));
        let (secret, digest) = generate()?;
        let now = self.api.now();
        let token = ApiToken {
            name: spec.name,
            digest,
            grants: spec.grants,
            hosts: spec.hosts.iter().map(host).collect::<Result<_, _>>()?,
            quota: spec.quota,
            created: now,
            created_by: self.caller.name.clone(),
            expires: now + spec.lifetime,
            session: None,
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
        let token = self.view.token(name).filter(|token| token.grants == self.caller.grants);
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
