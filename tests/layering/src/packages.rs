//! The packages of the product, from their manifests.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use toml::{Table, Value};

/// Prefix of the names of our packages.
const PREFIX: &str = "pollux-";

/// A package of the product.
#[derive(Debug, Clone)]
pub struct WorkspacePackage {
    /// Its name, without our prefix.
    pub name: String,
    /// Its folder, relative to the repository.
    pub folder: PathBuf,
    /// The folder of its source.
    pub src: PathBuf,
    /// Its workspace dependencies, excluding dev-dependencies.
    pub uses: BTreeSet<String>,
    /// Lines of its source, without tests.
    pub lines: usize,
}

/// All packages of the product.
///
/// # Panics
/// If a manifest cannot be read.
#[must_use]
pub fn packages() -> Vec<WorkspacePackage> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let workspace = manifest(&root);
    let members = workspace["workspace"]["members"].as_array().expect("the workspace has members");
    let members = members.iter().filter_map(Value::as_str);
    let product = members.filter(|member| !member.starts_with("tests/") && !member.starts_with("deploy/"));
    product.map(|member| package(&root, member)).collect()
}

fn package(root: &Path, member: &str) -> WorkspacePackage {
    let dir = root.join(member);
    let manifest = manifest(&dir);
    let src = dir.join("src");
    let name = manifest["package"]["name"].as_str().expect("a package has a name");
    let uses = manifest["dependencies"].as_table().expect("a package has dependencies").keys();
    let uses = uses.filter_map(|name| name.strip_prefix(PREFIX)).map(str::to_owned).collect();
    WorkspacePackage {
        name: name.trim_start_matches(PREFIX).to_owned(),
        folder: member.into(),
        uses,
        lines: lines(&src),
        src,
    }
}

fn manifest(dir: &Path) -> Table {
    let path = dir.join("Cargo.toml");
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    text.parse::<Table>().unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Lines of Rust in this folder and those below it, without tests.
fn lines(dir: &Path) -> usize {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let paths = entries.map(|entry| entry.expect("a folder can be listed").path());
    let count = |path: PathBuf| match path.extension() {
        _ if path.file_stem().is_some_and(|name| name == "tests") => 0,
        _ if path.is_dir() => lines(&path),
        Some(kind) if kind == "rs" => fs::read_to_string(&path).expect("a source file can be read").lines().count(),
        _ => 0,
    };
    paths.map(count).sum()
}
