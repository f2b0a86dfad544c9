//! Locates QEMU's RAM blocks in its address space.

use std::{fs::File, io, time::Duration};

use serde_json::json;

use crate::{QmpClient, QmpError};

/// Time within which QEMU must list them.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A block of QEMU's memory could not be found or read.
#[derive(Debug, thiserror::Error)]
pub enum RamBlockError {
    #[error("this QEMU does not report the addresses of its memory")]
    NoAddresses,
    #[error("cannot read QEMU's description of a block of its memory: `{0}`")]
    Malformed(String),
    #[error("QEMU does not list it")]
    NotListed,
    #[error("QEMU's memory cannot be read: {0}")]
    Read(#[from] io::Error),
    #[error(transparent)]
    Qmp(#[from] QmpError),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RamBlock {
    pub(crate) name: String,
    pub(crate) address: u64,
    pub(crate) bytes: usize,
}

/// The memory of the process for reading, and the blocks in it.
pub(crate) async fn query(qmp: &QmpClient, pid: i32) -> Result<(File, Vec<RamBlock>), RamBlockError> {
    let reply = qmp.execute("human-monitor-command", json!({ "command-line": "info ramblock" }), TIMEOUT).await?;
    let blocks = parse_table(reply.as_str().unwrap_or_default())?;
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    Ok((memory, blocks))
}

/// Reads what `info ramblock` prints:
///
/// ```text
///   Block Name    PSize              Offset               Used              Total                HVA  RO
///          ram    4 KiB  0x0000000000000000 0x0000000004000000 0x0000000004000000 0x00007f59c3fff000  rw
///      pc.bios    4 KiB  0x0000000004000000 0x0000000000040000 0x0000000000040000 0x00007f5a0c200000  ro
/// ```
fn parse_table(table: &str) -> Result<Vec<RamBlock>, RamBlockError> {
    let mut lines = table.lines();
    let title = lines.next().unwrap_or_default();
    // HVA is the host virtual address. QEMU 7.2 has no such column.
    if title.split_whitespace().rev().nth(1) != Some("HVA") {
        return Err(RamBlockError::NoAddresses);
    }
    let unknown = |line: &str| RamBlockError::Malformed(line.trim().to_owned());
    lines.filter(|line| !line.trim().is_empty()).map(|line| parse_row(line).ok_or_else(|| unknown(line))).collect()
}

fn parse_row(line: &str) -> Option<RamBlock> {
    let words: Vec<&str> = line.split_whitespace().collect();
    // The columns are counted from the right, so that a name may have several words.
    let [name @ .., _, _, _, used, _, address, _] = words.as_slice() else { return None };
    let number = |word: &str| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok();
    let address = number(address)?;
    let bytes = usize::try_from(number(used)?).ok()?;
    if name.is_empty() {
        return None;
    }
    Some(RamBlock { name: name.join(" "), address, bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "              Block Name    PSize              Offset               Used              Total                HVA  RO\r
                     ram    4 KiB  0x0000000000000000 0x0000000004000000 0x0000000004000000 0x00007f59c3fff000  rw\r
    /rom@etc/acpi/tables    4 KiB  0x0000000004080000 0x0000000000020000 0x0000000000200000 0x00007f59c3a00000  ro\r
                 pc.bios    4 KiB  0x0000000004000000 0x0000000000040000 0x0000000000040000 0x00007f5a0c200000  ro\r
\r\n";

    #[test]
    fn each_block_has_its_address_and_the_size_that_is_used() {
        let blocks = parse_table(TABLE).unwrap();
        let names: Vec<_> = blocks.iter().map(|block| block.name.as_str()).collect();
        assert_eq!(names, ["ram", "/rom@etc/acpi/tables", "pc.bios"]);
        assert_eq!((blocks[1].address, blocks[1].bytes), (0x7f59_c3a0_0000, 0x2_0000));
    }

    #[test]
    fn a_table_that_is_not_understood_has_no_blocks() {
        assert!(parse_table("").is_err());
        assert!(parse_table(&TABLE.replace("HVA", "???")).is_err(), "QEMU 7.2 has no such column");
        assert!(parse_table(&TABLE.replace("0x00007f5a0c200000", "nowhere")).is_err());
    }
}
