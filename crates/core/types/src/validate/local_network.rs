//! Validates the spec of a local network. Each driver accepts only its own options.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::network::{
    LOCAL_SUBNETS, is_interface_name, operator_fields_error, validate_config_from, validate_mtu,
    validate_pools,
};
use super::validate_labels;
use crate::local_option as option;
use crate::{
    ErrorCode, Fault, GatewayMode, IpFamily, NetworkDriver, NetworkId, NetworkPlugins, NetworkSpec,
    Subnet,
};

const NAME_BYTES_MAX: usize = 255;

/// Rejects an invalid local network, without looking at the node's other networks.
pub fn validate_local_network_spec(spec: &NetworkSpec) -> Result<(), Fault> {
    validate_local_name(&spec.name)?;
    if NetworkId::from_predefined_name(&spec.name).is_some() {
        let name = &spec.name;
        let message =
            format!("operation is not permitted on predefined {name} network: every node has it");
        return Err(Fault { code: ErrorCode::Conflict, ..Fault::invalid("name", message) });
    }
    validate_labels("--label", &spec.labels)?;
    if spec.config_only {
        return validate_config_only(spec);
    }
    if !spec.config_from.is_empty() && spec.driver.is_per_node() && !spec.ingress {
        return validate_config_from(spec);
    }
    validate_complete(spec)
}

/// Unlike a cluster network, a local one needs no name that is valid in DNS.
fn validate_local_name(name: &str) -> Result<(), Fault> {
    let is_allowed =
        |c: char| c.is_alphanumeric() || c == ' ' || (c.is_ascii_graphic() && c != '/');
    if name.len() > NAME_BYTES_MAX {
        let message = format!("name must be {NAME_BYTES_MAX} characters or fewer");
        return Err(Fault::invalid("name", message));
    }
    if !name.chars().all(is_allowed) || name.trim() != name || name.trim_matches('.').is_empty() {
        let message = "name must consist of letters, digits, inner spaces and punctuation except /";
        return Err(Fault::invalid("name", message));
    }
    if name.starts_with("container:") {
        return Err(Fault::invalid("name", "name must not start with container:"));
    }
    Ok(())
}

/// Combines a `--config-from` network with its config-only network. Fails if the result is invalid.
pub fn merge_config_network(
    spec: &NetworkSpec,
    config: &NetworkSpec,
) -> Result<NetworkSpec, Fault> {
    let mut created = NetworkSpec {
        ipv4: config.ipv4,
        ipv6: config.ipv6,
        ipam: config.ipam.clone(),
        options: config.options.clone(),
        plugins: NetworkPlugins { driver: spec.plugins.driver.clone(), ..config.plugins.clone() },
        ..spec.clone()
    };
    for (key, value) in &config.labels {
        created.labels.entry(key.clone()).or_insert_with(|| value.clone());
    }
    validate_complete(&created)?;
    Ok(created)
}

/// Accepts the options of any driver, since the network that refers to this one chooses the driver.
fn validate_config_only(spec: &NetworkSpec) -> Result<(), Fault> {
    for (set, field) in [
        (spec.ingress, "--ingress"),
        (spec.internal, "--internal"),
        (spec.attachable, "--attachable"),
    ] {
        if set {
            return Err(operator_fields_error(field));
        }
    }
    if !spec.config_from.is_empty() {
        let message = "a configuration network cannot depend on another configuration network";
        return Err(Fault::invalid("--config-from", message));
    }
    if spec.plugins.driver_plugin().is_some() || spec.plugins.ipam == NetworkPlugins::NULL_IPAM {
        let plugins = NetworkPlugins { driver: "any".into(), ..spec.plugins.clone() };
        return validate_complete(&NetworkSpec {
            driver: NetworkDriver::Plugin,
            plugins,
            ..spec.clone()
        });
    }
    let drivers = [NetworkDriver::Bridge, NetworkDriver::Macvlan, NetworkDriver::Ipvlan];
    let mut worst = Ok(());
    for driver in drivers {
        let knows_options =
            spec.options.keys().all(|key| known_options(driver).contains(&key.as_str()));
        match validate_complete(&NetworkSpec { driver, ..spec.clone() }) {
            Ok(()) => return Ok(()),
            // "Unknown option" from one driver is less useful than another driver's specific error.
            Err(fault) if worst.is_ok() || knows_options => worst = Err(fault),
            Err(_) => {}
        }
    }
    worst
}

