//! `shoal swarm ca`: prints or rotates the cluster CA, with progress.

use std::path::PathBuf;

use base::Millis;
use docker_api::object::{Node, Swarm, SwarmSpec};
use types::{ClusterSpec, ExternalCa, RedactedString};

use super::change_request;
use crate::client::Daemon;
use crate::commands::print_line;
use crate::commands::wait_for_nodes::{NodeProgress, wait_for_nodes};
use crate::error::CliError;
use crate::flags::external_ca::{for_certificate, parse_external_ca};
use crate::flags::spec::environment::read_text;
use crate::flags::values::parse_duration;

#[derive(clap::Args, Debug)]
pub(crate) struct Ca {
    /// Rotate the CA: all nodes get new certificates, and both join tokens change
    #[arg(long)]
    rotate: bool,
    /// PEM file with the certificate of your own CA [default: generate a CA]
    #[arg(long, value_name = "FILE", requires = "rotate")]
    ca_cert: Option<PathBuf>,
    /// PEM file with the private key of that CA, which the managers then store
    #[arg(long, value_name = "FILE", requires = "ca_cert")]
    ca_key: Option<PathBuf>,
    /// Server that signs for that CA, as protocol=cfssl,url=URL; repeat it to add fallbacks
    #[arg(long, value_name = "SPEC", value_parser = parse_external_ca, requires = "ca_cert")]
    external_ca: Vec<ExternalCa>,
    /// Validity period of node certificates from now on, at least 1h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "rotate")]
    cert_expiry: Option<Millis>,
    /// Do not wait for the rotation to finish
    #[arg(short, long, requires = "rotate")]
    detach: bool,
    /// Only print errors
    #[arg(short, long, requires = "rotate")]
    quiet: bool,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Ca) -> Result<(), CliError> {
    if args.rotate {
        let wanted = start_rotation(daemon, args).await?;
        if args.detach || !wait_for_rotation(daemon, args.quiet).await? {
            return Ok(());
        }
        if let Some(wanted) = wanted {
            check_ca(daemon, &wanted).await?;
        }
        super::backup_schedule::wait_until_current(daemon).await;
        if args.quiet {
            return Ok(());
        }
    }
    let swarm: Swarm = daemon.get("/swarm").await?;
    print_line(swarm.tls_info.trust_root.trim_end())
}

/// Returns the certificate that the user has supplied.
async fn start_rotation(daemon: &mut Daemon, args: &Ca) -> Result<Option<String>, CliError> {
    // The daemon would take an empty file for a request to change nothing.
    let read = |option: &str, path: &Option<PathBuf>| {
        let text = path.as_deref().map(|path| read_text(option, path)).transpose()?;
        match text {
            Some(text) if text.trim().is_empty() => {
                Err(CliError::usage(option, "the file is empty"))
            }
            text => Ok(text),
        }
    };
    let certificate = read("--ca-cert", &args.ca_cert)?;
    let key = RedactedString(read("--ca-key", &args.ca_key)?.unwrap_or_default());

    let edit = |request: &mut SwarmSpec| {
        let mut spec = request.clone().to_spec(&ClusterSpec::default());
        spec.force_rotate += u64::from(certificate.is_none());
        spec.certificate_expiry = args.cert_expiry.unwrap_or(spec.certificate_expiry);
        let certificate = certificate.clone().unwrap_or_default();
        spec.external_cas = for_certificate(&args.external_ca, &certificate);

        *request = (&spec).into();
        request.ca_config.signing_ca_cert = certificate;
        request.ca_config.signing_ca_key = key.clone();
    };
    change_request(daemon, &[], "", edit).await?;
    Ok(certificate)
}

/// Fails if the cluster has ended up with another CA than the one that the user asked for.
async fn check_ca(daemon: &mut Daemon, wanted: &str) -> Result<(), CliError> {
    let swarm: Swarm = daemon.get("/swarm").await?;
    if pki::trust_digest(&swarm.tls_info.trust_root).ok() != pki::trust_digest(wanted).ok() {
        return Err(CliError::failed("another CA rotation has replaced this one"));
    }
    Ok(())
}

/// Waits until every node trusts only the new CA. Returns `false` if the user interrupts.
async fn wait_for_rotation(daemon: &mut Daemon, quiet: bool) -> Result<bool, CliError> {
    let hint = "the rotation will continue when these nodes are back, or when you remove them with \
                `shoal node rm --force NODE`";
    let look = async || {
        let swarm: Swarm = daemon.get("/swarm").await?;
        let nodes: Vec<Node> = daemon.get("/nodes").await?;
        let late: Vec<&Node> = nodes.iter().filter(|node| is_late(node)).collect();
        let waits = swarm.root_rotation_in_progress || !late.is_empty();
        let phase = match swarm.root_rotation_phase.as_str() {
            "trust" => "Step 1 of 3, trust the new CA: ",
            "renew" => "Step 2 of 3, renew the certificates: ",
            "retire" => "Step 3 of 3, drop the old CA: ",
            _ => "",
        };
        let progress = format!("{phase}{}", progress(nodes.len(), &late));
        Ok(waits.then(|| NodeProgress { late: progress.clone(), progress }))
    };
    wait_for_nodes(quiet, hint, look).await
}

fn is_late(node: &Node) -> bool {
    node.tls_status == "Needs Rotation"
}

fn progress(count: usize, late: &[&Node]) -> String {
    let text = format!("{} of {count} nodes rotated", count - late.len());
    let named = |node: &&Node| match node.status.state.as_str() {
        "ready" => node.description.hostname.clone(),
        state => format!("{} ({state})", node.description.hostname),
    };
    let mut names: Vec<String> = late.iter().take(NAMED_MAX).map(named).collect();
    if late.len() > NAMED_MAX {
        names.push(format!("{} more", late.len() - NAMED_MAX));
    }
    if names.is_empty() { text } else { format!("{text}; waiting for {}", names.join(", ")) }
}

/// Nodes that a line names.
const NAMED_MAX: usize = 3;

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, state: &str) -> Node {
        let mut node = Node::default();
        node.description.hostname = name.to_owned();
        node.status.state = state.to_owned();
        node
    }

    #[test]
    fn progress_names_the_nodes_that_are_waited_for() {
        let nodes = [
            node("a", "ready"),
            node("b", "down"),
            node("c", "ready"),
            node("d", "ready"),
            node("e", "ready"),
        ];
        let late: Vec<&Node> = nodes.iter().collect();
        assert_eq!(progress(9, &[]), "9 of 9 nodes rotated");
        assert_eq!(progress(9, &late[..2]), "7 of 9 nodes rotated; waiting for a, b (down)");
        assert!(progress(9, &late).ends_with("waiting for a, b (down), c, 2 more"));
    }
}
