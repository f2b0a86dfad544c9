//! Cables between the nodes that are like real ones: slower than the lab's, or with larger frames.

use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_lab::{Host, Lab};

/// The speed and the frame size of the cables between the nodes.
#[derive(Debug, Clone, Copy, Args)]
pub struct Cables {
    /// The cables between the nodes carry so many 10^6 bits per second at most, in each direction [default: as many as they can].
    #[arg(long, value_parser = clap::value_parser!(u32).range(10..=100_000))]
    link_mbit: Option<u32>,
    /// They carry frames with so many bytes of payload [default: 1500].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1_500..=9_000))]
    link_mtu: Option<u32>,
}

impl Cables {
    /// Makes the cables of these nodes so. A connection between two daemons keeps the size of datagrams that it began with.
    ///
    /// # Errors
    /// The kernel refuses, or there is no `tc`.
    pub fn lay(self, lab: &Lab, nodes: &[&Host]) -> Result<()> {
        for node in nodes {
            if let Some(mbit) = self.link_mbit {
                let rate = format!("{mbit}mbit");
                // As much at once as leaves a card in a millisecond or so; what waits longer is dropped, as by a switch.
                change(node, &format!("tc qdisc add dev cluster0 root tbf rate {rate} burst 256k latency 20ms"))?;
            }
            if let Some(mtu) = self.link_mtu {
                change(node, &format!("ip -n {} link set cluster-{} mtu {mtu}", lab.switches(), node.name()))?;
                change(node, &format!("ip link set cluster0 mtu {mtu}"))?;
            }
        }
        Ok(())
    }
}

fn change(node: &Host, command: &str) -> Result<()> {
    let words: Vec<&str> = command.split(' ').collect();
    let done = node.exec(&words).with_context(|| format!("there is no `{}`; install iproute2", words[0]))?;
    ensure!(done.code == Some(0), "the cable of {} cannot be changed: {}", node.name(), done.stderr.trim());
    Ok(())
}
