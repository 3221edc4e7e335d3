//! The dashboard's static files, embedded in the binary.
//!
//! Their paths contain a hash of all files, so a browser never mixes two releases.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;

macro_rules! embedded {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("../page/", $name)))),*] };
}

const FILES: &[(&str, &str)] = embedded!(
    "alerts.js" "api.js" "app.js" "changes.js" "charts.js" "diagnosis.js" "dom.js" "events.js"
    "format.js" "forms.js" "git.js" "icon.svg" "logs.js" "nodes.js" "overview.js" "roles.js"
    "rollback.js" "search.js" "service-table.js" "service.js" "signin.js" "sites.js" "spec.js"
    "stacks.js" "store.js" "style.css" "table.js" "tasks.js" "versions.js" "widgets.js"
);

/// Modules that the browser only loads when a screen needs them.
const DEFERRED: &[(&str, &str)] = embedded!(
    "admin.js" "audit.js" "deploy.js" "diff.js" "drafts.js" "edit-config.js" "edit-service.js"
    "edit-stack.js" "editor.js" "history.js" "host.js" "indent.js" "ownership.js" "resources.js"
    "shell.js" "stack.js" "volumes.js" "web.js"
);

static ASSET_DIR: LazyLock<String> = LazyLock::new(|| {
    let mut hasher = DefaultHasher::new();
    (FILES, DEFERRED).hash(&mut hasher);
    format!("/{:016x}/", hasher.finish())
});

/// Lists the first screen's modules, which a browser would otherwise discover one at a time.
static INDEX: LazyLock<String> = LazyLock::new(|| {
    let modules = FILES.iter().filter(|(name, _)| name.ends_with(".js"));
    let links = modules.map(|(name, _)| format!("<link rel=\"modulepreload\" href=\"./{name}\">"));
    let page = include_str!("../page/index.html");
    let dir = format!(".{}", *ASSET_DIR);
    page.replace("<!-- modules -->", &links.collect::<String>()).replace("./", &dir)
});

/// Type and content of a file.
pub(crate) fn find(path: &str) -> Option<(&'static str, &'static str)> {
    if path == "/" {
        return Some(("text/html; charset=utf-8", &INDEX));
    }
    let wanted = path.strip_prefix(&*ASSET_DIR)?;
    let (name, content) = FILES.iter().chain(DEFERRED).find(|(name, _)| *name == wanted)?;
    let kind = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Some((kind, content))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_imported_module_is_embedded() {
        for (name, content) in FILES.iter().chain(DEFERRED) {
            for (import, _) in content.split("'./").skip(1).filter_map(|it| it.split_once('\'')) {
                assert!(find(&format!("{}{import}", *ASSET_DIR)).is_some(), "{name}: {import}");
            }
        }
    }
}
