//! Somebody in front of a guest's screen, with one connection for the whole story.

use pollux_http::console::Duplex;
use pollux_screen::{Chord, Picture, Viewer};
use tokio::runtime::Runtime;

use crate::{
    World,
    waiting::{SETTLE, until},
};

/// See the module's text. Its methods panic if the connection ends.
pub struct Screen {
    viewer: Viewer<Box<dyn Duplex>>,
    runtime: Runtime,
}

#[track_caller]
fn within<T>(runtime: &Runtime, work: impl Future<Output = std::io::Result<T>>) -> T {
    let done = runtime.block_on(async { tokio::time::timeout(SETTLE, work).await });
    done.expect("the screen answers").expect("the connection to the screen lasts")
}

impl World {
    /// Opens the screen of a VM through a node.
    ///
    /// # Panics
    /// If that is refused.
    #[must_use]
    pub fn screen(&self, via: &str, name: &str) -> Screen {
        let (client, runtime) = self.api(via);
        let stream = runtime.block_on(client.screen(name)).expect("the VM has a screen");
        Screen { viewer: within(&runtime, Viewer::new(stream)), runtime }
    }

    /// Waits until a guest has written this to its serial console, and returns all that it wrote.
    #[track_caller]
    pub fn has_written(&self, via: &str, name: &str, text: &str) -> String {
        until(&format!("{name} to write {text:?}"), SETTLE, || {
            let log = self.command(via, &["vm", "log", name]).output().map_err(|error| error.to_string())?;
            let log = String::from_utf8_lossy(&log.stdout).into_owned();
            if log.contains(text) { Ok(log) } else { Err(log) }
        })
    }
}

impl Screen {
    /// Types a text, and does not wait for the guest.
    ///
    /// # Panics
    /// If a keyboard has no keys for it.
    #[track_caller]
    pub fn types(&mut self, text: &str) {
        for chord in Chord::of_text(text).expect("there are keys for it") {
            within(&self.runtime, self.viewer.press(&chord));
        }
    }

    /// The screen now.
    #[track_caller]
    pub fn picture(&mut self) -> Picture {
        within(&self.runtime, self.viewer.picture()).clone()
    }

    /// Waits for a picture of which this is true.
    #[track_caller]
    pub fn shows(&mut self, what: &str, is_it: impl Fn(&Picture) -> bool) -> Picture {
        until(what, SETTLE, || {
            let picture = self.picture();
            if is_it(&picture) { Ok(picture) } else { Err(format!("{picture:?}")) }
        })
    }
}
