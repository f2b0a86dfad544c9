//! Static assets, embedded in the binary.

use std::sync::LazyLock;

macro_rules! own {
    ($($name:literal),*) => { &[$(($name, include_bytes!(concat!("../assets/", $name)))),*] };
}

const OWN: &[(&str, &[u8])] = own![
    "api.js",
    "backups.js",
    "charts.js",
    "console.js",
    "dialog.js",
    "finder.js",
    "form.js",
    "icon.svg",
    "images.js",
    "jobs.js",
    "live.js",
    "notice.js",
    "page.css",
    "page.js",
    "parts.js",
    "screen.js",
    "selection.js",
    "sign-in.js",
    "stage.js"
];
const LIBRARIES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/libraries.rs"));

/// The assets' URL prefix. It changes with their content, so browsers may cache them forever.
pub static ROOT: LazyLock<String> = LazyLock::new(|| {
    let mut hasher = blake3::Hasher::new();
    for (name, content) in OWN.iter().chain(LIBRARIES) {
        hasher.update(name.as_bytes()).update(content);
    }
    format!("/assets/{:.12}/", hasher.finalize().to_hex().as_str())
});

/// A file for browsers.
#[derive(Debug, Clone, Copy)]
pub struct StaticWebAsset {
    /// Its media type.
    pub content_type: &'static str,
    pub content: &'static [u8],
    /// True for those that the sign-in form may need, which require no authentication.
    pub is_public: bool,
}

/// The file at the path of a request.
#[must_use]
pub fn lookup(path: &str) -> Option<StaticWebAsset> {
    let name = path.strip_prefix(ROOT.as_str())?;
    let (table, name, is_public) = match name.strip_prefix("lib/") {
        Some(library_file) => (LIBRARIES, library_file, false),
        None => (OWN, name, true),
    };
    let (_, content) = table.iter().find(|(known, _)| *known == name)?;
    let content_type = match name.rsplit('.').next() {
        Some("js" | "mjs") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    Some(StaticWebAsset { content_type, content, is_public })
}

pub(crate) fn url(name: &str) -> String {
    format!("{}{name}", *ROOT)
}
