//! The dashboard's static files, embedded in the binary.
//!
//! Their paths contain a hash of all files, so a browser never mixes two releases.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;

macro_rules! embedded {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("../page/", $name)))),*] };
}

const FILES: &[(&str, &str)] = embedded!(
    "alerts.js" "api.js" "app.js" "changes.js" "charts.js" "deploy.js" "dom.js" "events.js"
    "format.js" "icon.svg" "logs.js" "nodes.js" "overview.js" "resources.js" "search.js"
    "service.js" "shell.js" "spec.js" "store.js" "style.css" "table.js" "tasks.js" "versions.js"
    "web.js" "widgets.js"
);

static ASSET_DIR: LazyLock<String> = LazyLock::new(|| {
    let mut hasher = DefaultHasher::new();
    FILES.hash(&mut hasher);
    format!("/{:016x}/", hasher.finish())
});

/// Lists all modules, which a browser would otherwise discover one import at a time.
static INDEX: LazyLock<String> = LazyLock::new(|| {
    let modules = FILES.iter().filter(|(name, _)| name.ends_with(".js"));
    let links = modules.map(|(name, _)| format!("<link rel=\"modulepreload\" href=\"./{name}\">"));
    let page = include_str!("../page/index.html");
    page.replace("<!-- modules -->", &links.collect::<String>()).replace("./", &ASSET_DIR)
});

/// Type and content of a file.
pub(crate) fn find(path: &str) -> Option<(&'static str, &'static str)> {
    if path == "/" {
        return Some(("text/html; charset=utf-8", &INDEX));
    }
    let wanted = path.strip_prefix(&*ASSET_DIR)?;
    let (name, content) = FILES.iter().find(|(name, _)| *name == wanted)?;
    let kind = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Some((kind, content))
}