/// Validates a spec that doesn't depend on a config-only network.
fn validate_complete(spec: &NetworkSpec) -> Result<(), Fault> {
    let driver = spec.driver_name();
    super::network_plugins::validate_network_plugins(spec)?;
    match spec.driver {
        NetworkDriver::Bridge
        | NetworkDriver::Macvlan
        | NetworkDriver::Ipvlan
        | NetworkDriver::Plugin => {}
        NetworkDriver::Overlay => {
            let message = "an overlay network must have swarm scope";
            return Err(Fault::invalid("--scope", message));
        }
        NetworkDriver::Host | NetworkDriver::None => {
            let message = format!("only one instance of \"{driver}\" network is allowed");
            return Err(Fault::invalid("--driver", message));
        }
    }
    if spec.ingress {
        let message = "the ingress network must be an overlay";
        return Err(Fault::invalid("--ingress", message));
    }
    if !spec.ipv4 && !spec.ipv6 {
        return Err(Fault::invalid("--ipv4", "IPv4 or IPv6 must be enabled"));
    }
    validate_options(&without_local_options(spec)?)?;
    validate_pools(spec, &LOCAL_SUBNETS)?;
    for family in IpFamily::ALL {
        if spec.pools_of(family).count() > 1 {
            let message = format!("{driver} network can have at most one {} subnet", family.name());
            return Err(Fault::invalid("--subnet", message));
        }
    }
    validate_aux_addresses(spec)
}

/// Validates and removes the options that only a local bridge has. Like Docker, it keeps keys
/// outside Docker's namespace as notes.
fn without_local_options(spec: &NetworkSpec) -> Result<NetworkSpec, Fault> {
    let mut rest = spec.clone();
    // A config-only network may be meant for another driver, whose options must not pass as notes.
    if spec.driver != NetworkDriver::Bridge || spec.config_only {
        return Ok(rest);
    }
    for (key, value) in &spec.options {
        let (is_valid, expected) = match key.as_str() {
            option::HOST_BINDING => (value.parse::<IpAddr>().is_ok(), "must be an IP address"),
            option::ENABLE_IPV6 => (spec.ipv6 || value != "true", "use --ipv6 instead"),
            option::ENABLE_IPV4 => (spec.ipv4 == (value == "true"), "use --ipv4 instead"),
            option::GATEWAY_MODE | option::GATEWAY_MODE_V6 => match GatewayMode::from_name(value) {
                Some(GatewayMode::Isolated) => (spec.internal, "needs --internal"),
                mode => (mode.is_some(), "must be nat, nat-unprotected, routed or isolated"),
            },
            option::INHIBIT_IPV4 => (value == "true" || value == "false", "must be true or false"),
            option::HOST_IPV4 => (value.parse::<Ipv4Addr>().is_ok(), "must be an IPv4 address"),
            option::HOST_IPV6 => (value.parse::<Ipv6Addr>().is_ok(), "must be an IPv6 address"),
            option::INTERFACE_PREFIX => {
                (is_interface_prefix(value), "must be 1 to 12 letters, digits, - or _")
            }
            option::DEFAULT_BRIDGE => (value == "false", "the default network is always `bridge`"),
            // These belong to other drivers, and the user expects them to have an effect.
            option::PARENT | "encrypted" => continue,
            other if other.starts_with("com.docker.network.") => continue,
            _ => (true, ""),
        };
        if !is_valid {
            return Err(Fault::invalid("--opt", format!("{key}={value}: {expected}")));
        }
        rest.options.remove(key);
    }
    Ok(rest)
}

