//! `pollux node check --peer`: shows the measurements of two nodes.

use std::time::Duration;

use pollux_api::{CheckState, HostMeasurement, LinkMeasurement, PeerCheckView, SyncMeasurement};

use crate::{
    CliContext,
    exit::{CliError, CliExit},
    output::{OutputFormat, note, show, table},
    suggest,
};

pub(super) async fn run(context: &CliContext, peer: &str) -> Result<(), CliError> {
    let client = &context.client;
    suggest::or_similar_node(client, peer, client.node(peer).await).await?;
    let mut checking = std::pin::pin!(client.check_peer(peer));
    // A refusal comes at once, and needs no such note.
    let view = match tokio::time::timeout(Duration::from_millis(500), &mut checking).await {
        Ok(checked) => checked?,
        Err(_) => {
            if context.format == OutputFormat::Table {
                note(&format!("measuring; this fills each link to {peer} for 2 s in each direction"));
            }
            checking.await?
        }
    };
    show(context.format, &view, text)?;

    let impossible = view.findings.iter().filter(|finding| finding.state == CheckState::Missing);
    let impossible: Vec<&str> = impossible.map(|finding| finding.what.as_str()).collect();
    if impossible.is_empty() {
        return Ok(());
    }
    Err(CliError::new(CliExit::Conflict, format!("not possible with {peer}: {}", impossible.join(", "))))
}

fn ms(us: u64) -> String {
    format!("{:.2} ms", Duration::from_micros(us).as_secs_f64() * 1e3)
}

fn link_row(link: &LinkMeasurement) -> [String; 7] {
    let traffic: Vec<String> = link.traffic.iter().map(|traffic| format!("{traffic:?}").to_lowercase()).collect();
    let direction = format!("{} to {}", link.from, link.to);
    if link.failed_over {
        let none = || "-".to_owned();
        return [link.link.to_string(), direction, "NOT USED".to_owned(), none(), none(), none(), traffic.join(", ")];
    }

    let limit = if link.bandwidth_limited { " (--bulk-bandwidth)" } else { "" };
    [
        link.link.to_string(),
        direction,
        format!("{} Mbit/s{limit}", link.bytes_per_s / 125_000),
        format!("{} (max {})", ms(link.round_trip_us), ms(link.round_trip_max_us)),
        link.mtu.map_or_else(|| "-".to_owned(), |mtu| mtu.to_string()),
        link.datagram_bytes.to_string(),
        traffic.join(", "),
    ]
}

fn host_rows(host: &HostMeasurement) -> Vec<[String; 3]> {
    let row = |what: String, us: Option<u64>| [host.node.clone(), what, us.map_or_else(|| "-".to_owned(), ms)];
    let pool_row = |pool: &SyncMeasurement| row(format!("sync of pool {}", pool.name), pool.sync_us);
    let mut rows = vec![row("sync of the Raft log".to_owned(), host.log.sync_us)];
    rows.extend(host.pools.iter().map(pool_row));
    rows.push(row("scan of 1 GiB for dirty pages".to_owned(), host.scan_us_per_gib));
    rows
}

fn text(view: &PeerCheckView) -> String {
    let header = ["LINK", "DIRECTION", "THROUGHPUT", "ROUND TRIP", "MTU", "DATAGRAM", "TRAFFIC"];
    let mut text = table(header, &[], view.links.iter().map(link_row));
    text += "\n";
    text += &table(["NODE", "WHAT", "TIME"], &[], view.hosts.iter().flat_map(host_rows));
    text += "\n";
    for finding in &view.findings {
        let state = match finding.state {
            CheckState::Ok => "",
            CheckState::Optional => "warning: ",
            CheckState::Missing => "impossible: ",
        };
        text += &format!("{state}{}: {}\n", finding.what, finding.found);
        if !finding.todo.is_empty() {
            text += &format!("  to do: {}\n", finding.todo);
        }
    }
    text
}
