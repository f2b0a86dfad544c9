//! A user-written VM definition file.

use std::str;

use pollux_api::{size::memory_mib, vm_file::VmSpecFile};

pub(crate) fn run(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    if let Ok(mib) = memory_mib(text) {
        assert_eq!(memory_mib(&format!("{mib}MiB")), Ok(mib));
    }
    match VmSpecFile::parse(text) {
        Ok(file) => {
            if let Some(mib) = file.memory {
                let again = VmSpecFile::parse(&format!("memory = \"{mib}M\"")).expect("an amount of memory");
                assert_eq!(again.memory, Some(mib));
            }
        }
        Err(bad) => assert!(!bad.to_string().is_empty(), "the error message is empty"),
    }
}
