//! One viewer, and the machines of one VM in turn.
//!
//! The viewer gets whole messages only, so a machine may end between any two bytes. Each new machine is told what the viewer has asked for, and
//! sends its whole screen. Of the encodings only Raw and Tight are offered: the others with compression cannot begin anew.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::{
    input::Input,
    requests::Request,
    updates::{self, Updates},
    wire::{
        self, Broken, Format, HELLO, NAME, NO_SECURITY, RAW, RRE, Reader, SCANCODES, SIZE, Size, TIGHT, Unread,
        VERSION, broken,
    },
};

/// The size of a screen that no machine has shown yet: that of a BIOS.
const FIRST_SIZE: Size = Size(720, 400);
/// Largest screen, in pixels.
const PIXELS_MAX: usize = 4096 * 2048;
/// Most messages that wait for the viewer, and their bytes: several of the largest pictures.
const UNREAD_MAX: usize = 4096;
const UNREAD_BYTES_MAX: usize = 64 << 20;
/// Encodings that choose how hard Tight compresses.
const LEVELS: std::ops::RangeInclusive<i32> = -256..=-247;

/// A message for the machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToMachine {
    /// It is about pictures, and goes to QEMU at once.
    Control(Vec<u8>),
    /// It is of the pointer, and needs a guest that runs. [`Relay::taken`] follows.
    Pointer(Vec<u8>),
    /// The same for the keyboard.
    Key(Vec<u8>),
}

/// The progress of the viewer's handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Version,
    /// Only the last version expects to hear that no password was right.
    Security {
        is_answered: bool,
    },
    Sharing,
    /// It waits for the size of the screen.
    Greeted,
    /// It may choose its pixels and encodings.
    Told,
    /// It has asked for a picture.
    Watching,
}

/// The connection to a machine.
#[derive(Debug, Default)]
struct Machine {
    updates: Updates,
    /// The size of its screen, from the end of its handshake on.
    size: Option<Size>,
    /// The viewer knows that its zlib streams are new.
    has_begun: bool,
}

/// See the module's text.
#[derive(Debug)]
pub struct Relay {
    stage: Stage,
    heard: BytesMut,
    format: Format,
    encodings: Vec<i32>,
    /// The screen as the viewer knows it.
    size: Size,
    title: String,
    /// The viewer was told that there is no machine.
    is_dark: bool,
    /// It waits for pixels; and the next ones have to be all of the screen.
    waits: bool,
    lacks_all: bool,
    machine: Option<Machine>,
    input: Input,
    for_viewer: VecDeque<Bytes>,
    for_machine: VecDeque<Vec<u8>>,
}

impl Default for Relay {
    fn default() -> Self {
        Self {
            stage: Stage::Version,
            heard: BytesMut::new(),
            format: Format::USUAL,
            encodings: Vec::new(),
            size: FIRST_SIZE,
            title: String::new(),
            is_dark: false,
            waits: false,
            lacks_all: true,
            machine: None,
            input: Input::default(),
            for_viewer: [Bytes::from_static(VERSION)].into(),
            for_machine: VecDeque::new(),
        }
    }
}

impl Relay {
    /// The next bytes for the viewer.
    pub fn for_viewer(&mut self) -> Option<Bytes> {
        self.for_viewer.pop_front()
    }

    /// The next message for the machine.
    pub fn for_machine(&mut self) -> Option<ToMachine> {
        if let Some(message) = self.for_machine.pop_front() {
            return Some(ToMachine::Control(message));
        }
        self.machine_size()?;
        self.input.next().map(|(bytes, is_key)| if is_key { ToMachine::Key(bytes) } else { ToMachine::Pointer(bytes) })
    }

    /// False while so much input waits that the viewer has to.
    #[must_use]
    pub fn hears_viewer(&self) -> bool {
        !self.input.is_full()
    }

    /// Refuses a viewer that asks for pictures faster than it takes them.
    fn keeps_up(&self) -> Result<(), Broken> {
        let bytes: usize = self.for_viewer.iter().map(Bytes::len).sum();
        let does = self.for_viewer.len() <= UNREAD_MAX && bytes <= UNREAD_BYTES_MAX;
        does.then_some(()).ok_or(Broken("the viewer does not take its pictures"))
    }

    /// True if the guest has all input.
    #[must_use]
    pub fn has_delivered(&self) -> bool {
        self.is_dark || self.input.is_empty()
    }

