//! Hands the body of a client's request to the import that waits for it.

use std::{collections::HashMap, io};

use bytes::Bytes;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use pollux_api::{ApiError, ErrorCode};
use pollux_http::caller;
use tokio::sync::oneshot;

/// A request's body, and the channel for the response.
pub(crate) type ContentStream = (BoxStream<'static, io::Result<Bytes>>, oneshot::Sender<Result<(), ApiError>>);

/// The number of an import, and its user.
type ImportKey = (u64, Option<String>);

/// The imports that wait for their content.
#[derive(Default)]
pub(crate) struct ContentStreams(Mutex<HashMap<ImportKey, oneshot::Sender<ContentStream>>>);

impl ContentStreams {
    /// Lets the calling user send the content of a job.
    pub(crate) fn expect(&self, job: u64, sender: oneshot::Sender<ContentStream>) {
        let mut waiting = self.0.lock();
        waiting.retain(|_, sender| !sender.is_closed());
        waiting.insert((job, caller::current().map(|user| user.name)), sender);
    }

    /// Waits until the job has read `content`.
    pub(crate) async fn send(&self, job: u64, content: BoxStream<'static, io::Result<Bytes>>) -> Result<(), ApiError> {
        let (sender, (done, result)) =
            (self.0.lock().remove(&(job, caller::current().map(|user| user.name))), oneshot::channel());
        let is_taken = sender.is_some_and(|sender| sender.send((content, done)).is_ok());
        let unexpected =
            ApiError::new(ErrorCode::OperationNotFound, format!("no import {job} on this node waits for its disks"));
        if is_taken { result.await.unwrap_or(Err(unexpected)) } else { Err(unexpected) }
    }
}
