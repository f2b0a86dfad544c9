//! Installs the libraries of `package-lock.json` with npm, and generates the table of their files to embed.
//!
//! For an offline build, set `POLLUX_NODE_MODULES` to a directory that already has them.

use std::{
    env,
    error::Error,
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

const MANIFESTS: [&str; 2] = ["package.json", "package-lock.json"];
const NODE_MODULES_VAR: &str = "POLLUX_NODE_MODULES";
/// The files and directories that browsers get, unchanged.
const SERVED: [&str; 13] = [
    "@novnc/novnc/core",
    "@novnc/novnc/vendor",
    "@novnc/novnc/AUTHORS",
    "@novnc/novnc/LICENSE.txt",
    "@novnc/novnc/docs/LICENSE.MPL-2.0",
    "@xterm/xterm/lib/xterm.mjs",
    "@xterm/xterm/css/xterm.css",
    "@xterm/xterm/LICENSE",
    "idiomorph/dist/idiomorph.esm.js",
    "idiomorph/LICENSE",
    "uplot/dist/uPlot.esm.js",
    "uplot/dist/uPlot.min.css",
    "uplot/LICENSE",
];

fn main() {
    println!("cargo::rerun-if-env-changed={NODE_MODULES_VAR}");
    MANIFESTS.iter().for_each(|name| println!("cargo::rerun-if-changed={name}"));
    if let Err(error) = write_table() {
        let error = error.to_string().replace('\n', " ");
        println!("cargo::error=the web UI's libraries are missing: {error}. See CONTRIBUTING.md, \"Web UI\"");
    }
}

fn write_table() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let modules = env::var_os(NODE_MODULES_VAR).map_or_else(|| install(&out), |ready| Ok(fs::canonicalize(ready)?))?;
    let mut files = Vec::new();
    for name in SERVED {
        collect(&modules.join(name), &mut files).map_err(|error| format!("{name}: {error}"))?;
    }
    files.sort();
    let mut table = String::new();
    for file in &files {
        table += &format!("({:?}, include_bytes!({file:?})),\n", file.strip_prefix(&modules)?);
    }
    Ok(fs::write(out.join("libraries.rs"), format!("&[{table}]"))?)
}

/// npm compares each package with its hash in the lock file, and runs none of its scripts.
fn install(out: &Path) -> Result<PathBuf, Box<dyn Error>> {
    for name in MANIFESTS {
        fs::copy(name, out.join(name))?;
    }
    let args =
        ["ci", "--omit=dev", "--ignore-scripts", "--prefer-offline", "--no-audit", "--no-fund", "--no-update-notifier"];
    let npm = Command::new("npm").args(args).current_dir(out).output();
    let npm = npm.map_err(|error| format!("npm cannot be started ({error}); install Node.js 26 or newer"))?;
    if !npm.status.success() {
        return Err(String::from_utf8_lossy(&npm.stderr).into());
    }
    Ok(out.join("node_modules"))
}

fn collect(path: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    if fs::metadata(path)?.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| collect(&entry?.path(), files));
    }
    files.push(path.to_owned());
    Ok(())
}
