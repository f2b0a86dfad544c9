//! QUIC parameters: timeouts, windows and limits, each with its rationale.

use std::{sync::Arc, time::Duration};

use aws_lc_rs::hmac;
use quinn::{AckFrequencyConfig, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};

use crate::{
    certificate::sha256,
    congestion::{CongestionControllerFactory, EndpointCongestion, MTU_MAX},
    connection_id::QuicConnectionIdGenerator,
    endpoint_counters::AtomicCounters,
    identity::NodeTlsIdentity,
    lane::{COPY_CONNECTIONS, Lane},
    service_trait::TrafficClass,
    stream_allowance,
    tls::{TlsConfigBuildError, TlsConfigs},
};

/// Idle timeout of a consensus connection. A killed peer sends nothing, so this limits how long calls go to a dead one;
/// ten missed keep-alives are enough not to mistake a busy host for a dead one.
pub const CONSENSUS_IDLE: Duration = Duration::from_secs(2);
/// The same for bulk connections, which their own load may starve for a moment, and which cost more to set up again.
pub const BULK_IDLE: Duration = Duration::from_secs(5);
/// Keep-alive interval of a consensus connection.
pub const CONSENSUS_KEEP_ALIVE: Duration = Duration::from_millis(200);
/// Keep-alive interval of a bulk connection.
pub const BULK_KEEP_ALIVE: Duration = Duration::from_millis(500);
/// Maximum time for an attempt to open a consensus connection.
pub const CONSENSUS_DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for an attempt to open a bulk connection.
pub const BULK_DIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Initial estimate of the round trip time. Nodes are close to each other; with QUIC's default of 333 ms, the loss of
/// the first datagram would cost a second.
const INITIAL_RTT: Duration = Duration::from_millis(30);
/// Window of one stream, in bytes: it fills a gigabit link with a delay of 100 ms.
const STREAM_WINDOW_BYTES: u32 = 16 << 20;
/// Window of one connection, in bytes: enough for four full streams.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// Maximum amount of data that was written to one connection and not acknowledged, in bytes. Less than the receiver
/// would accept: data here has left the sender's own rate limit, and can no longer be prioritised. The
/// connections for copies divide it among themselves.
const SEND_WINDOW_BYTES: u64 = 16 << 20;
/// Number of unacknowledged packets that triggers a separate acknowledgement. With QUIC's default of one, each block
/// sent to a replica would be acknowledged by a datagram of its own just before the answer that could carry the
/// acknowledgement, and a stream would need half as many datagrams again. Below the number of packets that a new
/// connection may send (ten), which would otherwise have to wait.
const ACK_THRESHOLD: u32 = 8;
/// Maximum delay of an acknowledgement: the resolution of quinn's timers.
const ACK_DELAY: Duration = Duration::from_millis(1);
/// A copy's packet counts as lost when this many later ones have arrived, or after this many round trips. With QUIC's 3
/// and 9/8, a bond that reorders packets would cost nine tenths of the speed. Nobody waits for a single packet of a copy.
const COPY_REORDERING_PACKETS: u32 = 1024;
const COPY_REORDERING_ROUND_TRIPS: f32 = 2.0;
/// Interval at which a connection for copies tries larger datagrams again. Quinn takes a burst of losses for a smaller
/// MTU, and would keep to 1,200 bytes for a minute.
const COPY_MTU_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of incoming connections that are not accepted yet.
const INCOMING_MAX: usize = 256;

/// Maximum duration of a dial.
pub(crate) const fn dial_timeout(class: TrafficClass) -> Duration {
    match class {
        TrafficClass::Consensus => CONSENSUS_DIAL_TIMEOUT,
        TrafficClass::Bulk => BULK_DIAL_TIMEOUT,
    }
}

