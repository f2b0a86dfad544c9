//! Queries a guest's multicast groups after a migration.
//!
//! A bridge or switch with IGMP or MLD snooping forwards a group only to ports where it has seen a member. It has seen
//! none on the new port, and the guest, unaware of the migration, reports nothing until the querier's next general
//! query: up to two minutes. Until then its IPv6 address is unreachable, because neighbour discovery uses multicast. So
//! the guest alone gets a general query immediately, and its reports update every switch on the path.
//!
//! RFC 3376 (IGMPv3) and RFC 3810 (MLDv2), sections 4.1 and 5.1.

use std::net::Ipv6Addr;

use pollux_wire::id::MacAddr;

/// Number of VLANs of a trunk in which the guest is asked. More queries would crowd out the frames that wait for it.
pub(crate) const QUERIED_VLANS_MAX: usize = 32;
/// Longest time that the guest may take for its answer, in milliseconds.
const MAX_RESPONSE_MS: u16 = 100;
/// Robustness variable and query interval: the defaults of both protocols.
const ROBUSTNESS: u8 = 2;
const INTERVAL_S: u8 = 125;

/// A general query for each of IPv4 and IPv6, from `from`.
pub(crate) fn queries(from: MacAddr) -> [Vec<u8>; 2] {
    [igmp(from), mld(from)]
}

fn igmp(from: MacAddr) -> Vec<u8> {
    // In tenths of a second.
    let max_response = u8::try_from(MAX_RESPONSE_MS / 100).unwrap_or(1);
    let mut message = [&[0x11, max_response, 0, 0][..], &[0; 4], &[ROBUSTNESS, INTERVAL_S, 0, 0]].concat();
    let sum = checksum(&message);
    message[2..4].copy_from_slice(&sum);

    // With the Router Alert option, and source 0.0.0.0 like a querier without an address.
    let mut header =
        [&[0x46, 0xc0, 0, 36][..], &[0; 4], &[1, 2, 0, 0], &[0; 4], &[224, 0, 0, 1], &[0x94, 4, 0, 0]].concat();
    let sum = checksum(&header);
    header[10..12].copy_from_slice(&sum);
    [&[0x01, 0, 0x5e, 0, 0, 1][..], &from.0, &[0x08, 0], &header, &message].concat()
}

fn mld(from: MacAddr) -> Vec<u8> {
    // Only queries from a link-local address are answered. This one is derived from the MAC (modified EUI-64).
    let mac = from.0;
    let source = [0xfe, 0x80, 0, 0, 0, 0, 0, 0, mac[0] ^ 2, mac[1], mac[2], 0xff, 0xfe, mac[3], mac[4], mac[5]];
    let all_nodes = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1).octets();

    let max_response = MAX_RESPONSE_MS.to_be_bytes();
    let mut message = [&[130, 0, 0, 0][..], &max_response, &[0, 0], &[0; 16], &[ROBUSTNESS, INTERVAL_S, 0, 0]].concat();
    let length = u8::try_from(message.len()).unwrap_or_default();
    // The checksum of ICMPv6 (protocol 58) also covers a pseudo-header.
    let sum = checksum(&[&source[..], &all_nodes, &[0, 0, 0, length], &[0, 0, 0, 58], &message].concat());
    message[2..4].copy_from_slice(&sum);

    // A hop-by-hop header with the Router Alert option, which MLD requires.
    let options = [58, 0, 5, 2, 0, 0, 1, 0];
    let header = [0x60, 0, 0, 0, 0, 8 + length, 0, 1];
    [&[0x33, 0x33, 0, 0, 0, 1][..], &from.0, &[0x86, 0xdd], &header, &source, &all_nodes, &options, &message].concat()
}

/// The checksum of RFC 1071 over an even number of bytes.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let mut sum: u32 = bytes.as_chunks::<2>().0.iter().map(|pair| u32::from(u16::from_be_bytes(*pair))).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    (!u16::try_from(sum).unwrap_or_default()).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_have_valid_lengths_and_checksums() {
        let [igmp, mld] = queries(MacAddr([0xfe, 0x70, 0x78, 1, 2, 3]));

        assert_eq!((igmp.len(), mld.len()), (14 + 36, 14 + 40 + 36));
        assert_eq!(usize::from(u16::from_be_bytes([igmp[16], igmp[17]])), igmp.len() - 14);
        assert_eq!(usize::from(u16::from_be_bytes([mld[18], mld[19]])), mld.len() - 14 - 40);
        // A sum over everything, itself included, is zero.
        assert_eq!(checksum(&igmp[14..38]), [0, 0]);
        assert_eq!(checksum(&igmp[38..]), [0, 0]);
        let addresses = &mld[22..54];
        let message = &mld[62..];
        assert_eq!(checksum(&[addresses, &[0, 0, 0, 28, 0, 0, 0, 58], message].concat()), [0, 0]);
    }
}
