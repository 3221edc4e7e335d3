//! Writes a container's `hosts`, `hostname` and `resolv.conf`.
//!
//! Unless the container uses the host's network, its `resolv.conf` never lists a loopback address,
//! because that would be the container's own.

use std::fs;
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use interfaces::runtime::ContainerConfig;

/// Writes the three files into a container's directory.
pub(crate) fn write_all(dir: &Path, config: &ContainerConfig, domain: &str) -> io::Result<()> {
    let ContainerConfig { netns, spec, .. } = config;
    if !netns.as_os_str().is_empty() {
        // The executor's own error would not name the missing file.
        fs::metadata(netns).map_err(|error| {
            io::Error::new(error.kind(), format!("{}: {error}", netns.display()))
        })?;
    }
    let resolvers = config.resolv_conf.clone().unwrap_or_else(|| match is_host_network(netns) {
        true => fs::read_to_string("/etc/resolv.conf").unwrap_or_default(),
        false => resolv_conf(),
    });
    write_in_place(&dir.join("resolv.conf"), &resolvers)?;
    write_in_place(&dir.join("hostname"), &format!("{}\n", spec.hostname))?;
    link_hostname(dir, &config.id)?;
    write_hosts(dir, netns, &config.hosts, &spec.hostname, domain)
}

/// The path from which `/etc/hostname` is mounted. Tools in a container find its ID by looking for
/// `/containers/ID/hostname` in their mount table.
pub(crate) fn hostname_source(dir: &Path, id: &str) -> PathBuf {
    dir.join("containers").join(types::container_id_for_name(id)).join("hostname")
}

/// Makes [`hostname_source`] a hard link to the container's `hostname`.
pub(crate) fn link_hostname(dir: &Path, id: &str) -> io::Result<()> {
    let link = hostname_source(dir, id);
    link.parent().map_or(Ok(()), fs::create_dir_all)?;
    match fs::remove_file(&link) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => fs::hard_link(dir.join("hostname"), link),
    }
}

/// Writes `hosts`. On the host's network it starts with the host's entries, as in Docker (moby,
/// `daemon/container_operations_unix.go`, `buildSandboxPlatformOptions`).
pub(crate) fn write_hosts(
    dir: &Path,
    netns: &Path,
    lines: &[(IpAddr, String)],
    hostname: &str,
    domain: &str,
) -> io::Result<()> {
    let text = if is_host_network(netns) {
        with_lines(fs::read_to_string("/etc/hosts").unwrap_or_default(), lines, hostname)
    } else {
        let full =
            if domain.is_empty() { hostname.to_owned() } else { format!("{hostname}.{domain}") };
        let qualified = |(address, name): &(IpAddr, String)| {
            (*address, if name == hostname { full.clone() } else { name.clone() })
        };
        hosts(&lines.iter().map(qualified).collect::<Vec<_>>(), &full)
    };
    write_in_place(&dir.join("hosts"), &text)
}

/// Keeps the inode, which containers have mounted, and never leaves the file empty.
fn write_in_place(path: &Path, text: &str) -> io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
    file.write_all(text.as_bytes())?;
    if file.metadata()?.len() > text.len() as u64 {
        file.set_len(text.len() as u64)?;
    }
    file.set_permissions(fs::Permissions::from_mode(0o644))
}

/// Returns `true` if a network namespace is the daemon's own.
fn is_host_network(netns: &Path) -> bool {
    let identity = |path: &Path| fs::metadata(path).map(|meta| (meta.dev(), meta.ino())).ok();
    let host = identity(Path::new("/proc/self/ns/net"));
    host.is_some() && identity(netns) == host
}

/// Adds the service's entries, and the container's name unless the host already lists it.
fn with_lines(mut hosts: String, lines: &[(IpAddr, String)], hostname: &str) -> String {
    let is_known = hosts.lines().any(|line| {
        let names = line.split('#').next().unwrap_or_default().split_whitespace().skip(1);
        names.into_iter().any(|name| name == hostname)
    });
    if !hosts.is_empty() && !hosts.ends_with('\n') {
        hosts.push('\n');
    }
    for (address, name) in lines.iter().filter(|(_, name)| !is_known || name != hostname) {
        hosts.push_str(&format!("{address}\t{name}\n"));
    }
    hosts
}

