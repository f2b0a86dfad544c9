//! Cuts what a server sends into whole messages, without decoding pictures.

use bytes::{BufMut, BytesMut};

use crate::wire::{self, Broken, Format, LIGHTS, NAME, RAW, Reader, SCANCODES, SIZE, Size, TIGHT, Unread, broken};

const UPDATE: u8 = 0;
const COLOURS: u8 = 1;
const BELL: u8 = 2;
const CLIPBOARD: u8 = 3;

/// Largest message, in bytes: more than the largest screen that QEMU shows has as raw pixels.
const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// The bits in the first byte of a Tight rectangle by which a viewer begins its four zlib streams anew.
const NEW_STREAMS: u8 = 0x0f;

/// A rectangle in a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rectangle {
    pub(crate) at: (u16, u16),
    pub(crate) size: Size,
    pub(crate) encoding: i32,
    /// The offset of its content in the message.
    pub(crate) content: usize,
}

/// A whole message, with the rectangles in it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) bytes: BytesMut,
    pub(crate) rectangles: Vec<Rectangle>,
}

impl Message {
    /// Tells the viewer that the zlib streams of this message continue none that it has seen. `false`: it has no place for that.
    pub(crate) fn begin_streams(&mut self) -> bool {
        let first = self.rectangles.iter().find(|rectangle| rectangle.encoding == TIGHT);
        first.map(|rectangle| self.bytes[rectangle.content] |= NEW_STREAMS).is_some()
    }
}

/// The bytes of one connection that are no whole message yet.
#[derive(Debug, Default)]
pub(crate) struct Updates {
    pub(crate) bytes: BytesMut,
    /// The whole rectangles at their beginning, and the offset behind those.
    rectangles: Vec<Rectangle>,
    read: usize,
}

impl Updates {
    pub(crate) fn next(&mut self, format: Format) -> Result<Option<Message>, Broken> {
        let Some(length) = wire::whole(self.length(format))? else {
            return if self.bytes.len() > MESSAGE_BYTES_MAX { Err(Broken("a picture is too large")) } else { Ok(None) };
        };
        self.read = 0;
        Ok(Some(Message { bytes: self.bytes.split_to(length), rectangles: std::mem::take(&mut self.rectangles) }))
    }

    fn length(&mut self, format: Format) -> Result<usize, Unread> {
        let mut reader = Reader::new(&self.bytes);
        match reader.u8()? {
            UPDATE => {
                let (_, count) = (reader.u8()?, reader.u16()?);
                reader.at = reader.at.max(self.read);
                while self.rectangles.len() < count.into() {
                    self.rectangles.push(rectangle(&mut reader, format)?);
                    self.read = reader.at;
                }
            }
            COLOURS => {
                let (_, count) = (reader.take(3)?, reader.u16()?);
                reader.take(usize::from(count) * 6)?;
            }
            BELL => {}
            CLIPBOARD => drop(reader.take(3).and_then(|_| reader.text())?),
            _ => return broken("the screen sent a message that was not agreed on"),
        }
        Ok(reader.at)
    }
}

fn rectangle(reader: &mut Reader<'_>, format: Format) -> Result<Rectangle, Unread> {
    let (at, size) = ((reader.u16()?, reader.u16()?), Size(reader.u16()?, reader.u16()?));
    let (encoding, content) = (reader.u32()?.cast_signed(), reader.at);
    let rest = match encoding {
        RAW => size.pixels() * format.bytes(),
        TIGHT => tight(reader, size, format.tight_bytes())?,
        SIZE | SCANCODES => 0,
        LIGHTS => 1,
        NAME => reader.text().map(|_| 0)?,
        _ => return broken("the screen used an encoding that was not agreed on"),
    };
    reader.take(rest)?;
    Ok(Rectangle { at, size, encoding, content })
}

/// Reads the head of a Tight rectangle whose pixels have so many bytes, and returns the length of its rest.
fn tight(reader: &mut Reader<'_>, size: Size, pixel: usize) -> Result<usize, Unread> {
    const FILL: u8 = 8;
    const FILTERED: u8 = 4;
    const PALETTE: u8 = 1;
    /// Less data than this is not compressed.
    const COMPRESSED_FROM: usize = 12;
    let kind = reader.u8()? >> 4;
    let data = match kind {
        FILL => return Ok(pixel),
        ..FILL if kind & FILTERED != 0 && reader.u8()? == PALETTE => {
            let colours = usize::from(reader.u8()?) + 1;
            reader.take(colours * pixel)?;
            if colours == 2 { usize::from(size.0).div_ceil(8) * usize::from(size.1) } else { size.pixels() }
        }
        ..FILL => size.pixels() * pixel,
        _ => return broken("the screen sent a lossy picture, which was not agreed on"),
    };
    if data < COMPRESSED_FROM {
        return Ok(data);
    }
    // Seven bits in each of two bytes, and eight in a third.
    let mut length = 0;
    for shift in [0, 7] {
        let byte = reader.u8()?;
        length |= usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(length);
        }
    }
    Ok(length | usize::from(reader.u8()?) << 14)
}

/// The head of a message with one rectangle of this size in the top left corner; its content follows.
pub(crate) fn one(size: Size, encoding: i32) -> Vec<u8> {
    let mut message = vec![UPDATE, 0, 0, 1];
    size.put_all(&mut message);
    message.put_i32(encoding);
    message
}
