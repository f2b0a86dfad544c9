//! Reads the source's control stream in the background, so that a receiver busy with one message still sees heartbeats.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pollux_link::RecvStream;
use pollux_vm::migration_messages::MessageToTarget;
use pollux_wire::limits::DEVICE_STATE_BYTES_MAX;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    time::{Instant, sleep, sleep_until},
};

use super::{ReplicationError, ReplicationServices, Result, control_stream::receive_message, page_stream::fill};

/// Milliseconds without data after which a lockstep primary counts as lost. It sends a message every 50 ms.
pub(crate) const HEARTBEAT_TIMEOUT_MS: u64 = 400;
/// The last part of that timeout, which counts from when this node notices the silence. If it was stalled itself, the
/// primary's messages are still waiting to be read.
const LISTEN_MS: u64 = 100;
/// Maximum number of queued messages: more than a source sends before it waits for an answer.
const QUEUE_MAX: usize = 32;

/// A message, with the device state if one follows it.
type ReceivedMessage = (MessageToTarget, Bytes);

struct QueuedMessage {
    message: MessageToTarget,
    /// Empty unless a device state follows the message.
    state: Bytes,
    /// Delays reading the next device state until this one has been taken, which bounds the queue's memory.
    _permit: Option<OwnedSemaphorePermit>,
}

/// The queue of incoming control messages. Dropping it stops the reader task.
pub(crate) struct ControlStreamReader {
    messages: mpsc::Receiver<Result<QueuedMessage>>,
    last_contact: LastSourceContact,
}

/// When data last arrived from the source.
#[derive(Clone)]
pub(crate) struct LastSourceContact {
    at: watch::Receiver<Instant>,
}

impl ControlStreamReader {
    /// Begins to read. `contact` is updated with each message, and with everything else that the source sends.
    pub(crate) fn spawn(services: &ReplicationServices, contact: watch::Sender<Instant>, recv: RecvStream) -> Self {
        // A task of its own reads ahead, so that heartbeats are seen while the receiver is busy with a message.
        let (sender, messages) = mpsc::channel(QUEUE_MAX);
        // The heartbeat timeout starts now; the time spent preparing the standby does not count.
        contact.send_replace(Instant::now());
        let last_contact = contact.subscribe();
        services.spawn(async move {
            tokio::select! {
                () = read(recv, &sender, &contact) => {}
                // The `ControlStreamReader` has been dropped.
                () = sender.closed() => {}
            }
        });
        Self { messages, last_contact: LastSourceContact { at: last_contact } }
    }

    /// The next message; `None`: the source has closed the stream in an orderly way.
    pub(crate) async fn next(&mut self) -> Result<Option<ReceivedMessage>> {
        let Some(queued) = self.messages.recv().await else { return Ok(None) };
        let queued = queued?;
        Ok(Some((queued.message, queued.state)))
    }

    /// When data last arrived from the source, processed or not.
    pub(crate) fn last_contact(&self) -> LastSourceContact {
        self.last_contact.clone()
    }
}

impl LastSourceContact {
    /// Waits until the source times out, and returns the error.
    pub(crate) async fn wait_for_timeout(&self) -> ReplicationError {
        loop {
            let contact = *self.at.borrow();
            sleep_until(contact + Duration::from_millis(HEARTBEAT_TIMEOUT_MS - LISTEN_MS)).await;
            if *self.at.borrow() != contact {
                continue;
            }
            sleep(Duration::from_millis(LISTEN_MS)).await;
            if *self.at.borrow() == contact {
                return ReplicationError::HeartbeatTimeout { ms: HEARTBEAT_TIMEOUT_MS };
            }
        }
    }
}

/// Queues the source's control messages until the stream ends or fails, or nobody takes them. An error is queued as the
/// last item. Every message updates `contact`, the time from which the heartbeat timeout counts.
async fn read(mut recv: RecvStream, sender: &mpsc::Sender<Result<QueuedMessage>>, contact: &watch::Sender<Instant>) {
    // Device states are large, so only one may be in the queue at a time.
    let states = Arc::new(Semaphore::new(1));
    loop {
        let received = match receive_message(&mut recv).await {
            Ok(Some(message)) => add_device_state(&mut recv, message, &states, contact).await,
            Ok(None) => return,
            Err(error) => Err(error),
        };
        contact.send_replace(Instant::now());

        // Heartbeats have no content to queue.
        if matches!(received, Ok(QueuedMessage { message: MessageToTarget::Heartbeat, .. })) {
            continue;
        }
        let failed = received.is_err();
        if sender.send(received).await.is_err() || failed {
            return;
        }
    }
}

