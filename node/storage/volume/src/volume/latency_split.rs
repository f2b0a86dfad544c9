//! Charges the latency of each guest request to the replica that answered last, which is the one that held it up. Pure.

use std::time::Duration;

/// The replica whose reply is being handled.
#[derive(Debug, Clone, Copy)]
pub(super) enum Responder {
    Local,
    Remote {
        /// The time that the request and its reply spent on the link.
        link_time: Duration,
    },
}

/// The time for which a guest's requests have waited for other hosts. The rest of their latency is the local disk's.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RemoteLatency {
    pub(crate) replica: Duration,
    pub(crate) link: Duration,
}

impl RemoteLatency {
    /// Adds a request that has completed. Without a `responder`, it has waited until a replica left the in-sync set.
    pub(super) fn charge(&mut self, latency: Duration, responder: Option<Responder>) {
        let link_time = match responder {
            Some(Responder::Local) => return,
            Some(Responder::Remote { link_time }) => link_time.min(latency),
            None => Duration::ZERO,
        };
        self.link += link_time;
        self.replica += latency.saturating_sub(link_time);
    }
}