/// Leaves room for a number of three digits.
fn is_interface_prefix(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    (1..=12).contains(&text.len()) && text.bytes().all(is_allowed)
}

fn known_options(driver: NetworkDriver) -> &'static [&'static str] {
    match driver {
        NetworkDriver::Bridge => {
            &[NetworkSpec::MTU, option::BRIDGE_NAME, option::MASQUERADE, option::ENABLE_ICC]
        }
        NetworkDriver::Macvlan => &[NetworkSpec::MTU, option::PARENT, option::MACVLAN_MODE],
        NetworkDriver::Ipvlan => {
            &[NetworkSpec::MTU, option::PARENT, option::IPVLAN_MODE, option::IPVLAN_FLAG]
        }
        NetworkDriver::Overlay
        | NetworkDriver::Host
        | NetworkDriver::None
        | NetworkDriver::Plugin => &[],
    }
}

pub(super) fn validate_options(spec: &NetworkSpec) -> Result<(), Fault> {
    if spec.driver == NetworkDriver::Plugin {
        // Only the plugin knows which other options it takes.
        validate_labels("--opt", &spec.options)?;
        return spec.options.get(NetworkSpec::MTU).map_or(Ok(()), |mtu| validate_mtu(spec, mtu));
    }
    let driver = spec.driver.name();
    let known = known_options(spec.driver);
    for (key, value) in &spec.options {
        let bad = |what: String| Err(Fault::invalid("--opt", format!("{key}={value}: {what}")));
        if !known.contains(&key.as_str()) {
            let message =
                format!("unknown option {key}: {driver} networks support {}", known.join(", "));
            return Err(Fault::invalid("--opt", message));
        }
        let words: &[&str] = match key.as_str() {
            NetworkSpec::MTU => {
                validate_mtu(spec, value)?;
                continue;
            }
            option::MASQUERADE | option::ENABLE_ICC => &["true", "false"],
            option::MACVLAN_MODE => &option::MACVLAN_MODES,
            option::IPVLAN_MODE => &option::IPVLAN_MODES,
            option::IPVLAN_FLAG => &option::IPVLAN_FLAGS,
            _ if is_interface_name(value) && !value.is_empty() => continue,
            _ => return bad("must be the name of an interface".into()),
        };
        if !words.contains(&value.as_str()) {
            return bad(format!("must be one of {}", words.join(", ")));
        }
    }
    Ok(())
}