/// Reads the device state that follows `message`, if it has one.
async fn add_device_state(
    recv: &mut RecvStream,
    message: MessageToTarget,
    states: &Arc<Semaphore>,
    contact: &watch::Sender<Instant>,
) -> Result<QueuedMessage> {
    let (state_bytes, packed_bytes) = match &message {
        MessageToTarget::Complete { state_bytes, packed_bytes, .. }
        | MessageToTarget::Epoch { state_bytes, packed_bytes, .. }
        | MessageToTarget::FinalState { state_bytes, packed_bytes, .. }
        | MessageToTarget::TrialLoad { state_bytes, packed_bytes, .. } => (*state_bytes, *packed_bytes),
        MessageToTarget::Abandon { .. }
        | MessageToTarget::RoundEnd { .. }
        | MessageToTarget::Console { .. }
        | MessageToTarget::BeginEpochs
        | MessageToTarget::Heartbeat
        | MessageToTarget::PairChanged
        | MessageToTarget::Digests { .. }
        | MessageToTarget::RebuildStandby(_)
        | MessageToTarget::HandOff { .. } => return Ok(QueuedMessage { message, state: Bytes::new(), _permit: None }),
    };
    // Waits until the previous state has left the queue.
    let permit = states.clone().acquire_owned().await?;
    let state = receive_state(recv, state_bytes, packed_bytes, contact).await?;
    Ok(QueuedMessage { message, state, _permit: Some(permit) })
}

/// Receives a device state, as one compressed block.
async fn receive_state(
    recv: &mut RecvStream,
    state_bytes: u64,
    packed_bytes: u64,
    contact: &watch::Sender<Instant>,
) -> Result<Bytes> {
    // The peer names both lengths, so they are checked before anything is allocated (safety rule 20).
    let checked = |bytes: u64| match usize::try_from(bytes) {
        Ok(bytes) if bytes <= DEVICE_STATE_BYTES_MAX => Ok(bytes),
        Ok(_) | Err(_) => Err(ReplicationError::StateTooLong { state_bytes, packed_bytes }),
    };
    let state_bytes = checked(state_bytes)?;
    let packed_bytes = checked(packed_bytes)?;

    // Heartbeats wait behind the state on this stream, so each part of it counts as one.
    let mut packed = vec![0; packed_bytes];
    let on_data = || {
        contact.send_replace(Instant::now());
    };
    if !fill(recv, &mut packed, &on_data).await? {
        return Err(ReplicationError::StateMissing);
    }

    // The announced length is only an upper bound for the decompressor, so a shorter result is rejected here.
    match lz4_flex::block::decompress(&packed, state_bytes) {
        Ok(state) if state.len() == state_bytes => Ok(Bytes::from(state)),
        Ok(state) => Err(ReplicationError::StateLength { found: state.len(), expected: state_bytes }),
        Err(error) => Err(ReplicationError::Decompress(error)),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, timeout};

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(HEARTBEAT_TIMEOUT_MS);

    #[tokio::test(start_paused = true)]
    async fn silent_source_times_out_on_time() {
        let began = Instant::now();
        let (_contact, at) = watch::channel(began);
        LastSourceContact { at }.wait_for_timeout().await;
        assert_eq!(began.elapsed(), TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn own_stall_is_not_taken_for_the_silence_of_the_source() {
        let (contact, at) = watch::channel(Instant::now());
        let last_contact = LastSourceContact { at };
        let mut timed_out = std::pin::pin!(last_contact.wait_for_timeout());
        assert!(timeout(TIMEOUT / 10, &mut timed_out).await.is_err());

        advance(2 * TIMEOUT).await;
        assert!(timeout(TIMEOUT / 10, &mut timed_out).await.is_err(), "it has not read its socket yet");
        let heard = Instant::now();
        contact.send_replace(heard);
        timed_out.await;
        assert_eq!(heard.elapsed(), TIMEOUT);
    }
}
