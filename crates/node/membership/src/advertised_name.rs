//! Resolves a DNS name in `--advertise-addr`, and moves the node when the name's address changes.
//!
//! The cluster only ever sees addresses. A move takes the same steps as `swarm set-address`, so the
//! leader checks a manager's certificate at the new address before it uses it.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use types::Fault;

use crate::address::{self, Interface};
use crate::swarm_dir::MemberSettings;

/// How often the name is resolved again.
pub(crate) const RESOLVE_PERIOD: Duration = Duration::from_secs(10);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Splits `NAME[:PORT]` after the name. A name needs a dot, so that a mistyped interface isn't one.
fn split<'a>(text: &'a str, interfaces: &[Interface]) -> Option<(&'a str, &'a str)> {
    let (name, port) = text.split_at(text.find(':').unwrap_or(text.len()));
    let is_valid = name.chars().all(|it| it.is_ascii_alphanumeric() || "-.".contains(it));
    // The resolver would read `10.0.1` as an address.
    let (_, last) = name.trim_end_matches('.').rsplit_once('.')?;
    let is_name = is_valid && last.starts_with(|it: char| it.is_ascii_alphabetic());
    (is_name && interfaces.iter().all(|it| it.name != name)).then_some((name, port))
}

/// Returns the addresses that another host could use, IPv4 first.
pub(crate) async fn look_up(name: &str) -> std::io::Result<Vec<IpAddr>> {
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((name, 0))).await??;
    let usable = found.map(|it| it.ip()).filter(|it| !it.is_loopback() && !it.is_unspecified());
    let mut all: Vec<IpAddr> = usable.collect();
    all.sort_by_key(|it| (it.is_ipv6(), !address::is_local(*it), *it));
    Ok(all)
}

/// Replaces a DNS name with its address, and returns the name too. Other text stays as it is.
pub(crate) async fn resolve(field: &str, text: &str) -> Result<(String, Option<String>), Fault> {
    let Some((name, port)) = split(text, &address::interfaces()) else {
        return Ok((text.to_owned(), None));
    };
    let problem = match look_up(name).await.as_deref() {
        Ok([IpAddr::V4(v4), ..]) => return Ok((format!("{v4}{port}"), Some(name.to_owned()))),
        Ok([IpAddr::V6(v6), ..]) => return Ok((format!("[{v6}]{port}"), Some(name.to_owned()))),
        Ok([]) => format!("`{name}` has no address that other hosts can reach"),
        Err(error) => format!("cannot resolve `{name}`: {error}"),
    };
    Err(Fault::invalid(field, problem).hint("check DNS and /etc/hosts, or use an address"))
}

/// Returns the name's new address, if it has one.
pub(crate) async fn new_address(settings: &MemberSettings) -> std::io::Result<Option<IpAddr>> {
    let Some(name) = &settings.advertise_name else { return Ok(None) };
    match look_up(name).await? {
        found if found.is_empty() => Err(std::io::Error::other("it has no usable address")),
        found => Ok(choose(settings.advertise, &found)),
    }
}

fn choose(current: SocketAddr, found: &[IpAddr]) -> Option<IpAddr> {
    let of_family = found.iter().copied().find(|it| it.is_ipv4() == current.is_ipv4());
    of_family.filter(|_| !found.contains(&current.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_dotted_name_that_is_no_interface_is_resolved() {
        let vlan = [Interface { name: "bond0.lan".into(), address: [10, 0, 0, 5].into() }];
        assert_eq!(split("m1.example.com", &vlan), Some(("m1.example.com", "")));
        assert_eq!(split("m1.example.com.:99", &vlan), Some(("m1.example.com.", ":99")));
        for other in
            ["", "eth9", "eth0.100", "bond0.lan", "10.0.1", "10.0.0.5:99", "[::1]", "a b.c"]
        {
            assert_eq!(split(other, &vlan), None, "{other}");
        }
    }

    #[test]
    fn a_node_only_moves_within_its_family_and_away_from_an_address_that_is_gone() {
        let current = "192.0.2.1:2377".parse().unwrap();
        for (found, expected) in [
            ("", None),
            ("192.0.2.0 192.0.2.1", None),
            ("2001:db8::1", None),
            ("192.0.2.9 2001:db8::1", Some([192, 0, 2, 9].into())),
        ] {
            let found: Vec<IpAddr> =
                found.split_whitespace().map(|it| it.parse().unwrap()).collect();
            assert_eq!(choose(current, &found), expected);
        }
    }
}
