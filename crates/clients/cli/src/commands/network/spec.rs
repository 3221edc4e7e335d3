//! Builds the spec of a new network from the flags of `network create`, and decides whether it is
//! local or cluster-wide.

use std::net::IpAddr;

use types::{IpamPool, NetworkDriver, NetworkPlugins, NetworkSpec};

use super::NetworkScope;
use crate::commands::network::Create;
use crate::error::CliError;
use crate::flags::values::labels;

pub(super) fn from_args(args: &Create) -> Result<(NetworkSpec, NetworkScope), CliError> {
    let driver = NetworkDriver::from_name(&args.driver).unwrap_or(NetworkDriver::Plugin);
    let side = match args.scope.as_deref() {
        None if driver == NetworkDriver::Overlay || args.ingress => NetworkScope::Cluster,
        None | Some("local") => NetworkScope::Node,
        Some("swarm") => NetworkScope::Cluster,
        Some(other) => {
            let message = format!("unknown scope `{other}`: use swarm or local");
            return Err(CliError::usage("--scope", message));
        }
    };
    let mut plugins = NetworkPlugins::default();
    if driver == NetworkDriver::Plugin {
        plugins.driver.clone_from(&args.driver);
    }
    if args.ipam_driver != "default" {
        plugins.ipam.clone_from(&args.ipam_driver);
    }
    let spec = NetworkSpec {
        name: args.name.clone(),
        labels: labels(&args.label),
        driver,
        attachable: args.attachable,
        ingress: args.ingress,
        internal: args.internal,
        ipv4: args.ipv4.unwrap_or(true),
        ipv6: args.ipv6.unwrap_or(false),
        ipam: pools(args)?,
        options: args.opt.iter().cloned().collect(),
        config_only: args.config_only,
        config_from: args.config_from.clone().unwrap_or_default(),
        plugins,
    };
    Ok((spec, side))
}

/// Ranges, gateways and reserved addresses belong to the subnet that they lie in.
fn pools(args: &Create) -> Result<Vec<IpamPool>, CliError> {
    let pool = |subnet: &ipnet::IpNet| IpamPool { subnet: Some(*subnet), ..IpamPool::default() };
    let mut pools: Vec<IpamPool> = args.subnet.iter().map(pool).collect();
    for range in &args.ip_range {
        let pool = pool_of(&mut pools, range.network()).filter(|pool| {
            pool.subnet.is_some_and(|subnet| subnet.prefix_len() <= range.prefix_len())
        });
        let Some(pool) = pool else {
            let message = format!("no matching subnet for range {range}");
            return Err(CliError::usage("--ip-range", message));
        };
        if pool.range.replace(*range).is_some() {
            let message = format!("cannot configure multiple ranges ({range}) on the same subnet");
            return Err(CliError::usage("--ip-range", message));
        }
    }
    for gateway in &args.gateway {
        let Some(pool) = pool_of(&mut pools, *gateway) else {
            let message = format!("no matching subnet for gateway {gateway}");
            return Err(CliError::usage("--gateway", message));
        };
        if pool.gateway.replace(*gateway).is_some() {
            let message =
                format!("cannot configure multiple gateways ({gateway}) for the same subnet");
            return Err(CliError::usage("--gateway", message));
        }
    }
    for (name, text) in &args.aux_address {
        let address: IpAddr = text.parse().map_err(|_| {
            CliError::usage(
                "--aux-address",
                format!("`{name}={text}` has no address: use NAME=ADDRESS"),
            )
        })?;
        let Some(pool) = pool_of(&mut pools, address) else {
            let message = format!("no matching subnet for aux-address {address}");
            return Err(CliError::usage("--aux-address", message));
        };
        pool.aux.insert(name.clone(), address);
    }
    Ok(pools)
}

fn pool_of(pools: &mut [IpamPool], address: IpAddr) -> Option<&mut IpamPool> {
    pools.iter_mut().find(|pool| pool.subnet.is_some_and(|subnet| subnet.contains(&address)))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        create: Create,
    }

    fn made(line: &str) -> Result<(NetworkSpec, NetworkScope), String> {
        let words = std::iter::once("create").chain(line.split_whitespace());
        let line = Line::try_parse_from(words).map_err(|error| error.to_string())?;
        from_args(&line.create).map_err(|error| error.message)
    }

    #[test]
    fn the_driver_decides_the_scope() {
        for (line, driver, side) in [
            ("lan", "bridge", NetworkScope::Node),
            ("-d overlay back", "overlay", NetworkScope::Cluster),
            ("-d macvlan -o parent=eth0 lan", "macvlan", NetworkScope::Node),
            ("-d ipvlan --scope local lan", "ipvlan", NetworkScope::Node),
            ("-d weave --ipam-driver dhcp lan", "weave", NetworkScope::Node),
            ("-d macvlan --scope swarm --config-from c lan", "macvlan", NetworkScope::Cluster),
            ("--config-only --subnet 10.7.0.0/24 -o parent=eth0 c", "bridge", NetworkScope::Node),
        ] {
            let (spec, found) = made(line).unwrap();
            assert_eq!((spec.driver_name(), found), (driver, side), "{line}");
        }
        assert!(made("--ipv4=false --ipv6 lan").unwrap().0.ipv6);
    }

    #[test]
    fn ranges_and_gateways_belong_to_their_subnet() {
        let line = "--subnet fd00:1::/64 --subnet 10.1.0.0/24 --ip-range 10.1.0.128/25 \
                    --gateway 10.1.0.254 --gateway fd00:1::9 --aux-address a=10.1.0.7 --ipv6 lan";
        let (spec, _) = made(line).unwrap();
        let [six, four] = &spec.ipam[..] else { panic!("{:?}", spec.ipam) };
        assert_eq!(six.gateway, "fd00:1::9".parse().ok());
        assert_eq!(four.range, "10.1.0.128/25".parse().ok());
        assert_eq!((four.gateway, four.aux.len()), ("10.1.0.254".parse().ok(), 1));
        for (line, part) in [
            ("--ip-range 10.1.0.0/24 lan", "--ip-range: no matching subnet for range"),
            ("--subnet 10.1.0.0/24 --ip-range 10.1.0.0/16 lan", "no matching subnet"),
            ("--gateway 10.1.0.1 lan", "--gateway: no matching subnet"),
            ("--subnet 10.1.0.0/24 --gateway 10.1.0.1 --gateway 10.1.0.2 lan", "multiple"),
            ("--subnet 10.1.0.0/24 --aux-address a=10.2.0.1 lan", "no matching subnet"),
            ("--subnet 10.1.0.0/24 --aux-address a=b lan", "has no address"),
            ("--scope global lan", "--scope: unknown scope"),
        ] {
            let error = made(line).unwrap_err();
            assert!(error.contains(part), "{line}: {error}");
        }
    }
}
