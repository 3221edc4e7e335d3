//! Sends HTTP requests to a cluster with curl.

use anyhow::{Result, ensure};

use crate::{Host, LONG, Lab, eventually, joined};

/// Sends requests from the lab's client to `host`. The CA is in the lab's `ca.pem`.
pub fn curl(lab: &Lab, host: &Host, args: &str) -> Result<String> {
    let ca = lab.folder().join("ca.pem");
    let options = format!("-sS -m 10 --noproxy * --connect-to ::{}: {args}", host.address());
    let args = ["--cacert", ca.to_str().unwrap()].into_iter().chain(options.split(' '));
    lab.client().inside("curl", &args.collect::<Vec<_>>())?.ok()
}

pub fn status(lab: &Lab, host: &Host, args: &str) -> Result<String> {
    curl(lab, host, &format!("-o /dev/null -w %{{http_code}} {args}"))
}

pub fn wait_for_status(lab: &Lab, host: &Host, args: &str, expected: &str) {
    eventually(&format!("status {expected} for {args}"), LONG, || {
        let found = status(lab, host, args)?;
        ensure!(found == expected, "the status is {found}");
        Ok(true)
    })
    .unwrap();
}

/// A cluster, and a client that trusts its CA for private names.
pub fn lab_with_client(managers: usize, workers: usize) -> Lab {
    let mut lab = joined(managers, workers).unwrap();
    lab.add_client().unwrap();
    std::fs::write(lab.folder().join("ca.pem"), lab.host(1).run("web ca").unwrap()).unwrap();
    lab
}

pub fn get_json(host: &Host, path: &str) -> Result<serde_json::Value> {
    let socket = host.socket().display().to_string();
    host.inside("curl", &["-sSf", "--unix-socket", &socket, &format!("http://shoal{path}")])?.json()
}
