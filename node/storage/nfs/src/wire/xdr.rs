//! The encoding of RFC 4506: big-endian numbers, and byte strings that are padded to a multiple of four.

use bytes::{Buf as _, BufMut as _, Bytes};

use crate::error::NfsError;

/// Appends values to a message.
#[derive(Debug, Default)]
pub(super) struct XdrWriter(Vec<u8>);

/// Takes values from a message. None is larger than the message, and none is copied.
#[derive(Debug)]
pub(super) struct XdrReader(Bytes);

/// The zeros that follow a byte string of this length.
pub(super) fn padding(length: usize) -> &'static [u8] {
    &[0; 3][..length.next_multiple_of(4) - length]
}

impl XdrWriter {
    pub(super) fn u32(&mut self, value: u32) -> &mut Self {
        self.0.put_u32(value);
        self
    }

    pub(super) fn u64(&mut self, value: u64) -> &mut Self {
        self.0.put_u64(value);
        self
    }

    pub(super) fn length(&mut self, length: usize) -> &mut Self {
        self.u32(u32::try_from(length).expect("no request is that large"))
    }

    /// A byte string whose length the protocol fixes.
    pub(super) fn fixed(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.put_slice(bytes);
        self
    }

    pub(super) fn opaque(&mut self, bytes: &[u8]) -> &mut Self {
        self.length(bytes.len()).fixed(bytes).fixed(padding(bytes.len()))
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.0
    }
}

impl XdrReader {
    pub(super) fn new(message: Bytes) -> Self {
        Self(message)
    }

    pub(super) fn u32(&mut self) -> Result<u32, NfsError> {
        self.fixed().map(u32::from_be_bytes)
    }

    pub(super) fn u64(&mut self) -> Result<u64, NfsError> {
        self.fixed().map(u64::from_be_bytes)
    }

    pub(super) fn bool(&mut self) -> Result<bool, NfsError> {
        match self.u32()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(NfsError::Protocol("a flag is neither set nor clear")),
        }
    }

    pub(super) fn fixed<const LENGTH: usize>(&mut self) -> Result<[u8; LENGTH], NfsError> {
        let mut value = [0; LENGTH];
        self.0.try_copy_to_slice(&mut value).map_err(|_| TRUNCATED)?;
        Ok(value)
    }

    pub(super) fn opaque(&mut self) -> Result<Bytes, NfsError> {
        let length = self.u32()? as usize;
        let padded = length.checked_next_multiple_of(4).filter(|padded| *padded <= self.0.len()).ok_or(TRUNCATED)?;
        let mut value = self.0.split_to(padded);
        value.truncate(length);
        Ok(value)
    }

    pub(super) fn into_rest(self) -> Bytes {
        self.0
    }
}

const TRUNCATED: NfsError = NfsError::Protocol("a reply is truncated");

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn values_are_read_as_they_were_written(small: u32, text: Vec<u8>, large: u64) {
            let mut writer = XdrWriter::default();
            writer.u32(small).opaque(&text).u64(large);
            let message = Bytes::from(writer.into_bytes());
            let read = |message| {
                let mut reader = XdrReader::new(message);
                Ok::<_, NfsError>((reader.u32()?, reader.opaque()?, reader.u64()?))
            };

            prop_assert_eq!(message.len() % 4, 0);
            prop_assert_eq!(read(message.clone()), Ok((small, text.into(), large)));
            for length in 0..message.len() {
                prop_assert_eq!(read(message.slice(..length)), Err(TRUNCATED));
            }
        }
    }
}
