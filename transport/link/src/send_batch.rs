//! Datagrams that wait to be sent by one system call (generic segmentation offload). Pure.

use std::{io, net::SocketAddr};

use quinn::udp::{EcnCodepoint, Transmit};

/// The kernel takes 65,507 bytes per call, and the tunnel over another link adds one for each datagram.
const BYTES_MAX: usize = 65_000;

/// What all datagrams of a batch have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BatchHeader {
    destination: SocketAddr,
    ecn: Option<EcnCodepoint>,
    /// Only the last datagram may be shorter.
    datagram_bytes: usize,
}

impl BatchHeader {
    /// `None` for a single datagram. It may be a probe of the MTU, whose refusal must not affect others.
    fn of(transmit: &Transmit<'_>) -> Option<Self> {
        Some(Self { destination: transmit.destination, ecn: transmit.ecn, datagram_bytes: transmit.segment_size? })
    }
}

#[derive(Debug, Default)]
pub(crate) struct SendBatch {
    /// `None` while it is empty.
    header: Option<BatchHeader>,
    contents: Vec<u8>,
}

impl SendBatch {
    /// True if it has datagrams, and others could follow them.
    pub(crate) fn is_open(&self) -> bool {
        self.header.is_some_and(|header| self.contents.len().is_multiple_of(header.datagram_bytes))
    }

    /// Adds `transmit`, or sends it. Whatever it cannot join is sent first, so datagrams keep their order.
    ///
    /// # Errors
    /// That of `send`. `transmit` was then neither added nor sent.
    pub(crate) fn push(
        &mut self,
        transmit: &Transmit<'_>,
        datagrams_max: usize,
        mut send: impl FnMut(&Transmit<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(header) = BatchHeader::of(transmit) else {
            self.flush(&mut send)?;
            return send(transmit);
        };

        let bytes_max = BYTES_MAX.min(datagrams_max.saturating_mul(header.datagram_bytes));
        let has_room = self.contents.len() + transmit.contents.len() <= bytes_max;
        if !(self.header == Some(header) && self.is_open() && has_room) {
            self.flush(send)?;
        }
        self.header = Some(header);
        self.contents.extend_from_slice(transmit.contents);
        Ok(())
    }

    /// Sends its datagrams, if it has any.
    ///
    /// # Errors
    /// That of `send`. The datagrams are kept if the socket is full, and otherwise lost.
    pub(crate) fn flush(&mut self, send: impl FnOnce(&Transmit<'_>) -> io::Result<()>) -> io::Result<()> {
        let Some(BatchHeader { destination, ecn, datagram_bytes }) = self.header else { return Ok(()) };
        let segment_size = Some(datagram_bytes);
        let result = send(&Transmit { destination, ecn, contents: &self.contents, segment_size, src_ip: None });
        if !result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.header = None;
            self.contents.clear();
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    const DATAGRAMS_MAX: usize = 64;

    fn transmit(port: u16, contents: &[u8], segment_size: Option<usize>) -> Transmit<'_> {
        Transmit { destination: ([127, 0, 0, 1], port).into(), ecn: None, contents, segment_size, src_ip: None }
    }

    /// Splits a transmit as the kernel does.
    fn datagrams(transmit: &Transmit<'_>) -> Vec<(SocketAddr, Vec<u8>)> {
        let pieces = transmit.contents.chunks(transmit.segment_size.unwrap_or(transmit.contents.len()));
        pieces.map(|piece| (transmit.destination, piece.to_vec())).collect()
    }

    #[test]
    fn four_of_quinns_transmits_take_one_call() {
        let mut batch = SendBatch::default();
        let mut calls = Vec::new();
        for _ in 0..9 {
            let send = |sent: &Transmit<'_>| {
                calls.push(datagrams(sent).len());
                Ok(())
            };
            batch.push(&transmit(1, &[0; 14_520], Some(1_452)), DATAGRAMS_MAX, send).unwrap();
        }
        assert_eq!(calls, [40, 40]);
    }

    #[test]
    fn every_datagram_is_sent_once_and_in_order_through_a_socket_that_is_often_full() {
        let mut random = StdRng::seed_from_u64(1);
        let mut socket_random = StdRng::seed_from_u64(2);
        let mut batch = SendBatch::default();
        let mut expected = Vec::new();
        let mut sent = Vec::new();
        let mut send = |call: &Transmit<'_>| {
            if socket_random.random_bool(0.3) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            assert!(call.contents.len() <= BYTES_MAX && datagrams(call).len() <= DATAGRAMS_MAX);
            sent.extend(datagrams(call));
            Ok(())
        };

        for size in [40, 1_452, 6_500] {
            for number in 0..=u8::MAX {
                // Most transmits are full and go to one peer, as in a copy.
                let port = 1 + u16::from(random.random_bool(0.05));
                let bytes = if random.random_bool(0.9) { 10 * size } else { random.random_range(1..2 * size) };
                let contents = vec![number; bytes];
                let next = transmit(port, &contents, (bytes > size).then_some(size));
                expected.extend(datagrams(&next));
                while batch.push(&next, DATAGRAMS_MAX, &mut send).is_err() {}
            }
        }
        while batch.flush(&mut send).is_err() {}

        assert!(sent == expected);
    }
}
