//! Converts the audiences of published ports.

use base::Timestamp;
use types::port_access::{Audience, Exemption, PortAccess, PortClaim, PortKey, PortRule};
use types::{Fault, PortProtocol};

use crate::v1;

const LISTED: u32 = 0;
const FIREWALL: u32 = 1;
const EXEMPT: u32 = 2;
const PRIVATE: u32 = 3;

/// Returns `None` for the access that 0.5 implies by sending none.
#[must_use]
pub fn port_access_to_wire(access: &PortAccess) -> Option<v1::PortAccess> {
    (*access != PortAccess::default()).then(|| v1::PortAccess {
        rules: access.rules.iter().map(rule_to_wire).collect(),
        claimed: access.claim.at.0,
        claim_waits: access.claim.waits,
    })
}

/// # Errors
/// Fails on a port or a subnet that is invalid.
pub fn port_access(form: Option<v1::PortAccess>) -> Result<PortAccess, Fault> {
    let form = form.unwrap_or_default();
    Ok(PortAccess {
        rules: form.rules.into_iter().map(rule).collect::<Result<_, _>>()?,
        claim: PortClaim { at: Timestamp(form.claimed), waits: form.claim_waits },
    })
}

fn rule_to_wire(rule: &PortRule) -> v1::PortRule {
    let (audience, sources) = match &rule.audience {
        Audience::Listed(sources) => (LISTED, sources.iter().map(ToString::to_string).collect()),
        Audience::Firewall => (FIREWALL, Vec::new()),
        Audience::Private => (PRIVATE, Vec::new()),
        Audience::Exempt => (EXEMPT, Vec::new()),
    };
    v1::PortRule { ports: rule.ports.iter().map(Into::into).collect(), audience, sources }
}

/// An audience of a later release counts as its list, and so admits nobody else.
fn rule(form: v1::PortRule) -> Result<PortRule, Fault> {
    let source = |text: &String| {
        types::web::parse_subnet(text).map_err(|reason| Fault::invalid("access.sources", reason))
    };
    let audience = match form.audience {
        FIREWALL => Audience::Firewall,
        PRIVATE => Audience::Private,
        EXEMPT => Audience::Exempt,
        _ => Audience::Listed(form.sources.iter().map(source).collect::<Result<_, _>>()?),
    };
    Ok(PortRule { ports: keys(form.ports)?, audience })
}

impl From<&PortKey> for v1::PortKey {
    fn from(key: &PortKey) -> Self {
        Self {
            protocol: key.protocol as u32,
            published: key.published.into(),
            target: key.target.into(),
        }
    }
}

fn keys(forms: Vec<v1::PortKey>) -> Result<std::collections::BTreeSet<PortKey>, Fault> {
    let key = |form: v1::PortKey| {
        let protocol = PortProtocol::from_number(form.protocol.try_into().ok()?)?;
        Some(PortKey::new(protocol, form.published.try_into().ok()?, form.target.try_into().ok()?))
    };
    let keys = forms.into_iter().map(key).collect::<Option<_>>();
    keys.ok_or_else(|| Fault::invalid("ports", "has an invalid protocol or number"))
}

impl From<Exemption> for v1::Exemption {
    fn from(exemption: Exemption) -> Self {
        match exemption {
            Exemption::Ports { service, ports } => {
                Self { service, ports: ports.iter().map(Into::into).collect(), ..Self::default() }
            }
            Exemption::Site(site) => Self { site, ..Self::default() },
        }
    }
}

impl TryFrom<v1::Exemption> for Exemption {
    type Error = Fault;

    fn try_from(form: v1::Exemption) -> Result<Self, Fault> {
        Ok(match form.site.is_empty() {
            true => Self::Ports { service: form.service, ports: keys(form.ports)? },
            false => Self::Site(form.site),
        })
    }
}
