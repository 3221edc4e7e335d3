//! Paths as texts.
//!
//! Owns: joining and shortening them. Does not know: files or links.

/// `path` as seen from the absolute `dir`. An absolute one stays as it is written.
#[must_use]
pub fn join(dir: &str, path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { clean(&format!("{dir}/{path}")) }
}

#[must_use]
pub fn parent(path: &str) -> String {
    join(path, "..")
}

/// The shortest path of the same meaning.
#[must_use]
pub fn clean(path: &str) -> String {
    let (mut parts, is_absolute) = (Vec::new(), path.starts_with('/'));
    for part in path.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if part != ".." || (parts.pop_if(|last| *last != "..").is_none() && !is_absolute) {
            parts.push(part);
        }
    }
    match parts.join("/") {
        rest if is_absolute => format!("/{rest}"),
        rest if rest.is_empty() => ".".to_owned(),
        rest => rest,
    }
}
