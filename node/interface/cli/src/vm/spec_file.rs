//! Reads the TOML file from which a VM can be created.

use std::{
    fmt,
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
};

use pollux_api::vm_file::{FILE_BYTES_MAX, VmSpecFile};

use crate::{exit::CliError, text_file_encoding};

/// Reads a VM file. Paths in it are relative to its directory.
pub(crate) fn load(path: &Path) -> Result<VmSpecFile, CliError> {
    let cannot = |error: &dyn fmt::Display| CliError::usage(format!("cannot read {}: {error}", path.display()));
    let file = File::open(path).map_err(|error| cannot(&error))?;
    // The limit also covers files of unknown size, such as pipes and devices.
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| cannot(&error))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(cannot(&format_args!("it is too large for a VM definition (over {FILE_BYTES_MAX} bytes)")));
    }
    let text = text_file_encoding::decode(&bytes).map_err(|why| cannot(&why))?;
    let base = std::path::absolute(path).map_err(|error| cannot(&error))?;
    parse(&text, path, base.parent().unwrap_or(Path::new("/")))
}

fn parse(text: &str, path: &Path, base: &Path) -> Result<VmSpecFile, CliError> {
    let mut file = VmSpecFile::parse(text).map_err(|error| {
        CliError::usage(format!("{} does not describe a VM: {error}", path.display()))
            .hint("`pollux vm create --help` shows an example")
    })?;
    resolve_paths(&mut file, base)?;
    Ok(file)
}

/// Makes the paths in a definition absolute. `base` is the directory of its file.
pub(crate) fn resolve_paths(file: &mut VmSpecFile, base: &Path) -> Result<(), CliError> {
    for (what, value) in [("kernel", &mut file.kernel), ("initrd", &mut file.initrd)] {
        if let Some(relative) = value
            && !relative.is_empty()
        {
            *relative = absolute(&base.join(&*relative), what)?;
        }
    }
    Ok(())
}

/// Makes a path absolute and drops `.`, without resolving symlinks, which may differ between nodes.
pub(crate) fn absolute(path: &Path, what: &str) -> Result<String, CliError> {
    let path: PathBuf = std::path::absolute(path)
        .map_err(|error| CliError::usage(format!("{what}: {} is not a path: {error}", path.display())))?;
    path.into_os_string()
        .into_string()
        .map_err(|path| CliError::usage(format!("{what}: {} is not UTF-8; choose another path", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<VmSpecFile, CliError> {
        super::parse(text, Path::new("vm.toml"), Path::new("/srv/vms"))
    }

    #[test]
    fn paths_are_relative_to_the_file() {
        let file = parse("kernel = \"/boot/vmlinuz\"\ninitrd = \"web.cpio.gz\"").unwrap();
        assert_eq!(file.kernel.as_deref(), Some("/boot/vmlinuz"));
        assert_eq!(file.initrd.as_deref(), Some("/srv/vms/web.cpio.gz"));
        assert_eq!(parse("initrd = \"\"").unwrap().initrd.as_deref(), Some(""), "an empty path stays empty");
    }

    #[test]
    fn a_mistake_is_shown_where_it_is() {
        let failure = parse("name = \"web\"\nmemmory = 512\n").unwrap_err();
        let (place, keys) = failure.message.split_once(", expected one of ").unwrap();
        insta::assert_snapshot!(place, @r"
        vm.toml does not describe a VM: TOML parse error at line 2, column 1
          |
        2 | memmory = 512
          | ^^^^^^^
        unknown field `memmory`
        ");
        assert_eq!(keys, format!("`{}`", crate::tests::vm_file_keys().join("`, `")));

        let failure = parse("memory = \"lots\"").unwrap_err();
        insta::assert_snapshot!(failure.message, @r#"
        vm.toml does not describe a VM: TOML parse error at line 1, column 10
          |
        1 | memory = "lots"
          |          ^^^^^^
        lots is not an amount of memory; write it as 512M or 2G
        "#);

        let failure = parse("name = web").unwrap_err();
        assert!(failure.message.contains("line 1"), "{failure}");
    }

    #[test]
    fn endless_file_hits_the_size_limit() {
        let failure = load(Path::new("/dev/zero")).unwrap_err();
        assert!(failure.message.contains("too large for a VM definition"), "{failure}");
    }

    #[test]
    fn error_names_the_missing_file() {
        let failure = load(Path::new("/nonexistent/vm.toml")).unwrap_err();
        assert!(failure.message.contains("/nonexistent/vm.toml"), "{failure}");
    }
}
