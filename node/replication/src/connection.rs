//! The streams from the node that runs a guest to the node that gets a copy: one for control, several for pages.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pollux_link::{OpenError, RecvStream, SendStream, To};
use pollux_vm::message::{Greeting, StreamGreeting, ToTarget};
use pollux_wire::{
    limits::Limit,
    method::{VM_CONTROL, VM_PAGES},
    record,
};
use tokio::{sync::Mutex, time::timeout};

use super::{Result, STREAMS, Services, control::send_message, pages::PageStream};

/// Maximum time to open one stream, in milliseconds.
const OPEN_MS_MAX: u64 = 10_000;
/// Maximum time to send the last message, in milliseconds.
const FAREWELL_MS_MAX: u64 = 1_000;
/// Control messages go before requests between daemons (priority 0), and those before pages.
const CONTROL_PRIORITY: i32 = 10;
const PAGES_PRIORITY: i32 = -10;

pub(crate) struct Connection {
    /// Lock order: this, then one of `streams`.
    pub(crate) control: Mutex<SendStream>,
    pub(crate) streams: Vec<Arc<Mutex<PageStream>>>,
}

impl Connection {
    /// Opens all streams. Returns the answering half of the control stream, too.
    pub(crate) async fn open(services: &Services, to: &To, greeting: &Greeting) -> Result<(Self, RecvStream)> {
        let header = record::encode(greeting, Limit::Control)?;
        let deadline = Duration::from_millis(OPEN_MS_MAX);
        let open =
            |kind, header: Vec<u8>, priority| services.endpoint.open(to, kind, Bytes::from(header), priority, deadline);
        // The first attempt may hit the old connection of a daemon that has restarted.
        let opened = match open(VM_CONTROL, header.clone(), CONTROL_PRIORITY).await {
            Err(OpenError::Lost { .. }) => open(VM_CONTROL, header, CONTROL_PRIORITY).await,
            opened => opened,
        };
        let (control, answers) = opened?;
        let mut streams = Vec::new();
        for stream in 0..STREAMS {
            let Greeting { vm, op, index, .. } = *greeting;
            let header = record::encode(&StreamGreeting { vm, op, index, stream }, Limit::Control)?;
            let (send, _) = open(VM_PAGES, header, PAGES_PRIORITY).await?;
            streams.push(Arc::new(Mutex::new(PageStream::new(send, greeting))));
        }
        Ok((Self { control: Mutex::new(control), streams }, answers))
    }

    /// Sends a last message and ends. Nothing depends on its arrival, since the log decides.
    pub(crate) async fn part(&self, farewell: &ToTarget) {
        let said = async {
            let mut control = self.control.lock().await;
            let _ = send_message(&mut control, farewell).await;
            let _ = control.finish();
            // Streams that are reset would make the other node take this one for lost, perhaps before it has read that.
            if *farewell == ToTarget::Regrouped {
                for stream in &self.streams {
                    stream.lock().await.finish();
                }
            }
        };
        let _ = timeout(Duration::from_millis(FAREWELL_MS_MAX), said).await;
    }

    /// Frames sent over all page streams so far.
    pub(crate) async fn frames(&self) -> u64 {
        let mut frames = 0;
        for stream in &self.streams {
            frames += stream.lock().await.frames();
        }
        frames
    }
}
