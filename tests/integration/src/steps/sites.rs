//! Supports the slow tests of nodes in several sites.

use crate::Host;

pub fn is_long_run() -> bool {
    let is_wanted = testkit::is_long_run();
    if !is_wanted {
        testkit::skip("SHOAL_LONG_TESTS is not set");
    }
    is_wanted
}

/// Unlike `network check`, this sends nothing that would make a pair look for a better path.
pub fn current_path(from: &Host, to: &Host) -> String {
    let socket = from.socket().display().to_string();
    let args = ["-s", "--unix-socket", &socket, "http://shoal/shoal/node/paths"];
    let all = from.inside("curl", &args).unwrap().json().unwrap();
    let path = all.as_array().unwrap().iter().find(|it| it["Peer"] == to.name());
    path.unwrap()["Path"].as_str().unwrap().to_owned()
}
