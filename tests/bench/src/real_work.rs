//! The Debian guest at work: as a file server, as a database server, and with a heap that is on no disk.
//!
//! Its data is a sample of this machine's own files, so it compresses as real data does, and another seed or directory
//! gives data that nobody has tuned Pollux to.

mod corpus;
mod database;
mod debian_vm;
mod heap;

use std::{
    io::{self, BufWriter, Write},
    net::{TcpListener, UdpSocket},
    path::PathBuf,
    slice, thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};

pub(crate) use self::{
    corpus::Corpus,
    database::{DatabaseClients, TransactionTiming, p99_within},
    debian_vm::{DebianVm, DiskContent, MEMORY_MIB},
    heap::Heap,
};
use crate::testbed::BenchTestbed;

/// The rate of the links between the nodes, unless the user gives one.
pub(crate) const LINK_MBIT: u32 = 1000;
/// Longest wait for a command in the guest, which may be emulated.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(20);

/// The Debian guest and its data.
#[derive(Debug, Clone, Args)]
pub(crate) struct RealWorkOptions {
    /// A raw image of the Debian guest. Without one, the only case is `random`.
    #[arg(long, env = "DEBIAN_IMAGE")]
    debian: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) corpus: Corpus,
}

impl RealWorkOptions {
    /// The cases to run: those that the user has `chosen`, or else all, or else the one that needs no Debian.
    pub(crate) fn cases<'a, C: ValueEnum>(&self, chosen: &'a [C], without_debian: &'a C) -> &'a [C] {
        if !chosen.is_empty() {
            chosen
        } else if self.debian.is_some() {
            C::value_variants()
        } else {
            slice::from_ref(without_debian)
        }
    }
}

/// Runs a shell command in the guest, which must succeed, and returns its output.
pub(crate) fn run_in_guest(testbed: &BenchTestbed, command: &str) -> Result<String> {
    let ended = testbed.connect(COMMAND_TIMEOUT)?.run(command);
    let ended = ended.with_context(|| format!("the guest did not finish `{command}`"))?;
    ensure!(ended.code == 0, "`{command}` failed in the guest with exit code {}: {}", ended.code, ended.output);
    Ok(ended.output)
}

/// Runs a command in the guest, and sends what `write` writes to its standard input. That never touches a disk there.
fn pipe_to_guest(
    testbed: &BenchTestbed,
    command: &str,
    write: impl FnOnce(&mut dyn Write) -> Result<()> + Send + 'static,
) -> Result<()> {
    let listener = testbed.client.in_netns(listen_for_guest)?.context("cannot listen on the clients' network")?;
    let address = listener.local_addr()?;
    // Not a scoped thread: it would wait for ever for a command that fails before it connects.
    let sending = thread::spawn(move || {
        let mut stream = BufWriter::new(listener.accept()?.0);
        write(&mut stream)?;
        anyhow::Ok(stream.flush()?)
    });

    run_in_guest(testbed, &format!("bash -c '{command} < /dev/tcp/{}/{}'", address.ip(), address.port()))?;
    sending.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Listens at the address from which this namespace reaches the guest.
fn listen_for_guest() -> io::Result<TcpListener> {
    let route = UdpSocket::bind("0.0.0.0:0")?;
    route.connect(BenchTestbed::udp())?;
    TcpListener::bind((route.local_addr()?.ip(), 0))
}
