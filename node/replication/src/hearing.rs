//! Reads a source's control stream as it arrives, so that a receiver that is busy with one message still notices that
//! the source lives.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pollux_link::RecvStream;
use pollux_vm::message::ToTarget;
use pollux_wire::limits::DEVICE_STATE_BYTES_MAX;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    time::{Instant, sleep_until},
};

use super::{ReplicationError, Result, Services, control::receive_message, pages::fill};

/// Silence after which an owner in lockstep counts as lost, in milliseconds. It sends a message every 50 ms.
pub(crate) const SILENCE_MS_MAX: u64 = 400;
/// Maximum number of queued messages: more than a source sends before it waits for an answer.
const WAITING_MAX: usize = 32;

/// A message, with the device state if one follows it.
type Said = (ToTarget, Bytes);
/// A queued message. The permit delays reading the next device state until this one has been taken.
type Waiting = (Said, Option<OwnedSemaphorePermit>);

/// See the module's text. Dropping it ends the reading.
pub(crate) struct Hearing {
    said: mpsc::Receiver<Result<Waiting>>,
    last: Heard,
}

/// The time at which the source was last heard.
#[derive(Clone)]
pub(crate) struct Heard(watch::Receiver<Instant>);

impl Hearing {
    /// Begins to read. `heard` is updated with each message, and with everything else that the source sends.
    pub(crate) fn begin(services: &Services, heard: watch::Sender<Instant>, recv: RecvStream) -> Self {
        let (tell, said) = mpsc::channel(WAITING_MAX);
        heard.send_replace(Instant::now());
        let last = heard.subscribe();
        services.spawn(async move {
            tokio::select! {
                () = read(recv, &tell, &heard) => {}
                () = tell.closed() => {}
            }
        });
        Self { said, last: Heard(last) }
    }

    /// The next message; `None`: the source has closed the stream in an orderly way.
    pub(crate) async fn next(&mut self) -> Result<Option<Said>> {
        Ok(self.said.recv().await.transpose()?.map(|(said, _)| said))
    }

    /// The time at which the source was last heard, whether or not its messages have been processed.
    pub(crate) fn last(&self) -> Heard {
        self.last.clone()
    }
}

impl Heard {
    /// Waits until the source has been silent for too long. Returns the reason.
    pub(crate) async fn silence(&self) -> ReplicationError {
        loop {
            let end = *self.0.borrow() + Duration::from_millis(SILENCE_MS_MAX);
            if Instant::now() >= end {
                return ReplicationError::HeartbeatTimeout { ms: SILENCE_MS_MAX };
            }
            sleep_until(end).await;
        }
    }
}

async fn read(mut recv: RecvStream, tell: &mpsc::Sender<Result<Waiting>>, heard: &watch::Sender<Instant>) {
    let states = Arc::new(Semaphore::new(1));
    loop {
        let said = match receive_message(&mut recv).await {
            Ok(Some(message)) => with_state(&mut recv, message, &states, heard).await,
            Ok(None) => return,
            Err(why) => Err(why),
        };
        heard.send_replace(Instant::now());
        let over = said.is_err();
        // A sign of life has no other content.
        if !matches!(said, Ok(((ToTarget::Alive, _), _))) && (tell.send(said).await.is_err() || over) {
            return;
        }
    }
}

async fn with_state(
    recv: &mut RecvStream,
    message: ToTarget,
    states: &Arc<Semaphore>,
    heard: &watch::Sender<Instant>,
) -> Result<Waiting> {
    let (state_bytes, packed_bytes) = match &message {
        ToTarget::Complete { state_bytes, packed_bytes, .. }
        | ToTarget::Epoch { state_bytes, packed_bytes, .. }
        | ToTarget::Last { state_bytes, packed_bytes, .. }
        | ToTarget::Trial { state_bytes, packed_bytes, .. } => (*state_bytes, *packed_bytes),
        ToTarget::Abandon { .. }
        | ToTarget::RoundEnd { .. }
        | ToTarget::Console { .. }
        | ToTarget::BeginEpochs
        | ToTarget::Alive
        | ToTarget::Regrouped
        | ToTarget::Digests { .. }
        | ToTarget::Refit(_)
        | ToTarget::HandOff { .. } => return Ok(((message, Bytes::new()), None)),
    };
    let alone = states.clone().acquire_owned().await?;
    let state = receive_state(recv, state_bytes, packed_bytes, heard).await?;
    Ok(((message, state), Some(alone)))
}

/// Receives a device state, as one compressed block.
async fn receive_state(
    recv: &mut RecvStream,
    state_bytes: u64,
    packed_bytes: u64,
    heard: &watch::Sender<Instant>,
) -> Result<Bytes> {
    let length = |bytes: u64| usize::try_from(bytes).ok().filter(|bytes| *bytes <= DEVICE_STATE_BYTES_MAX);
    let (Some(state_bytes), Some(packed_bytes)) = (length(state_bytes), length(packed_bytes)) else {
        return Err(ReplicationError::StateTooLong { state_bytes, packed_bytes });
    };
    let mut packed = vec![0; packed_bytes];
    let here = || {
        heard.send_replace(Instant::now());
    };
    if !fill(recv, &mut packed, &here).await? {
        return Err(ReplicationError::StateMissing);
    }
    match lz4_flex::block::decompress(&packed, state_bytes) {
        Ok(state) if state.len() == state_bytes => Ok(Bytes::from(state)),
        Ok(state) => Err(ReplicationError::StateLength { found: state.len(), expected: state_bytes }),
        Err(error) => Err(ReplicationError::Decompress(error)),
    }
}
