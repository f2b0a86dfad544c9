//! Parses `/proc/net/dev`.

/// The traffic counters of a network interface.
#[derive(Clone, Copy, Debug)]
pub struct InterfaceCounters<'a> {
    pub name: &'a str,
    /// Bytes received.
    pub rx_bytes: u64,
    /// Frames received.
    pub rx_frames: u64,
    /// Bytes sent.
    pub tx_bytes: u64,
}

/// The counters of each interface in the table.
pub fn parse(table: &str) -> impl Iterator<Item = InterfaceCounters<'_>> {
    table.lines().filter_map(|line| {
        let (name, columns) = line.trim_start().split_once(':')?;
        let column = |at| columns.split_ascii_whitespace().nth(at)?.parse::<u64>().ok();
        Some(InterfaceCounters { name, rx_bytes: column(0)?, rx_frames: column(1)?, tx_bytes: column(8)? })
    })
}