    /// True if the machine has yet to say that it has [taken](Self::taken) some input.
    #[must_use]
    pub fn awaits_machine(&self) -> bool {
        self.input.is_under_way()
    }

    /// Takes bytes of the viewer.
    ///
    /// # Errors
    /// The viewer has to go.
    pub fn heard_viewer(&mut self, bytes: &[u8]) -> Result<(), Broken> {
        let mut heard = std::mem::take(&mut self.heard);
        heard.put_slice(bytes);
        loop {
            let mut reader = Reader::new(&heard);
            if wire::whole(self.hear_one(&mut reader))?.is_none() {
                self.heard = heard;
                return Ok(());
            }
            heard.advance(reader.at);
            self.keeps_up()?;
        }
    }

    /// There is a connection to a machine, whose screen is to have this title.
    pub fn connected(&mut self, title: &str) {
        (self.machine, self.is_dark) = (Some(Machine::default()), false);
        self.for_machine.push_back(HELLO.to_vec());
        self.entitle(title);
    }

    /// Takes bytes of the machine.
    ///
    /// # Errors
    /// The connection to the machine has to end.
    pub fn heard_machine(&mut self, bytes: &[u8]) -> Result<(), Broken> {
        let Some(machine) = &mut self.machine else { return Ok(()) };
        machine.updates.bytes.put_slice(bytes);
        if machine.size.is_none() {
            let mut reader = Reader::new(&machine.updates.bytes);
            let Some(size) = wire::whole(wire::welcome(&mut reader))? else { return Ok(()) };
            machine.updates.bytes.advance(reader.at);
            machine.size = Some(possible(size)?);
            self.introduce();
        }
        while let Some(machine) = &mut self.machine
            && let Some(mut message) = machine.updates.next(self.format)?
        {
            machine.has_begun = machine.has_begun || message.begin_streams();
            if let Some(resized) = message.rectangles.iter().rfind(|rectangle| rectangle.encoding == SIZE) {
                self.size = possible(resized.size)?;
                machine.size = Some(self.size);
            }
            self.waits &= !message.rectangles.iter().any(|rectangle| [RAW, TIGHT].contains(&rectangle.encoding));
            self.for_viewer.push_back(message.bytes.freeze());
            self.keeps_up()?;
        }
        Ok(())
    }

    /// The guest has the last input.
    pub fn taken(&mut self) {
        self.input.taken();
    }

    /// The connection to the machine is over. A key that it has not confirmed goes to the next one, unless it `may_have_arrived`.
    pub fn disconnected(&mut self, may_have_arrived: bool) {
        self.machine = None;
        self.for_machine.clear();
        self.input.begin_again(may_have_arrived);
    }

    /// There is no machine for now: the viewer gets a black screen with this title, and nothing that it types waits for a later guest.
    pub fn darken(&mut self, title: &str) {
        self.lacks_all |= !std::mem::replace(&mut self.is_dark, true);
        self.input.forget();
        self.entitle(title);
        self.tell_size();
        self.renew();
    }

    /// The viewer has gone: no key and no button stays down.
    pub fn release_all(&mut self) {
        self.input.release_all();
    }

    fn machine_size(&self) -> Option<Size> {
        self.machine.as_ref()?.size
    }

    fn hear_one(&mut self, reader: &mut Reader<'_>) -> Result<(), Unread> {
        let (answer, next): (&'static [u8], _) = match self.stage {
            Stage::Version => match &reader.array()? {
                VERSION => (&[1, NO_SECURITY], Stage::Security { is_answered: true }),
                b"RFB 003.007\n" => (&[1, NO_SECURITY], Stage::Security { is_answered: false }),
                version if version.starts_with(b"RFB 003.") => (&[0, 0, 0, NO_SECURITY], Stage::Sharing),
                _ => return broken("this is no VNC viewer"),
            },
            Stage::Security { .. } if reader.u8()? != NO_SECURITY => return broken("the viewer insists on a password"),
            Stage::Security { is_answered } => (if is_answered { &[0; 4] } else { &[] }, Stage::Sharing),
            Stage::Sharing => reader.u8().map(|_| (&[][..], Stage::Greeted))?,
            Stage::Greeted => return reader.u8().and_then(|_| broken("the viewer does not wait for the screen")),
            Stage::Told | Stage::Watching => return self.serve(Request::read(reader)?),
        };
        self.for_viewer.extend(Some(Bytes::from_static(answer)).filter(|answer| !answer.is_empty()));
        self.stage = next;
        self.tell_size();
        Ok(())
    }

