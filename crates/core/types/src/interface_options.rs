//! Parses the driver options that a container or service has on one network.
//!
//! No accepted string contains white space, and no sysctl can name another interface.

use std::collections::BTreeMap;

use crate::is_valid_endpoint_name;

const IFNAME: &str = "com.docker.network.endpoint.ifname";
const SYSCTLS: &str = "com.docker.network.endpoint.sysctls";
/// Options without this prefix are notes for other programs, like labels.
const DOCKER_OPTION_PREFIX: &str = "com.docker.network.";

/// The settings of a container's interface on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InterfaceOptions {
    pub name: Option<String>,
    /// Paths below `/proc/sys`, with `IFNAME` for the interface, and their values.
    pub sysctls: Vec<(String, String)>,
    /// A message for each option that was left out.
    pub problems: Vec<String>,
}

impl InterfaceOptions {
    #[must_use]
    pub fn parse(driver_options: &BTreeMap<String, String>) -> Self {
        let mut parsed = Self::default();
        for (key, value) in driver_options {
            match key.as_str() {
                IFNAME if is_interface_name(value) => parsed.name = Some(value.clone()),
                IFNAME => parsed.problems.push(format!("invalid interface name: {value:?}")),
                SYSCTLS => {
                    for text in value.split(',') {
                        match parse_sysctl(text) {
                            Ok(sysctl) => parsed.sysctls.push(sysctl),
                            Err(problem) => parsed.problems.push(problem),
                        }
                    }
                }
                _ if key.starts_with(DOCKER_OPTION_PREFIX) => {
                    parsed.problems.push(format!("driver option {key} is not supported"));
                }
                _ => {}
            }
        }
        parsed
    }
}

fn is_interface_name(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..16).contains(&name.len())
        && name.bytes().all(allowed)
        && ![".", "..", "all", "default"].contains(&name)
}

/// Turns `net.ipv4.conf.IFNAME.forwarding=1` into a path below `/proc/sys` and a value.
fn parse_sysctl(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    let is_word = |word: &str| {
        !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    match name.split('.').collect::<Vec<_>>()[..] {
        // The Docker CLI converts the whole option to lower case.
        ["net", family @ ("ipv4" | "ipv6" | "mpls"), group, "IFNAME" | "ifname", switch]
            if is_word(group) && is_word(switch) && is_valid_endpoint_name(value) =>
        {
            Ok((format!("net/{family}/{group}/IFNAME/{switch}"), value.to_owned()))
        }
        _ => Err(format!("unrecognised network interface sysctl '{text}'; use net.X.Y.IFNAME.Z=V")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mutated_sysctl_is_rejected_or_stays_on_its_interface() {
        let good = "net.ipv4.conf.ifname.log_martians=1";
        assert_eq!(
            parse_sysctl(good),
            Ok(("net/ipv4/conf/IFNAME/log_martians".into(), "1".into()))
        );
        let mut ids = base::IdGenerator::new(30);
        let pieces = ["/", "..", ".", " ", "\n", "=", "x"];
        for _ in 0..5_000 {
            let mut text = good.to_owned();
            for _ in 0..=ids.random_below(2) {
                text.insert_str(
                    ids.random_below(text.len() as u64 + 1) as usize,
                    pieces[ids.random_below(7) as usize],
                );
            }
            let Ok((path, value)) = parse_sysctl(&text) else { continue };
            let parts: Vec<&str> = path.split('/').collect();
            assert!(matches!(parts[..], ["net", "ipv4", _, "IFNAME", _]), "{text:?}");
            assert!(!path.contains(['.', ' ', '\n']) && !value.contains([' ', '\n']), "{text:?}");
        }
    }
}
