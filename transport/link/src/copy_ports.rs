//! The UDP ports from which copies are sent. A bond, a switch and the receiver's NIC choose a member, a path and a
//! queue by the ports of a flow, so copies from the node's own port would all share one.
//!
//! Each port is a QUIC endpoint that only dials. It is opened when it is first needed, on a port that the kernel picks.

use std::{
    io,
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering},
};

use parking_lot::Mutex;

use crate::lane::COPY_CONNECTIONS;

/// A QUIC endpoint from which connections are dialled.
#[derive(Debug, Clone)]
pub(crate) struct SourcePort {
    pub(crate) quinn: quinn::Endpoint,
    pub(crate) local: SocketAddr,
}

#[derive(Debug, Default)]
pub(crate) struct CopyPorts {
    is_allowed: AtomicBool,
    ports: Mutex<[Option<SourcePort>; COPY_CONNECTIONS as usize]>,
}

impl CopyPorts {
    pub(crate) fn allow(&self) {
        self.is_allowed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_allowed(&self) -> bool {
        self.is_allowed.load(Ordering::Relaxed)
    }

    /// The port with this number. `None` if it cannot be opened: the copy then uses the node's own.
    pub(crate) fn get_or_open(&self, number: u8, open: impl FnOnce() -> io::Result<SourcePort>) -> Option<SourcePort> {
        let mut ports = self.ports.lock();
        let port = ports.get_mut(usize::from(number))?;
        if port.is_none() {
            *port = open().inspect_err(|error| tracing::warn!(%error, "cannot open a UDP port for copies")).ok();
        }
        port.clone()
    }

    /// Takes all open ports, to close them.
    pub(crate) fn take(&self) -> Vec<quinn::Endpoint> {
        self.ports.lock().iter_mut().filter_map(Option::take).map(|port| port.quinn).collect()
    }
}