    fn serve(&mut self, request: Request) -> Result<(), Unread> {
        match request {
            Request::Format(format) => {
                self.format = format;
                self.ask(&request);
            }
            Request::Encodings(encodings) => {
                self.encodings = encodings;
                self.ask(&self.offer());
            }
            Request::Update([changes, ..]) if self.stage == Stage::Watching => {
                (self.waits, self.lacks_all) = (true, self.lacks_all || changes == 0);
                if self.lacks_all { self.renew() } else { self.ask(&request) }
            }
            Request::Update(_) if !self.encodings.contains(&SIZE) => {
                return broken("the viewer cannot follow a screen that changes its size");
            }
            Request::Update(_) => {
                (self.stage, self.waits) = (Stage::Watching, true);
                self.tell_title();
                self.introduce();
                self.renew();
            }
            Request::Key { key, down } if !self.is_dark => self.input.key(key, down),
            Request::Pointer(pointer) if !self.is_dark => self.input.pointer(pointer),
            Request::Key { .. } | Request::Pointer(_) | Request::Clipboard => {}
        }
        Ok(())
    }

    /// Passes a request on, if the machine has heard the earlier ones.
    fn ask(&mut self, request: &Request) {
        if self.stage == Stage::Watching && self.machine_size().is_some() {
            let mut message = Vec::new();
            request.put(&mut message);
            self.for_machine.push_back(message);
        }
    }

    /// Those encodings of the viewer whose messages can be cut apart here. Not the keyboard LEDs: without `lock-key-sync` QEMU
    /// reports them as off, and viewers would press Num Lock and Caps Lock to match their own.
    fn offer(&self) -> Request {
        let known = [TIGHT, RAW, SCANCODES].into_iter().filter(|it| self.encodings.contains(it));
        let level = self.encodings.iter().copied().find(|it| LEVELS.contains(it));
        Request::Encodings(known.chain(level).chain([SIZE]).collect())
    }

    /// Tells the viewer and a machine of each other, as far as both are ready.
    fn introduce(&mut self) {
        self.tell_size();
        let Some(size) = self.machine_size().filter(|_| self.stage == Stage::Watching) else { return };
        if std::mem::replace(&mut self.size, size) != size {
            self.for_viewer.push_back(updates::one(size, SIZE).into());
        }
        self.ask(&Request::Format(self.format));
        self.ask(&self.offer());
        self.lacks_all = true;
        self.renew();
    }

    /// Gets a viewer that waits the whole screen, if it lacks that: from the machine, or a black one.
    fn renew(&mut self) {
        if !(self.waits && self.lacks_all) {
            return;
        }
        if let Some(size) = self.machine_size() {
            self.lacks_all = false;
            self.ask(&Request::whole(size));
        } else if self.is_dark {
            // A colour with no rectangles on it, or else every pixel.
            let (encoding, bytes) = match self.encodings.contains(&RRE) {
                true => (RRE, 4 + self.format.bytes()),
                false => (RAW, self.size.pixels() * self.format.bytes()),
            };
            let mut message = updates::one(self.size, encoding);
            message.put_bytes(0, bytes);
            self.for_viewer.push_back(message.into());
            (self.waits, self.lacks_all) = (false, false);
        }
    }

    /// Ends the viewer's handshake, once the size of the screen is known.
    fn tell_size(&mut self) {
        let size = self.machine_size().or(self.is_dark.then_some(self.size));
        let Some(size) = size.filter(|_| self.stage == Stage::Greeted) else { return };
        (self.size, self.stage) = (size, Stage::Told);
        let mut message = [&size.0.to_be_bytes()[..], &size.1.to_be_bytes(), &self.format.0].concat();
        wire::put_text(&mut message, &self.title);
        self.for_viewer.push_back(message.into());
    }

    fn entitle(&mut self, title: &str) {
        if self.title != title {
            title.clone_into(&mut self.title);
            self.tell_title();
        }
    }

    fn tell_title(&mut self) {
        if self.stage == Stage::Watching && self.encodings.contains(&NAME) {
            let mut message = updates::one(Size(0, 0), NAME);
            wire::put_text(&mut message, &self.title);
            self.for_viewer.push_back(message.into());
        }
    }
}

fn possible(size: Size) -> Result<Size, Broken> {
    if size.pixels() > PIXELS_MAX { Err(Broken("the screen is too large")) } else { Ok(size) }
}

#[cfg(test)]
mod tests;
