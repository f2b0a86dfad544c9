//! Takes a replica over from its last gateway, on storage that can blocklist a client (ADR 0080).
//!
//! ```text
//!   read the record --> blocklist its client --> learn the blocklist --> break its lock --> swap the record --> lock
//!     |    ^                                                                                  |
//!     |    '-------------------------------- another gateway was faster ----------------------'
//!     '--> it names a newer gateway: give up, and disturb nobody
//! ```
//!
//! A gateway may hang or die between any two steps, and continue days later. It harms no successor, because it acts
//! only on the client that it has read, and its swap fails once the record has changed.

use crate::record::{ClientAddress, GatewayClaim, GatewayRecord};

/// Changes with every write of a record, and never returns to an earlier value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordVersion(pub u64);

/// One client's view of one replica.
#[expect(async_fn_in_trait, reason = "a takeover stays on its thread")]
pub trait BlocklistingStorage {
    /// The storage has refused a request, or its outcome is unknown.
    type Error;

    /// The address of this client.
    fn own_address(&self) -> ClientAddress;

    /// `None`: the replica has never had a gateway.
    async fn read_record(&self) -> Result<Option<(GatewayRecord, RecordVersion)>, Self::Error>;

    /// Stores a record if the present one has this version, and returns the new version. `None`: it has another.
    async fn swap_record(
        &self,
        expected: Option<RecordVersion>,
        record: &GatewayRecord,
    ) -> Result<Option<RecordVersion>, Self::Error>;

    /// Puts a client on the blocklist for good. The servers learn that in their own time.
    async fn blocklist(&self, client: &ClientAddress) -> Result<(), Self::Error>;

    /// After this, no server handles a request of this client before it knows the present blocklist.
    async fn learn_blocklist(&self) -> Result<(), Self::Error>;

    /// The holder of the replica's lock. That lock keeps other programs out; gateways do not rely on it.
    async fn lock_owner(&self) -> Result<Option<ClientAddress>, Self::Error>;

    /// Removes the lock if this client has it.
    async fn break_lock(&self, owner: &ClientAddress) -> Result<(), Self::Error>;

    /// Takes the lock, and keeps it even if another program asks for it.
    async fn lock(&self) -> Result<(), Self::Error>;

    /// Gives the lock up.
    async fn unlock(&self) -> Result<(), Self::Error>;
}

/// The result of a takeover: no earlier gateway can change data that this client has read or written.
#[derive(Debug)]
pub struct GatewayAccess {
    claim: GatewayClaim,
    version: RecordVersion,
}

/// The client must not use the replica.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError<E> {
    /// This claim will never succeed.
    #[error("{0} has become its gateway")]
    Superseded(GatewayClaim),
    /// Its lock belongs to a client that was never its gateway.
    #[error("the client {0} has locked it")]
    ForeignLock(ClientAddress),
    /// Another client may try again.
    #[error(transparent)]
    Storage(#[from] E),
}

/// Makes this client the replica's gateway. A client does that only once.
///
/// # Errors
/// See [`TakeoverError`].
pub async fn take_over<S: BlocklistingStorage>(
    storage: &S,
    claim: GatewayClaim,
) -> Result<GatewayAccess, TakeoverError<S::Error>> {
    let own_record = GatewayRecord { claim, client: Some(storage.own_address()) };
    loop {
        let (record, expected) = storage.read_record().await?.unzip();
        if let Some(record) = &record
            && !claim.may_follow(record.claim)
        {
            return Err(TakeoverError::Superseded(record.claim));
        }

        // The swap erases the only trace of the predecessor, so everything about it must be finished first.
        let predecessor = record.and_then(|record| record.client);
        if let Some(predecessor) = &predecessor {
            storage.blocklist(predecessor).await?;
        }
        // Even without a predecessor: some servers may not know yet of the client that was blocklisted before it.
        storage.learn_blocklist().await?;

        match storage.lock_owner().await? {
            None => {}
            Some(owner) if Some(&owner) == predecessor.as_ref() => storage.break_lock(&owner).await?,
            // A gateway locks only after its swap, so the record shows whether this is one.
            Some(_) if storage.read_record().await?.map(|(_, version)| version) != expected => continue,
            Some(owner) => return Err(TakeoverError::ForeignLock(owner)),
        }

        if let Some(version) = storage.swap_record(expected, &own_record).await? {
            storage.lock().await?;
            return Ok(GatewayAccess { claim, version });
        }
    }
}

/// Gives a replica up, which spares the next gateway the blocklisting. All writes of this client must have been
/// answered, and it must send no more.
///
/// # Errors
/// If the storage fails. The next gateway then fences this client.
pub async fn release<S: BlocklistingStorage>(storage: &S, access: GatewayAccess) -> Result<(), S::Error> {
    // A lock whose owner the record does not name would count as foreign.
    storage.unlock().await?;
    let released = GatewayRecord { claim: access.claim, client: None };
    // If the swap fails, a successor has fenced this client already.
    storage.swap_record(Some(access.version), &released).await?;
    Ok(())
}
