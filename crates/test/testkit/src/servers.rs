//! The servers that tests start for themselves. `./test packages` unpacks them below `target`,
//! because installing their packages would also start them as system services.

macro_rules! in_checkout {
    ($path:literal) => {
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../../", $path)
    };
}

/// The unpacked packages. Its entry `postgresql` is the directory with that server's programs.
pub const ROOT: &str = in_checkout!("target/tools/servers");
pub const NGINX: &str = in_checkout!("target/tools/servers/usr/sbin/nginx");
pub const REGISTRY: &str = in_checkout!("target/tools/servers/usr/bin/docker-registry");
pub const KEEPALIVED: &str = in_checkout!("target/tools/keepalived/run");
pub const CFSSL: &str = in_checkout!("target/tools/cfssl/usr/bin/cfssl");
pub const GIT_HTTP: &str = in_checkout!("tests/support/tools/git-http");
pub const SOPS: &str = in_checkout!("target/tools/sops/bin/sops");
pub const TRAEFIK: &str = in_checkout!("target/tools/traefik/bin/traefik");
pub const HAPROXY: &str = in_checkout!("target/tools/servers/usr/sbin/haproxy");
pub const SSHD: &str = in_checkout!("tests/support/tools/sshd");

/// The reason to give if they aren't there.
pub const MISSING: &str = "the test servers are missing: run `./test packages`";

/// Returns the path if it exists, or else the program's name, to be looked up in `PATH`.
#[must_use]
pub fn path_or_name(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some((_, name)) if !std::path::Path::new(path).exists() => name,
        _ => path,
    }
}

#[must_use]
pub fn are_unpacked() -> bool {
    std::path::Path::new(ROOT).exists()
}
