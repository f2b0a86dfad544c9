//! Measures a link over the connections that real traffic uses, and serves a peer that does so.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use bytes::Bytes;
use futures::future::try_join_all;
use pollux_api::LinkMeasurement;
use pollux_link::{
    BandwidthBudget, PeerAddress, PeerLinkStreamError, PeerSessionOpenError, QuicEndpoint, QuicPathStats, RecvStream,
    SendStream,
};
use pollux_replication::micros;
use pollux_state::node::Node;
use pollux_wire::rpc_method_numbers::{LINK_DISCARD, LINK_ECHO};
use rustix::net::sockopt;
use tokio::time::{Instant, sleep, timeout};

/// Round trips are measured until one of these is reached.
const ROUND_TRIPS_MAX: usize = 100;
const ECHO_TIME: Duration = Duration::from_secs(1);
/// The time between them, in which the CPUs fall idle as they do between a guest's requests.
const ECHO_INTERVAL: Duration = Duration::from_millis(2);
/// The peer counts the data that arrives in this time.
const SEND_TIME: Duration = Duration::from_secs(2);
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for one link.
const LINK_TIMEOUT: Duration = Duration::from_secs(10);
/// Below that of real copies.
const PRIORITY: i32 = -20;

/// Nothing compresses these, so they cost as much as any data.
static CHUNK: [u8; 256 << 10] = [0; 256 << 10];

#[derive(Debug, thiserror::Error)]
pub(super) enum LinkProbeError {
    #[error(transparent)]
    Open(#[from] PeerSessionOpenError),
    #[error(transparent)]
    Stream(#[from] PeerLinkStreamError),
    #[error("it did not finish within {} s", LINK_TIMEOUT.as_secs())]
    Timeout,
}

/// Measures the link that `endpoint` prefers. The result names no traffic.
pub(super) async fn measure(
    endpoint: &QuicEndpoint,
    peer: &Node,
    bandwidth: &BandwidthBudget,
) -> Result<LinkMeasurement, LinkProbeError> {
    let to = PeerAddress { node: peer.id, address: peer.address };
    let link = endpoint.home_link(peer.id);
    let before = endpoint.copy_path_stats(peer.id);
    let rerouted_before = endpoint.rerouted_bytes(peer.id, link);
    let measuring = async { Ok((round_trips(endpoint, &to).await?, throughput(endpoint, &to, bandwidth).await?)) };
    let (round_trips, bytes_per_s) = timeout(LINK_TIMEOUT, measuring).await.unwrap_or(Err(LinkProbeError::Timeout))?;
    let after = endpoint.copy_path_stats(peer.id);

    let increase = |count: fn(&QuicPathStats) -> u64| {
        after.iter().map(count).sum::<u64>().saturating_sub(before.iter().map(count).sum())
    };
    let lost_permille = (increase(|path| path.lost_packets) * 1000).checked_div(increase(|path| path.sent_packets));
    let ports: BTreeSet<u16> = after.iter().map(|path| path.local_port).collect();
    let as_micros = |time: Option<&Duration>| time.copied().map_or(0, micros).into();
    Ok(LinkMeasurement {
        from: endpoint.identity().name().to_owned(),
        to: peer.name.clone(),
        link,
        traffic: Vec::new(),
        failed_over: endpoint.rerouted_bytes(peer.id, link).saturating_sub(rerouted_before) * 4
            > increase(|path| path.sent_bytes),
        ports: u8::try_from(ports.len()).unwrap_or(u8::MAX),
        bytes_per_s,
        bandwidth_limited: bandwidth.is_limited(),
        lost_permille: lost_permille.unwrap_or(0),
        round_trip_us: as_micros(round_trips.get(round_trips.len() / 2)),
        round_trip_max_us: as_micros(round_trips.last()),
        mtu: route_mtu(peer.links.get(&link).map_or(peer.address, |link| link.address)),
        datagram_bytes: after.iter().map(|path| path.mtu_bytes).max().unwrap_or(0),
    })
}

/// The times of some round trips, the shortest first.
async fn round_trips(endpoint: &QuicEndpoint, to: &PeerAddress) -> Result<Vec<Duration>, LinkProbeError> {
    let (mut send, mut recv) = endpoint.open_with_retry(to, LINK_ECHO, Bytes::new(), 0, OPEN_TIMEOUT).await?;
    let began = Instant::now();
    let mut times = Vec::new();
    while times.len() < ROUND_TRIPS_MAX && began.elapsed() < ECHO_TIME {
        let sent = Instant::now();
        send.write_all(&[0]).await?;
        recv.read_exact(&mut [0]).await?;
        times.push(sent.elapsed());
        sleep(ECHO_INTERVAL).await;
    }
    times.sort_unstable();
    Ok(times)
}

/// The bytes per second that the connections for copies deliver together.
async fn throughput(
    endpoint: &QuicEndpoint,
    to: &PeerAddress,
    bandwidth: &BandwidthBudget,
) -> Result<u64, LinkProbeError> {
    let streams = endpoint.open_copy_streams(to, LINK_DISCARD, Bytes::new(), PRIORITY, OPEN_TIMEOUT).await?;
    let rates = try_join_all(streams.into_iter().map(|(send, recv)| flood(send, recv, bandwidth))).await?;
    Ok(rates.into_iter().fold(0, u64::saturating_add))
}

/// Sends until the peer tells how many bytes per second arrive. Whatever is still on its way then is dropped.
async fn flood(mut send: SendStream, mut recv: RecvStream, bandwidth: &BandwidthBudget) -> Result<u64, LinkProbeError> {
    let sending = async {
        loop {
            // A full queue would drop packets, and delay guests.
            send.keep_link_queue_short();
            bandwidth.acquire(CHUNK.len() as u64).await;
            // The peer stops the stream when it has counted, and any other failure ends its reply as well.
            if send.send(Bytes::from_static(&CHUNK)).await.is_err() {
                return std::future::pending().await;
            }
        }
    };
    let mut rate = [0; 8];
    tokio::select! {
        replied = recv.read_exact(&mut rate) => replied?,
        () = sending => {}
    }
    Ok(u64::from_le_bytes(rate))
}

/// Asks the kernel, and sends nothing.
fn route_mtu(to: SocketAddr) -> Option<u32> {
    let socket = if to.is_ipv4() {
        UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))
    } else {
        UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))
    };
    let socket = socket.ok()?;
    socket.connect(to).ok()?;
    if to.is_ipv4() { sockopt::ip_mtu(&socket).ok() } else { sockopt::ipv6_mtu(&socket).ok() }
}

/// Returns what it receives. The peer reports any failure.
pub(crate) async fn serve_echo(mut send: SendStream, mut recv: RecvStream) {
    let _ = timeout(LINK_TIMEOUT, tokio::io::copy(&mut recv, &mut send)).await;
}

/// Drops what it receives for a while, and replies with its rate. The peer reports any failure.
pub(crate) async fn serve_discard(mut send: SendStream, mut recv: RecvStream) {
    let mut bytes = 0;
    let began = Instant::now();
    let discarding = async {
        while let Ok(Some(chunk)) = recv.read_chunk(CHUNK.len()).await {
            bytes += chunk.len() as u64;
            // A stream that always has data would keep the thread.
            tokio::task::coop::consume_budget().await;
        }
    };
    let _ = timeout(SEND_TIME, discarding).await;

    let bytes_per_s = bytes * 1_000_000 / u64::from(micros(began.elapsed())).max(1);
    let _ = timeout(LINK_TIMEOUT, send.write_all(&bytes_per_s.to_le_bytes())).await;
    let _ = send.finish();
}
