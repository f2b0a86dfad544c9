//! `pollux guard`: the guards of all NICs, and the IP addresses that are reserved.

use clap::{Args, Subcommand, ValueEnum};
use pollux_api::{DecideGuards, GuardMode, GuardView, ReservedIps};
use pollux_display::guard::describe_drop;

use crate::{
    CliContext,
    exit::CliError,
    output::{list, now_ms, show},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux guard show
  pollux guard decide on                           # after an upgrade
  pollux guard reserve br0,vlan=20 192.0.2.1       # the gateway

The guard of a NIC drops the frames in which its guest poses as another machine, a DHCP server or a router. \
`pollux vm nic set` allows exceptions.";

/// Commands for all guards.
#[derive(Debug, Subcommand)]
pub(crate) enum GuardSubcommand {
    /// Show the undecided guards, the frames that guards drop or would drop, and the reserved addresses.
    Show,
    /// Turn every guard that only counts on or off.
    Decide {
        /// The mode for these guards.
        #[arg(value_enum, value_name = "on|off")]
        mode: Decision,
        /// Turn them on although running guests send frames that will be dropped.
        #[arg(long)]
        force: bool,
    },
    /// Reserve IP addresses, so that only NICs that declare them can use them.
    Reserve(ReservedIpsArgs),
    /// Release reserved IP addresses.
    Release(ReservedIpsArgs),
}

/// The modes from which a user chooses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Decision {
    /// Drop forbidden frames.
    On,
    /// Let all frames pass.
    Off,
}

/// Arguments of `guard reserve` and `guard release`.
#[derive(Debug, Args)]
pub(crate) struct ReservedIpsArgs {
    /// The network.
    #[arg(value_name = "BRIDGE[,vlan=ID]")]
    network: String,
    /// Addresses, or prefixes such as 192.0.2.0/28.
    #[arg(value_name = "ADDRESS", required = true, value_delimiter = ',')]
    ips: Vec<String>,
}

pub(crate) async fn run(context: &CliContext, verb: GuardSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    let view = match verb {
        GuardSubcommand::Show => client.guard().await?,
        GuardSubcommand::Decide { mode, force } => {
            let guard = if mode == Decision::On { GuardMode::On } else { GuardMode::Off };
            client.decide_guards(&DecideGuards { guard, force }).await?
        }
        GuardSubcommand::Reserve(ReservedIpsArgs { network, ips }) => {
            client.reserve_ips(&ReservedIps { network, ips }).await?
        }
        GuardSubcommand::Release(ReservedIpsArgs { network, ips }) => {
            client.release_ips(&ReservedIps { network, ips }).await?
        }
    };
    show(context.format, &view, |view| text(view, now_ms()))
}

fn text(view: &GuardView, now: u64) -> String {
    let undecided = if view.undecided.is_empty() { "none".to_owned() } else { view.undecided.join(", ") };
    let mut rows = vec![("undecided", undecided)];
    for ReservedIps { network, ips } in &view.reserved {
        rows.push(("reserved", format!("{} on {network}", ips.join(", "))));
    }

    let mut text = list(rows);
    for drop in &view.drops {
        text.push_str(&format!("\nVM {}: {}\n  to do: {}\n", drop.vm, describe_drop(drop, now), drop.todo));
    }
    text
}
