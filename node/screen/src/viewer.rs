//! A viewer without a window.

use std::io;

use bytes::Buf;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::{
    keys::Chord,
    picture::Picture,
    requests::{Key, Pointer, Request},
    updates::Updates,
    wire::{self, Format, HELLO, RAW, Reader, SIZE},
};

/// A connection to a screen. It has no time limits of its own.
#[derive(Debug)]
pub struct Viewer<S> {
    stream: S,
    updates: Updates,
    picture: Picture,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Viewer<S> {
    /// Greets the screen.
    ///
    /// # Errors
    /// The connection ends, or is none to a screen.
    pub async fn new(mut stream: S) -> io::Result<Self> {
        stream.write_all(HELLO).await?;
        stream.flush().await?;
        let mut updates = Updates::default();
        let size = loop {
            let mut reader = Reader::new(&updates.bytes);
            if let Some(size) = wire::whole(wire::welcome(&mut reader)).map_err(io::Error::other)? {
                updates.bytes.advance(reader.at);
                break size;
            }
            hear(&mut stream, &mut updates).await?;
        };
        let mut viewer = Self { stream, updates, picture: Picture::black(size) };
        viewer.say([Request::Format(Format::USUAL), Request::Encodings(vec![RAW, SIZE])]).await?;
        Ok(viewer)
    }

    /// Asks for the whole screen.
    ///
    /// # Errors
    /// The connection ends.
    pub async fn picture(&mut self) -> io::Result<&Picture> {
        let mut drawn = 0;
        self.say([Request::whole(self.picture.size)]).await?;
        while drawn < self.picture.size.pixels() {
            let Some(message) = self.updates.next(Format::USUAL).map_err(io::Error::other)? else {
                hear(&mut self.stream, &mut self.updates).await?;
                continue;
            };
            for rectangle in message.rectangles {
                if rectangle.encoding == SIZE {
                    (self.picture, drawn) = (Picture::black(rectangle.size), 0);
                } else if rectangle.encoding == RAW {
                    self.picture.draw(rectangle, &message.bytes[rectangle.content..]);
                    drawn += rectangle.size.pixels();
                }
            }
            if drawn < self.picture.size.pixels() {
                self.say([Request::whole(self.picture.size)]).await?;
            }
        }
        Ok(&self.picture)
    }

    /// Presses keys together, and lets go of them.
    ///
    /// # Errors
    /// The connection ends.
    pub async fn press(&mut self, Chord(keys): &Chord) -> io::Result<()> {
        let key = |down| move |symbol: &u32| Request::Key { key: Key { symbol: *symbol, scancode: None }, down };
        let all: Vec<_> = keys.iter().map(key(true)).chain(keys.iter().rev().map(key(false))).collect();
        self.say(all).await
    }

    /// Clicks with the left button.
    ///
    /// # Errors
    /// The connection ends.
    pub async fn click(&mut self, at: (u16, u16)) -> io::Result<()> {
        self.say([0, 1, 0].map(|buttons| Request::Pointer(Pointer { buttons, at }))).await
    }

    /// Waits until a [`Relay`](crate::Relay) has delivered all input, and closed the connection.
    ///
    /// # Errors
    /// The connection breaks.
    pub async fn finish(mut self) -> io::Result<()> {
        self.stream.shutdown().await?;
        tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await.map(drop)
    }

    async fn say(&mut self, requests: impl IntoIterator<Item = Request>) -> io::Result<()> {
        let mut bytes = Vec::new();
        requests.into_iter().for_each(|request| request.put(&mut bytes));
        self.stream.write_all(&bytes).await?;
        self.stream.flush().await
    }
}

async fn hear(stream: &mut (impl AsyncRead + Unpin), updates: &mut Updates) -> io::Result<()> {
    updates.bytes.reserve(64 << 10);
    match stream.read_buf(&mut updates.bytes).await? {
        0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the daemon has closed the connection")),
        _ => Ok(()),
    }
}