/// The smaller of both sides' idle timeouts applies, so the dialling side determines it by its class.
fn transport(
    endpoint: Arc<EndpointCongestion>,
    lane: Lane,
    idle: Duration,
    keep_alive: Option<Duration>,
    streams_max: usize,
) -> TransportConfig {
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(MTU_MAX);
    let streams_max = u32::try_from(streams_max).unwrap_or(u32::MAX);
    let idle_ms = u32::try_from(idle.as_millis()).unwrap_or(u32::MAX);
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(ACK_THRESHOLD.into()).max_ack_delay(Some(ACK_DELAY));

    let mut config = TransportConfig::default();
    config
        .ack_frequency_config(Some(acks))
        .max_concurrent_bidi_streams(streams_max.into())
        .max_concurrent_uni_streams(0_u32.into())
        .datagram_receive_buffer_size(None)
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(idle_ms))))
        .keep_alive_interval(keep_alive)
        .initial_rtt(INITIAL_RTT)
        .stream_receive_window(STREAM_WINDOW_BYTES.into())
        .receive_window(CONNECTION_WINDOW_BYTES.into())
        .send_window(SEND_WINDOW_BYTES)
        .mtu_discovery_config(Some(mtu.clone()))
        .congestion_controller_factory(Arc::new(CongestionControllerFactory { endpoint, lane }));
    if matches!(lane, Lane::Copy(_)) {
        mtu.interval(COPY_MTU_INTERVAL).black_hole_cooldown(COPY_MTU_INTERVAL);
        config
            .send_window(SEND_WINDOW_BYTES / u64::from(COPY_CONNECTIONS))
            .packet_threshold(COPY_REORDERING_PACKETS)
            .time_threshold(COPY_REORDERING_ROUND_TRIPS)
            .mtu_discovery_config(Some(mtu));
    }
    config
}

/// The transport of a dialling side. It accepts no streams from the other side, since each side dials for itself.
pub(crate) fn client(endpoint: Arc<EndpointCongestion>, class: TrafficClass, lane: Lane) -> Arc<TransportConfig> {
    let (idle, keep_alive) = match class {
        TrafficClass::Consensus => (CONSENSUS_IDLE, CONSENSUS_KEEP_ALIVE),
        TrafficClass::Bulk => (BULK_IDLE, BULK_KEEP_ALIVE),
    };
    Arc::new(transport(endpoint, lane, idle, Some(keep_alive), 0))
}

/// The configuration for incoming connections.
pub(crate) fn server(
    tls: &TlsConfigs,
    endpoint: Arc<EndpointCongestion>,
) -> Result<quinn::ServerConfig, TlsConfigBuildError> {
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(tls.server()?));
    // Only the dialling side knows the lane.
    config
        .transport_config(Arc::new(transport(endpoint, Lane::Requests, BULK_IDLE, None, stream_allowance::INITIAL)))
        .max_incoming(INCOMING_MAX)
        // Nodes do not change their address during a connection.
        .migration(false);
    Ok(config)
}

/// The configuration of the endpoint itself. Reset key and connection ids are derived from the identity, so that a node
/// that restarted at its old address can tell its peers at once that their connections are gone, instead of leaving
/// them to their idle timeouts.
pub(crate) fn endpoint(identity: &NodeTlsIdentity, counters: Arc<AtomicCounters>, seed: Option<u64>) -> EndpointConfig {
    let key = identity.key().private_der();
    let derive_key = |purpose: &[u8]| sha256(&[purpose, key.secret_der()].concat());
    let mut config = plain_endpoint(&derive_key(b"pollux stateless reset"), seed);
    let cid_key = derive_key(b"pollux connection id");
    config.cid_generator(move || Box::new(QuicConnectionIdGenerator::new(&cid_key, counters.clone(), seed)));
    config
}

/// The configuration for a single outgoing connection without an identity.
pub(crate) fn plain_endpoint(reset_key: &[u8; 32], seed: Option<u64>) -> EndpointConfig {
    let mut config = EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, reset_key)));
    config
        .supported_versions(vec![crate::datagram_filter::QUIC_V1])
        // Only then does a datagram without the fixed bit certainly not belong to us.
        .grease_quic_bit(false)
        .rng_seed(seed.map(|seed| sha256(&seed.to_le_bytes())));
    if config.max_udp_payload_size(MTU_MAX).is_err() {
        unreachable!("the largest datagram is within what QUIC allows");
    }
    config
}