/// Returns a container's `/etc/hosts` with these lines. It also lists the short form of the
/// container's own name.
fn hosts(lines: &[(IpAddr, String)], hostname: &str) -> String {
    let mut text = String::from(
        "127.0.0.1\tlocalhost\n\
         ::1\tlocalhost ip6-localhost ip6-loopback\n\
         fe00::\tip6-localnet\n\
         ff00::\tip6-mcastprefix\n\
         ff02::1\tip6-allnodes\n\
         ff02::2\tip6-allrouters\n",
    );
    for (address, name) in lines {
        text.push_str(&format!("{address}\t{name}"));
        if name == hostname
            && let Some((short, _)) = name.split_once('.').filter(|(short, _)| !short.is_empty())
        {
            text.push_str(&format!(" {short}"));
        }
        text.push('\n');
    }
    text
}

/// Returns the host's `resolv.conf`, adapted for a container. If it lists only a local resolver,
/// systemd-resolved's upstream servers are used instead.
fn resolv_conf() -> String {
    let read = |path| std::fs::read_to_string(Path::new(path)).unwrap_or_default();
    let host = read("/etc/resolv.conf");
    let upstream = read("/run/systemd/resolve/resolv.conf");
    choose_resolv_conf(&host, &upstream)
}

fn choose_resolv_conf(host: &str, upstream: &str) -> String {
    let cleaned = without_loopback(host);
    if has_server(&cleaned) {
        return cleaned;
    }
    let cleaned_upstream = without_loopback(upstream);
    if has_server(&cleaned_upstream) { cleaned_upstream } else { cleaned }
}

fn without_loopback(text: &str) -> String {
    let keep = |line: &&str| {
        server(line).is_none_or(|server| {
            let bare = server.split('%').next().unwrap_or_default();
            !bare.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
        })
    };
    text.lines().filter(keep).map(|line| format!("{line}\n")).collect()
}

fn has_server(text: &str) -> bool {
    text.lines().any(|line| server(line).is_some())
}

fn server(line: &str) -> Option<&str> {
    let mut words = line.split_whitespace();
    (words.next() == Some("nameserver")).then(|| words.next()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_resolvers_are_replaced() {
        let stub = "nameserver 127.0.0.53\noptions edns0\nsearch lan\n";
        let real = "nameserver 10.0.0.1\nsearch corp\n";
        for (host, upstream, expected) in [
            (real, "", real),
            (stub, real, real),
            (stub, "", "options edns0\nsearch lan\n"),
            ("nameserver ::1\nnameserver 9.9.9.9\n", real, "nameserver 9.9.9.9\n"),
            ("nameserver fe80::1%eth0\n", "", "nameserver fe80::1%eth0\n"),
            ("", "", ""),
        ] {
            assert_eq!(choose_resolv_conf(host, upstream), expected, "{host:?}");
        }
    }

    #[test]
    fn the_host_network_uses_the_hosts_files() {
        let own = Path::new("/proc/self/ns/net");
        assert!(is_host_network(own) && !is_host_network(Path::new("/proc/self/ns/pid")));
        assert!(!is_host_network(Path::new("")));
        let lines = ["h1", "db"].map(|name| ("127.0.0.1".parse().unwrap(), name.to_owned()));
        let host = "127.0.1.1 h1.lan h1 # this one\n10.0.0.7 nas";
        let text = with_lines(host.into(), &lines, "h1");
        assert_eq!(text, format!("{host}\n127.0.0.1\tdb\n"));
        let text = with_lines("10.0.0.7 nas # h1\n".into(), &lines[..1], "h1");
        assert!(text.ends_with("\n127.0.0.1\th1\n"), "{text}");
    }

    #[test]
    fn the_host_name_resolves_to_the_container() {
        let lines = ["web.example.com", "db.example.com"]
            .map(|name| ("172.17.0.2".parse().unwrap(), name.to_owned()));
        let text = hosts(&lines, "web.example.com");
        assert!(text.starts_with("127.0.0.1\tlocalhost\n"), "{text}");
        let own = "172.17.0.2\tweb.example.com web\n172.17.0.2\tdb.example.com\n";
        assert!(text.ends_with(own), "{text}");
    }
}
