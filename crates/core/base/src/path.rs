//! Joins and normalizes paths as strings, without touching the file system or following symlinks.

/// Resolves `path` against the absolute `dir`. An absolute `path` is returned unchanged.
#[must_use]
pub fn join(dir: &str, path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { clean(&format!("{dir}/{path}")) }
}

#[must_use]
pub fn parent(path: &str) -> String {
    join(path, "..")
}

/// Returns the shortest equivalent path.
#[must_use]
pub fn clean(path: &str) -> String {
    let mut parts = Vec::new();
    let is_absolute = path.starts_with('/');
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