/// Each `--aux-address` must lie in its subnet and appear only once.
fn validate_aux_addresses(spec: &NetworkSpec) -> Result<(), Fault> {
    let mut seen: BTreeSet<IpAddr> = BTreeSet::new();
    for pool in &spec.ipam {
        let Some(net) = pool.subnet else { continue };
        for (name, address) in &pool.aux {
            let bad =
                |what| Err(Fault::invalid("--aux-address", format!("{name}={address} {what}")));
            if !Subnet::new(net, pool.range, pool.gateway).is_assignable(*address) {
                return bad("must be an address in the subnet, other than its gateway");
            }
            if !seen.insert(*address) {
                return bad("is specified twice");
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::IpamPool;

    fn spec(driver: NetworkDriver, options: &[(&str, &str)]) -> NetworkSpec {
        let pair = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        NetworkSpec {
            name: "net".into(),
            driver,
            ipv4: true,
            options: options.iter().map(pair).collect(),
            ..NetworkSpec::default()
        }
    }

    #[test]
    fn each_driver_has_its_own_options() {
        use NetworkDriver::{Bridge, Ipvlan, Macvlan};
        for (driver, options) in [
            (Bridge, &[(option::BRIDGE_NAME, "br7"), (option::ENABLE_ICC, "false")][..]),
            (Bridge, &[(NetworkSpec::MTU, "1400"), (option::MASQUERADE, "true")]),
            (Bridge, &[(option::HOST_BINDING, "127.0.0.1"), ("note", "mine")]),
            (Bridge, &[(option::ENABLE_IPV6, "false"), (option::GATEWAY_MODE, "nat")]),
            (Macvlan, &[(option::PARENT, "eth0.7"), (option::MACVLAN_MODE, "passthru")]),
            (Ipvlan, &[(option::PARENT, "eth0"), (option::IPVLAN_MODE, "l3s")]),
        ] {
            assert_eq!(validate_local_network_spec(&spec(driver, options)), Ok(()), "{options:?}");
        }
        for (driver, option, part) in [
            (Bridge, (option::PARENT, "eth0"), "unknown option parent: bridge networks support"),
            (Bridge, (option::ENABLE_ICC, "yes"), "true, false"),
            (Bridge, (option::BRIDGE_NAME, "much-too-long-a-name"), "interface"),
            (Bridge, (option::HOST_BINDING, "localhost"), "an IP address"),
            (Bridge, (option::GATEWAY_MODE, "isolated"), "needs --internal"),
            (Bridge, (option::GATEWAY_MODE_V6, "open"), "nat, nat-unprotected, routed"),
            (Bridge, (option::HOST_IPV4, "::1"), "an IPv4 address"),
            (Bridge, (option::INTERFACE_PREFIX, "a b"), "letters"),
            (Macvlan, ("parnet", "eth0"), "unknown option"),
            (Bridge, (NetworkSpec::MTU, "9"), "between"),
            (Macvlan, (option::MACVLAN_MODE, "source"), "bridge, private, vepa, passthru"),
            (Ipvlan, (option::IPVLAN_MODE, "l4"), "l2, l3, l3s"),
            (Ipvlan, (NetworkSpec::VNI, "7"), "unknown option"),
        ] {
            let fault = validate_local_network_spec(&spec(driver, &[option])).unwrap_err();
            assert_eq!(fault.field, "--opt");
            assert!(fault.message.contains(part), "{}", fault.message);
        }
    }

    #[test]
    fn a_name_need_not_be_valid_in_dns() {
        for name in ["shop.internal", "_ci-", "two words", "a+b", "büro", &"a".repeat(255)] {
            assert_eq!(validate_local_name(name), Ok(()), "{name}");
        }
        for name in ["", " a", "..", "a/b", "container:a", "a\n", &"a".repeat(256)] {
            assert!(validate_local_name(name).is_err(), "{name}");
        }
    }

    #[test]
    fn a_config_network_supplies_the_missing_settings() {
        let pool = |text: &str| IpamPool { subnet: text.parse().ok(), ..IpamPool::default() };
        let mut config = spec(NetworkDriver::None, &[(option::PARENT, "eth0")]);
        config.config_only = true;
        config.ipam = vec![pool("10.7.0.0/24")];
        config.labels = [("a".to_owned(), "b".to_owned())].into();
        assert_eq!(validate_local_network_spec(&config), Ok(()));
        let mut of = spec(NetworkDriver::Macvlan, &[]);
        of.config_from = "lan-config".into();
        assert_eq!(validate_local_network_spec(&of), Ok(()));
        let created = merge_config_network(&of, &config).unwrap();
        assert_eq!((&created.ipam, &created.options), (&config.ipam, &config.options));
        assert_eq!((created.driver, created.labels.len()), (NetworkDriver::Macvlan, 1));
        // The config-only network's options must be valid for this driver.
        of.driver = NetworkDriver::Bridge;
        assert!(
            merge_config_network(&of, &config)
                .unwrap_err()
                .message
                .starts_with("unknown option parent")
        );

        for (change, field) in [
            ((|spec| spec.internal = true) as fn(&mut NetworkSpec), "--internal"),
            (|spec| spec.ingress = true, "--ingress"),
            (|spec| spec.attachable = true, "--attachable"),
            (|spec| spec.config_from = "other".into(), "--config-from"),
            (|spec| drop(spec.options.insert(option::MACVLAN_MODE.into(), "x".into())), "--opt"),
            (|spec| drop(spec.options.insert("x".into(), "y".into())), "--opt"),
        ] {
            let mut bad = config.clone();
            change(&mut bad);
            assert_eq!(validate_local_network_spec(&bad).unwrap_err().field, field, "{bad:?}");
        }
        for (change, field) in [
            ((|spec| spec.ipv6 = true) as fn(&mut NetworkSpec), "--ipv6"),
            (|spec| spec.ipam = vec![IpamPool::default()], "--subnet"),
            (|spec| drop(spec.options.insert(option::PARENT.into(), "eth1".into())), "--opt"),
        ] {
            let mut bad = of.clone();
            change(&mut bad);
            assert_eq!(validate_local_network_spec(&bad).unwrap_err().field, field, "{bad:?}");
        }
    }

    #[test]
    fn a_per_node_network_cannot_set_addresses() {
        use NetworkDriver::{Bridge, Host, Macvlan, Overlay};
        let of =
            |driver, config: &str| NetworkSpec { config_from: config.into(), ..spec(driver, &[]) };
        let check = crate::validate_network_spec;
        for good in [of(Macvlan, "parts"), of(Bridge, ""), of(Bridge, "parts")] {
            assert_eq!(check(&good), Ok(()), "{good:?}");
        }
        let pool = IpamPool { subnet: "10.7.0.0/24".parse().ok(), ..IpamPool::default() };
        for (bad, field) in [
            (of(Macvlan, ""), "--config-from"),
            (of(Overlay, "parts"), "--config-from"),
            (of(Host, ""), "--driver"),
            (NetworkSpec { ipam: vec![pool.clone()], ..of(Bridge, "") }, "--subnet"),
            (NetworkSpec { ipam: vec![pool], ..of(Macvlan, "parts") }, "--subnet"),
            (NetworkSpec { ipv6: true, ..of(Bridge, "") }, "--ipv6"),
            (NetworkSpec { ingress: true, ..of(Bridge, "") }, "--ingress"),
            (NetworkSpec { config_only: true, ..of(Bridge, "") }, "--config-only"),
        ] {
            assert_eq!(check(&bad).unwrap_err().field, field, "{bad:?}");
        }
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let bridge = || spec(NetworkDriver::Bridge, &[]);
        let pool = |text: &str| IpamPool { subnet: text.parse().ok(), ..IpamPool::default() };
        let aux = |address: &str| IpamPool {
            aux: [("a".to_owned(), address.parse().unwrap())].into(),
            ..pool("10.7.0.0/24")
        };
        for (spec, field) in [
            (NetworkSpec { name: "bridge".into(), ..bridge() }, "name"),
            (NetworkSpec { ingress: true, ..bridge() }, "--ingress"),
            (NetworkSpec { ipv4: false, ..bridge() }, "--ipv4"),
            (NetworkSpec { ipam: vec![pool("fd00::/64")], ..bridge() }, "--subnet"),
            (
                NetworkSpec { ipam: vec![pool("10.1.0.0/24"), pool("10.2.0.0/24")], ..bridge() },
                "--subnet",
            ),
            (NetworkSpec { ipam: vec![aux("10.7.0.1")], ..bridge() }, "--aux-address"),
            (NetworkSpec { ipam: vec![aux("10.8.0.9")], ..bridge() }, "--aux-address"),
            (spec(NetworkDriver::Host, &[]), "--driver"),
            (spec(NetworkDriver::Overlay, &[]), "--scope"),
        ] {
            assert_eq!(validate_local_network_spec(&spec).unwrap_err().field, field, "{spec:?}");
        }
        let good = NetworkSpec { ipam: vec![aux("10.7.0.9")], ..bridge() };
        assert_eq!(validate_local_network_spec(&good), Ok(()));
    }
}
