//! The numbers of RFB, and the parts that both directions share.

use bytes::BufMut;

/// The version that this side offers, and asks of QEMU.
pub(crate) const VERSION: &[u8; 12] = b"RFB 003.008\n";
/// The kind of security without a password: the API has admitted the user already.
pub(crate) const NO_SECURITY: u8 = 1;

/// Encodings of rectangles.
pub(crate) const RAW: i32 = 0;
pub(crate) const RRE: i32 = 2;
pub(crate) const TIGHT: i32 = 7;
/// Rectangles that are news instead: the screen's size and name, keys by their place on the keyboard, and its lights.
pub(crate) const SIZE: i32 = -223;
pub(crate) const NAME: i32 = -307;
pub(crate) const SCANCODES: i32 = -258;
pub(crate) const LIGHTS: i32 = -261;

/// The other side does not speak RFB as this one does; its connection has to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Broken(pub(crate) &'static str);

/// The reason why a message was not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unread {
    /// The rest of it has yet to come.
    Short,
    Broken(Broken),
}

/// The next message, if all of it is there.
pub(crate) fn whole<T>(read: Result<T, Unread>) -> Result<Option<T>, Broken> {
    match read {
        Ok(message) => Ok(Some(message)),
        Err(Unread::Short) => Ok(None),
        Err(Unread::Broken(broken)) => Err(broken),
    }
}

pub(crate) const fn broken<T>(why: &'static str) -> Result<T, Unread> {
    Err(Unread::Broken(Broken(why)))
}

/// Reads what has come so far.
pub(crate) struct Reader<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) at: usize,
}

impl<'a> Reader<'a> {
    pub(crate) const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    pub(crate) fn take(&mut self, count: usize) -> Result<&'a [u8], Unread> {
        let taken = self.bytes.get(self.at..).and_then(|rest| rest.get(..count)).ok_or(Unread::Short)?;
        self.at += count;
        Ok(taken)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], Unread> {
        self.take(N)?.try_into().map_err(|_| Unread::Short)
    }

    pub(crate) fn u8(&mut self) -> Result<u8, Unread> {
        self.array().map(u8::from_be_bytes)
    }

    pub(crate) fn u16(&mut self) -> Result<u16, Unread> {
        self.array().map(u16::from_be_bytes)
    }

    pub(crate) fn u32(&mut self) -> Result<u32, Unread> {
        self.array().map(u32::from_be_bytes)
    }

    /// Text behind its length.
    pub(crate) fn text(&mut self) -> Result<&'a [u8], Unread> {
        const BYTES_MAX: u32 = 1 << 20;
        match self.u32()? {
            length @ ..=BYTES_MAX => self.take(length as usize),
            _ => broken("a text is longer than 1 MiB"),
        }
    }
}

/// Width and height in pixels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Size(pub(crate) u16, pub(crate) u16);

impl Size {
    pub(crate) fn pixels(self) -> usize {
        usize::from(self.0) * usize::from(self.1)
    }

    /// Writes the rectangle that covers such a screen.
    pub(crate) fn put_all(self, into: &mut Vec<u8>) {
        [0, 0, self.0, self.1].into_iter().for_each(|number| into.put_u16(number));
    }
}

/// The form of a pixel, as it travels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Format(pub(crate) [u8; 16]);

impl Format {
    /// Blue, green, red, and a byte that is not used.
    pub(crate) const USUAL: Self = Self([32, 24, 0, 1, 0, 255, 0, 255, 0, 255, 16, 8, 0, 0, 0, 0]);

    pub(crate) fn bytes(self) -> usize {
        usize::from(self.0[0] / 8)
    }

    /// The same in the Tight encoding, which leaves out an unused byte.
    pub(crate) fn tight_bytes(self) -> usize {
        if self.bytes() == 4 && self.0[4..10] == Self::USUAL.0[4..10] { 3 } else { self.bytes() }
    }
}

pub(crate) fn put_text(into: &mut Vec<u8>, text: &str) {
    into.put_u32(u32::try_from(text.len()).unwrap_or(u32::MAX));
    into.put_slice(text.as_bytes());
}

/// Reads a server's answers to [`HELLO`], and returns the size of its screen.
pub(crate) fn welcome(reader: &mut Reader<'_>) -> Result<Size, Unread> {
    if reader.array()? != *VERSION {
        return broken("the screen does not speak RFB 3.8");
    }
    let kinds = reader.u8()?;
    if !reader.take(kinds.into())?.contains(&NO_SECURITY) || reader.u32()? != 0 {
        return broken("the screen wants a password");
    }
    let size = Size(reader.u16()?, reader.u16()?);
    let (_format, _name) = (reader.array::<16>()?, reader.text()?);
    Ok(size)
}

/// All that a client says before the first message, to a server whose answers it knows: the version, no security, and that others may stay.
pub(crate) const HELLO: &[u8] = b"RFB 003.008\n\x01\x01";
