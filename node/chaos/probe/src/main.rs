//! `pollux-probe`: the instruments of the library on the command line, and a few small commands for scripts.

use std::{
    fs,
    io::{self, Read},
    net::SocketAddr,
    path::PathBuf,
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use clap::{Parser, Subcommand};
use pollux_probe::{
    blackout::BlackoutProbe,
    demo_summary::{self, LockstepDemoSummary, MigrationDemoSummary},
    guest_connection::GuestProbeConnection,
    instrument_interface::run_interactive,
    ledger::{AckLedgerOptions, AckLedgerProbe},
    linearizability_clients::{LinearizabilityOptions, LinearizabilityProbe},
    output_commit::early_frames,
    split_brain::{SplitBrainSampler, SplitBrainWatchedNode},
};

/// Watches the Pollux test guest from outside, as a client would.
///
/// blackout, ledger, registers and owners measure until standard input ends. An input line `mark NAME` ends a window
/// and prints its report as one line of JSON under that name. The last line is the report named "total". The exit code
/// is 0 regardless of the results; the caller judges them.
#[derive(Parser)]
#[command(name = "pollux-probe", version)]
struct ProbeCliArgs {
    #[command(subcommand)]
    command: ProbeSubcommand,
}

#[derive(Subcommand)]
enum ProbeSubcommand {
    /// Sends numbered datagrams and reports the longest gap between responses.
    Blackout {
        /// The guest's UDP address, e.g. 10.78.0.10:7001.
        #[arg(long)]
        udp: SocketAddr,
        /// Time between two datagrams, in microseconds.
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(50..))]
        interval_us: u64,
    },
    /// Keeps TCP connections busy and checks that the guest retains everything it acknowledged.
    Ledger {
        /// The guest's TCP address, e.g. 10.78.0.10:7000.
        #[arg(long)]
        tcp: SocketAddr,
        /// Number of concurrent connections.
        #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=32))]
        connections: u8,
        /// Requests a second on each connection.
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=100_000))]
        rate: u32,
        /// Longest wait for an answer before the connection counts as lost, in seconds.
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
        patience_s: u64,
    },
    /// Has clients write and read the same values, and checks linearizability.
    Registers {
        /// The guest's TCP address, e.g. 10.78.0.10:7000.
        #[arg(long)]
        tcp: SocketAddr,
        /// Number of concurrent clients.
        #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=32))]
        clients: u8,
        /// Requests a second of each client.
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=100_000))]
        rate: u32,
        /// Longest wait for an answer, in seconds.
        #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
        patience_s: u64,
    },
    /// Reads the TAP counters of all nodes and reports how many emitted at the same time.
    Owners {
        /// A node and its network namespace, e.g. n1=/run/netns/plx-demo-n1; once for every node.
        #[arg(long = "node", required = true, value_parser = parse_node)]
        nodes: Vec<SplitBrainWatchedNode>,
        /// Prefix of the names of the TAPs.
        #[arg(long, default_value = "px")]
        tap_prefix: String,
        /// Time between two samples, in microseconds.
        #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(200..))]
        interval_us: u64,
    },
    /// Waits until the guest answers, and prints its boot id.
    Wait {
        /// The guest's TCP address.
        #[arg(long)]
        tcp: SocketAddr,
        /// Longest wait, in seconds.
        #[arg(long, default_value_t = 60)]
        timeout_s: u64,
    },
    /// Sends the guest one request and prints its answer; fails if that is an error.
    Say {
        /// The guest's TCP address.
        #[arg(long)]
        tcp: SocketAddr,
        /// Longest wait for a connection, and then for the answer, in seconds.
        #[arg(long, default_value_t = 60)]
        timeout_s: u64,
        /// The request, e.g. DIRTY 64 20.
        #[arg(required = true)]
        words: Vec<String>,
    },
    /// Runs a shell command in the guest as root, prints its output and exits with its exit code.
    Run {
        /// The guest's TCP address.
        #[arg(long)]
        tcp: SocketAddr,
        /// Longest wait for the command's end, in seconds.
        #[arg(long, default_value_t = 600)]
        timeout_s: u64,
        /// The command, e.g. uname -a; its arguments are joined with spaces.
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<String>,
    },
    /// Prints one value of the JSON object on standard input, e.g. report.rounds.
    Field {
        /// The dot-separated path to the value.
        path: String,
    },
    /// Prints the JSON summary line of a demo chapter.
    Summarize {
        /// The part of the demo that the reports were measured in.
        #[arg(value_parser = ["migrate", "lockstep"])]
        chapter: String,
        /// File with the output of `blackout`.
        #[arg(long)]
        blackout: PathBuf,
        /// File with the output of `ledger`.
        #[arg(long)]
        ledger: PathBuf,
        /// File with the output of `owners`.
        #[arg(long)]
        owners: PathBuf,
        /// Name prefix of the windows that are migrations.
        #[arg(long, default_value = "move-")]
        prefix: String,
        /// For `lockstep`: the JSON log of a node's daemon, with pollux::output_commit=trace; once for every node.
        #[arg(long = "log", value_name = "FILE", required_if_eq("chapter", "lockstep"))]
        logs: Vec<PathBuf>,
        /// For `lockstep`: the guest regained a secondary each time.
        #[arg(long, action = clap::ArgAction::Set, default_value_t = false)]
        reprotected: bool,
    },
}

