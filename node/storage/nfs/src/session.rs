//! One incarnation of a client, with its only session.
//!
//! Creating it ends every earlier incarnation of the same name, on any host. The server checks each request's session
//! before anything else, so a request of an earlier incarnation has no effect afterwards (safety rule 39).

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    connection::Connection,
    error::NfsError,
    wire::{
        operation::{ClientId, OVERHEAD_BYTES, Operation, SLOTS_MAX, SessionId},
        reply::{NewSession, Reply, required},
        rpc::Compound,
        status::NfsStatus,
    },
};

/// The wait before a request is repeated that the server has put off. It doubles each time.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(5);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);
/// The old incarnation's end takes two requests, and each can make one attempt at a new one fail.
const CREATE_RETRIES: usize = 2;
/// The protocol's limit for the name of a server.
const OWNER_BYTES_MAX: usize = 1024;

#[derive(Debug)]
pub(crate) struct Session {
    connection: Arc<Connection>,
    pub(crate) minor_version: u32,
    pub(crate) client: ClientId,
    /// The server's name for itself.
    pub(crate) server_owner: String,
    id: SessionId,
    /// The most data that fits in a message, in bytes.
    pub(crate) transfer_bytes_max: u32,
    highest_slot: u32,
    /// It has a permit for each of `free_slots`.
    slot_permits: Semaphore,
    free_slots: Mutex<Vec<Slot>>,
    /// Cancelled once the session is of no more use. That fails the requests in flight.
    pub(crate) lost: CancellationToken,
}

/// The right to have one request in flight.
#[derive(Debug, Clone, Copy)]
struct Slot {
    number: u32,
    /// That of its next request.
    sequence: u32,
}

impl Session {
    /// Presents a new incarnation of the client `owner`. The server waits for the old one's requests in progress.
    pub(crate) async fn create(connection: Arc<Connection>, owner: &str) -> Result<Self, NfsError> {
        for _ in 0..CREATE_RETRIES {
            match Self::create_once(Arc::clone(&connection), owner).await {
                // Ganesha gives these if the old incarnation has itself destroyed at the same time, as one does whose
                // gateway hands over.
                Err(error) if matches!(error.status(), Some(NfsStatus::STALE_CLIENTID | NfsStatus::SERVERFAULT)) => {}
                created => return created,
            }
        }
        Self::create_once(connection, owner).await
    }

    async fn create_once(connection: Arc<Connection>, owner: &str) -> Result<Self, NfsError> {
        let exchange = Operation::ExchangeId { owner, incarnation: fastrand::u64(..) };
        let mut minor_version = 2;
        let mut exchanged = call_alone(&connection, minor_version, &exchange).await;
        if matches!(exchanged, Err(NfsError::UnsupportedVersion)) {
            minor_version = 1;
            exchanged = call_alone(&connection, minor_version, &exchange).await;
        }
        let client = required(exchanged?.client)?;

        let create = Operation::CreateSession { client: client.id, sequence: client.sequence };
        let NewSession { id, message_bytes_max, slots } =
            required(call_alone(&connection, minor_version, &create).await?.session)?;
        let slots = slots.min(SLOTS_MAX);
        let transfer_bytes_max = message_bytes_max.saturating_sub(OVERHEAD_BYTES);
        if slots == 0 || transfer_bytes_max == 0 {
            return Err(NfsError::Protocol("a session has no room for a request"));
        }
        Ok(Self {
            lost: connection.lost.child_token(),
            connection,
            minor_version,
            client: client.id,
            server_owner: client
                .server_owner
                .iter()
                .take(OWNER_BYTES_MAX)
                .flat_map(|byte| byte.escape_ascii())
                .map(char::from)
                .collect(),
            id,
            transfer_bytes_max,
            highest_slot: slots - 1,
            slot_permits: Semaphore::new(slots as usize),
            free_slots: Mutex::new((0..slots).rev().map(|number| Slot { number, sequence: 1 }).collect()),
        })
    }

    /// Has the server do `action`, such as `open a file`, and repeats the request while the server is busy. Dropping the
    /// future ends the session, since the request's outcome is unknown.
    pub(crate) async fn call(&self, action: &str, operations: &[Operation<'_>]) -> Result<Reply, NfsError> {
        repeat_while_busy(action, || self.call_once(operations)).await
    }

    async fn call_once(&self, operations: &[Operation<'_>]) -> Result<Reply, NfsError> {
        // A slot that is not returned has ended the session, so nobody may wait for it.
        let permit = self.lost.run_until_cancelled(self.slot_permits.acquire()).await;
        let _permit = permit.and_then(Result::ok).ok_or(NfsError::SessionLost)?;
        let mut slot = self.free_slots.lock().pop().ok_or(NfsError::SessionLost)?;
        let ends_session = self.lost.drop_guard_ref();

        let Slot { number, sequence } = slot;
        let first = Operation::Sequence { session: self.id, sequence, slot: number, highest_slot: self.highest_slot };
        let compound = Compound { minor_version: self.minor_version, first: &first, rest: operations };
        let reply = self.connection.call(&compound, &self.lost).await?;
        if reply.succeeded > 0 {
            slot.sequence = sequence.wrapping_add(1);
        } else if reply.failure != Some(NfsStatus::DELAY) {
            return Err(NfsError::SessionLost);
        }

        ends_session.disarm();
        self.free_slots.lock().push(slot);
        Ok(reply)
    }

    /// Tells the server that this client reclaims no more files. Only then may it open others.
    pub(crate) async fn finish_reclaiming(&self) -> Result<(), NfsError> {
        self.call("begin a session", &[Operation::ReclaimComplete]).await.map(drop)
    }

    /// Has the server forget this client, which must have no file open. Otherwise that takes until its lease expires.
    pub(crate) async fn destroy(&self) -> Result<(), NfsError> {
        self.lost.cancel();
        for operation in [Operation::DestroySession(self.id), Operation::DestroyClient(self.client)] {
            call_alone(&self.connection, self.minor_version, &operation).await?;
        }
        Ok(())
    }
}

/// Sends an operation that belongs to no session.
async fn call_alone(connection: &Connection, minor_version: u32, first: &Operation<'_>) -> Result<Reply, NfsError> {
    let compound = Compound { minor_version, first, rest: &[] };
    repeat_while_busy("set a session up", || connection.call(&compound, &connection.lost)).await
}

async fn repeat_while_busy<F>(action: &str, call: impl Fn() -> F) -> Result<Reply, NfsError>
where
    F: Future<Output = Result<Reply, NfsError>>,
{
    let mut delay = RETRY_DELAY_MIN;
    loop {
        let reply = call().await?;
        match reply.failure {
            None => return Ok(reply),
            Some(NfsStatus::DELAY) => sleep(delay).await,
            Some(status) => return Err(NfsError::refused(action, status)),
        }
        delay = RETRY_DELAY_MAX.min(2 * delay);
    }
}
