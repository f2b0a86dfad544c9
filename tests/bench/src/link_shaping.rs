//! Shapes the lab's links to resemble real ones: a rate limit, or jumbo frames.

use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_lab::{Lab, LabNamespaceHost};

/// Rate and MTU of the links between the nodes.
#[derive(Debug, Clone, Copy, Args)]
pub struct LinkShaping {
    /// Rate limit of the links between the nodes, in Mbit/s per direction [default: 1000 for the Debian guest in
    /// `migrate` and `storage-move`; else unlimited].
    #[arg(long, value_parser = clap::value_parser!(u32).range(10..=100_000))]
    link_mbit: Option<u32>,
    /// MTU of those links, in bytes [default: 1500].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1_500..=9_000))]
    link_mtu: Option<u32>,
}

impl LinkShaping {
    /// Links of this rate, with the standard MTU.
    #[must_use]
    pub fn limited_to(mbit: u32) -> Self {
        Self { link_mbit: Some(mbit), link_mtu: None }
    }

    /// The same, with this rate unless it has one.
    #[must_use]
    pub fn or_limited_to(self, mbit: u32) -> Self {
        Self { link_mbit: self.link_mbit.or(Some(mbit)), ..self }
    }

    /// Shapes the links of these nodes. An existing connection between daemons keeps its datagram size.
    ///
    /// # Errors
    /// The kernel refuses, or `tc` is missing.
    pub fn apply(self, lab: &Lab, nodes: &[&LabNamespaceHost]) -> Result<()> {
        for node in nodes {
            let queue = match self.link_mbit {
                // The burst is about a millisecond of NIC traffic. Packets that queue too long are dropped, as by a
                // switch.
                Some(mbit) => format!("tbf rate {mbit}mbit burst 256k latency 20ms"),
                None => "noqueue".to_owned(),
            };
            configure(node, &format!("tc qdisc replace dev cluster0 root {queue}"))?;
            if let Some(mtu) = self.link_mtu {
                let switch = lab.switch_namespace();
                configure(node, &format!("ip -n {switch} link set cluster-{} mtu {mtu}", node.name()))?;
                configure(node, &format!("ip link set cluster0 mtu {mtu}"))?;
            }
        }
        Ok(())
    }
}

fn configure(node: &LabNamespaceHost, command: &str) -> Result<()> {
    let args: Vec<&str> = command.split(' ').collect();
    let output = node.exec(&args).with_context(|| format!("there is no `{}`; install iproute2", args[0]))?;
    ensure!(output.code == Some(0), "cannot configure the link of {}: {}", node.name(), output.stderr.trim());
    Ok(())
}
