//! A VNC viewer that keeps one connection for an entire test.

use pollux_http::console::Duplex;
use pollux_vnc::{HeadlessViewer, KeyChord, Screenshot};
use tokio::runtime::Runtime;

use crate::{SETTLE, TestCluster, wait_for, wait_until};

/// A connection to a guest's screen. Methods panic if it closes.
pub struct VncTestClient {
    viewer: HeadlessViewer<Box<dyn Duplex>>,
    runtime: Runtime,
}

#[track_caller]
fn block_on<T>(runtime: &Runtime, work: impl Future<Output = std::io::Result<T>>) -> T {
    let done = runtime.block_on(async { tokio::time::timeout(SETTLE, work).await });
    done.expect("the screen answers").expect("the connection to the screen lasts")
}

impl TestCluster {
    /// Opens the screen of a VM through a node.
    ///
    /// # Panics
    /// If that is refused.
    #[must_use]
    pub fn screen(&self, via: &str, name: &str) -> VncTestClient {
        let (client, runtime) = self.api(via);
        let stream = runtime.block_on(client.screen(name)).expect("the VM has a screen");
        VncTestClient { viewer: block_on(&runtime, HeadlessViewer::new(stream)), runtime }
    }

    /// Waits until a guest has written this to its serial console, and returns all that it wrote.
    #[track_caller]
    pub fn wait_console_output(&self, via: &str, name: &str, text: &str) -> String {
        wait_for(&format!("{name} to write {text:?}"), SETTLE, || {
            let log = self.command(via, &["vm", "log", name]).output().map_err(|error| error.to_string())?;
            let log = String::from_utf8_lossy(&log.stdout).into_owned();
            if log.contains(text) { Ok(log) } else { Err(log) }
        })
    }
}

impl VncTestClient {
    /// Types a text, and does not wait for the guest.
    ///
    /// # Panics
    /// If a keyboard has no keys for it.
    #[track_caller]
    pub fn type_text(&mut self, text: &str) {
        for chord in KeyChord::from_text(text).expect("there are keys for it") {
            block_on(&self.runtime, self.viewer.press(&chord));
        }
    }

    /// The screen now.
    #[track_caller]
    pub fn picture(&mut self) -> Screenshot {
        block_on(&self.runtime, self.viewer.screenshot()).clone()
    }

    /// Waits for a picture of which this is true.
    #[track_caller]
    pub fn wait_for(&mut self, what: &str, predicate: impl Fn(&Screenshot) -> bool) -> Screenshot {
        wait_until(what, || self.picture(), predicate)
    }
}
