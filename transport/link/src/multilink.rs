//! Several network links below one QUIC endpoint (ADR 0047).
//!
//! Each connection has a *home link*, chosen by its purpose when it is dialled, and its datagrams travel there
//! unchanged. When that link fails, they travel over another with a one-byte prefix that names the home link. QUIC sees
//! the same peer address throughout, so no connection, stream or session ends.
//!
//! ```text
//!   path_health   pure: which links to one peer work, and when to probe them
//!   routes        the peers' addresses, and those that QUIC sees
//!   datagrams     the formats of tunnelled datagrams and probes
//!   port          one UDP port, with a socket for each link
//!   router        chooses links, and probes them
//!   socket        the socket that QUIC uses
//! ```

mod datagrams;
mod path_health;
mod port;
mod router;
mod routes;
mod socket;

pub(crate) use port::LocalPort;
pub(crate) use router::LinkRouter;
pub use routes::NodeAddresses;
pub(crate) use socket::MultiLinkSocket;