fn main() -> ExitCode {
    run(ProbeCliArgs::parse().command).unwrap_or_else(|error| {
        eprintln!("pollux-probe: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(command: ProbeSubcommand) -> Result<ExitCode> {
    let done = match command {
        ProbeSubcommand::Run { tcp, timeout_s, words } => {
            return run_in_guest(tcp, Duration::from_secs(timeout_s), &words.join(" "));
        }
        ProbeSubcommand::Blackout { udp, interval_us } => {
            let blackout = BlackoutProbe::start(udp, Duration::from_micros(interval_us));
            measure(blackout.with_context(|| format!("cannot send datagrams to {udp}"))?)
        }
        ProbeSubcommand::Ledger { tcp, connections, rate, patience_s } => {
            measure(AckLedgerProbe::start(AckLedgerOptions {
                target: tcp,
                connections: connections.into(),
                requests_per_second: rate,
                timeout: Duration::from_secs(patience_s),
            }))
        }
        ProbeSubcommand::Registers { tcp, clients, rate, patience_s } => {
            measure(LinearizabilityProbe::start(LinearizabilityOptions {
                target: tcp,
                clients: clients.into(),
                requests_per_second: rate,
                timeout: Duration::from_secs(patience_s),
                since: Instant::now(),
            }))
        }
        ProbeSubcommand::Owners { nodes, tap_prefix, interval_us } => {
            measure(SplitBrainSampler::start(&nodes, &tap_prefix, Duration::from_micros(interval_us))?)
        }
        ProbeSubcommand::Wait { tcp, timeout_s } => wait_for_boot(tcp, timeout_s),
        ProbeSubcommand::Say { tcp, timeout_s, words } => {
            send_request(tcp, Duration::from_secs(timeout_s), &words.join(" "))
        }
        ProbeSubcommand::Field { path } => field(&path),
        ProbeSubcommand::Summarize { chapter, blackout, ledger, owners, prefix, logs, reprotected } => {
            let blackout = demo_summary::read(&blackout)?;
            let ledger = demo_summary::read(&ledger)?;
            let owners = demo_summary::read(&owners)?;
            let line = if chapter == "lockstep" {
                let early = count_early_frames(&logs)?;
                let summary =
                    LockstepDemoSummary::from_reports(&blackout, &ledger, &owners, &prefix, early, reprotected)?;
                serde_json::to_string(&summary)?
            } else {
                serde_json::to_string(&MigrationDemoSummary::from_reports(&blackout, &ledger, &owners, &prefix)?)?
            };
            println!("{line}");
            Ok(())
        }
    };
    done.map(|()| ExitCode::SUCCESS)
}

fn measure(instrument: impl pollux_probe::instrument_interface::ProbeInstrument) -> Result<()> {
    run_interactive(instrument, io::stdin().lock(), io::stdout().lock())
}

fn wait_for_boot(tcp: SocketAddr, timeout_s: u64) -> Result<()> {
    let hello = GuestProbeConnection::wait(tcp, Duration::from_secs(timeout_s));
    let hello = hello.with_context(|| format!("no guest answered at {tcp} within {timeout_s} s"))?;
    println!("{}", hello.boot);
    Ok(())
}

fn count_early_frames(log_files: &[PathBuf]) -> Result<u64> {
    let logs = log_files.iter().map(fs::read_to_string).collect::<Result<Vec<_>, _>>().context("cannot read a log")?;
    early_frames(logs.iter().map(String::as_str))
}

fn parse_node(text: &str) -> Result<SplitBrainWatchedNode> {
    let (node, netns) = text.split_once('=').context("expected NODE=PATH, e.g. n1=/run/netns/plx-demo-n1")?;
    Ok(SplitBrainWatchedNode { node: node.to_owned(), netns: netns.into() })
}

fn send_request(tcp: SocketAddr, timeout: Duration, request: &str) -> Result<()> {
    let response = GuestProbeConnection::connect_retrying(tcp, timeout).and_then(|mut guest| guest.request(request));
    let response = response.with_context(|| format!("the guest at {tcp} did not answer {request}"))?;
    if let Some(reason) = response.strip_prefix("ERR ") {
        bail!("the guest at {tcp} refused {request}: {reason}");
    }
    println!("{response}");
    Ok(())
}

fn run_in_guest(tcp: SocketAddr, timeout: Duration, command: &str) -> Result<ExitCode> {
    let ran = GuestProbeConnection::connect(tcp, timeout).and_then(|mut guest| guest.run(command));
    let ran = ran.with_context(|| format!("the outcome of {command} in the guest at {tcp} is unknown"))?;
    print!("{}", ran.output);
    Ok(ran.code.try_into().map_or(ExitCode::FAILURE, |code: u8| code.into()))
}

fn field(path: &str) -> Result<()> {
    let mut text = String::new();
    io::stdin().read_to_string(&mut text).context("cannot read standard input")?;
    let object: serde_json::Value = serde_json::from_str(&text).context("standard input is not JSON")?;
    let pointer = format!("/{}", path.replace('.', "/"));
    let value = object.pointer(&pointer).with_context(|| format!("there is no {path} in {}", text.trim()))?;
    // Text without its quotes; everything else as JSON writes it.
    println!("{}", value.as_str().map_or_else(|| value.to_string(), str::to_owned));
    Ok(())
}
