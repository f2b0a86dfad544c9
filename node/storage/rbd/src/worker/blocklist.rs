//! Puts a client on Ceph's blocklist for good.

use jiff::{SignedDuration, Timestamp};
use pollux_gateway::ClientAddress;
use rustix::io::Errno;
use serde::Deserialize;

use crate::{
    error::{CephContext as _, RbdError},
    sys::CephConnection,
};

const YEAR_SECONDS: u32 = 365 * 86_400;
/// Ceph's default is an hour, after which the write of a hung host would land.
const BLOCKLIST_SECONDS: u32 = 10 * YEAR_SECONDS;
/// An existing entry must last at least this long.
const REMAINING_MIN: SignedDuration = SignedDuration::from_secs(YEAR_SECONDS as i64);

#[derive(Deserialize)]
struct BlocklistEntry {
    addr: String,
    until: String,
}

pub(super) fn add(connection: CephConnection, client: &ClientAddress) -> Result<(), RbdError> {
    // To Ceph, an address without a nonce stands for every client of its host.
    let nonce = client.0.rsplit_once('/').and_then(|(_, nonce)| nonce.parse::<u32>().ok());
    if nonce.is_none_or(|nonce| nonce == 0) {
        return Err(RbdError::ceph(
            &format!("blocklist {client}, which is not the address of one client"),
            Errno::INVAL,
        ));
    }
    connection.blocklist(&client.0, BLOCKLIST_SECONDS).context("blocklist the former gateway")?;

    // Ceph also reports success if it keeps an earlier entry. Removing that is not for a gateway, which might hang
    // first, and then remove the entry of its successor.
    let listed = connection.monitor_command(c"{\"prefix\": \"osd blocklist ls\", \"format\": \"json\"}");
    let until = listed.and_then(|listed| expiry(&listed, client).ok_or(Errno::BADMSG));
    let until = until.context("find the former gateway on the blocklist")?;
    if until < Timestamp::now() + REMAINING_MIN {
        return Err(RbdError::ShortBlocklisting { client: client.clone(), until: format!("{until:.0}") });
    }
    Ok(())
}

fn expiry(listed: &[u8], client: &ClientAddress) -> Option<Timestamp> {
    // A second array follows, with the ranges of addresses.
    let entries = serde_json::Deserializer::from_slice(listed).into_iter::<Vec<BlocklistEntry>>().next()?.ok()?;
    entries.iter().find(|entry| entry.addr == client.0)?.until.parse().ok()
}
