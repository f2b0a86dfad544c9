//! The byte range of a file that holds an image: the whole file or, for example, a disk inside an archive.

use std::{fmt::Debug, fs::File, io, os::unix::fs::FileExt, sync::Arc};

use crate::header::ImageRefusal;

/// A file that is read at any offset, on this host or on another.
pub trait ImageFile: Debug + Send + Sync {
    /// Reads some bytes; none at its end. Blocks.
    ///
    /// # Errors
    /// Those of its storage.
    fn read_some(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// The file itself, if it is on this host.
    fn as_local(&self) -> Option<&File> {
        None
    }
}

impl ImageFile for File {
    fn read_some(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.read_at(buffer, offset)
    }

    fn as_local(&self) -> Option<&File> {
        Some(self)
    }
}

/// The chunks of a file, in order.
impl ImageFile for Vec<FileSlice> {
    fn read_some(&self, buffer: &mut [u8], mut offset: u64) -> io::Result<usize> {
        for chunk in self {
            let Some(later) = offset.checked_sub(chunk.bytes) else { return chunk.read_at(buffer, offset) };
            offset = later;
        }
        Ok(0)
    }
}

/// A part of a file. Clones share the file.
#[derive(Debug, Clone)]
pub struct FileSlice {
    pub(crate) file: Arc<dyn ImageFile>,
    /// First byte in the file.
    pub(crate) start: u64,
    /// Length in bytes.
    pub(crate) bytes: u64,
}

/// Reason why an image cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImageReadError {
    /// The storage failed.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// Its content is refused.
    #[error(transparent)]
    Refused(#[from] ImageRefusal),
}

impl FileSlice {
    /// A whole file of this length.
    pub fn new(file: impl ImageFile + 'static, bytes: u64) -> Self {
        Self { file: Arc::new(file), start: 0, bytes }
    }

    /// The file that is split into these chunks.
    #[must_use]
    pub fn joined(chunks: Vec<Self>) -> Self {
        let bytes = chunks.iter().map(Self::bytes).fold(0, u64::saturating_add);
        Self::new(chunks, bytes)
    }

    /// Its length, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The `bytes` bytes at `offset`, if they are in range.
    pub(crate) fn slice(&self, offset: u64, bytes: u64) -> Option<Self> {
        if offset.checked_add(bytes)? > self.bytes {
            return None;
        }
        Some(Self { file: Arc::clone(&self.file), start: self.start + offset, bytes })
    }

    /// Reads as much of `buffer` as there is from `offset` on.
    pub(crate) fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let left = usize::try_from(self.bytes.saturating_sub(offset)).unwrap_or(usize::MAX);
        let length = buffer.len().min(left);
        let mut done = 0;
        while done < length {
            match self.file.read_some(&mut buffer[done..length], self.start + offset + done as u64) {
                Ok(0) => break,
                Ok(bytes) => done += bytes,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    /// The first `max` bytes, or as many as there are.
    ///
    /// # Errors
    /// Those of its storage.
    pub fn head(&self, max: usize) -> io::Result<Vec<u8>> {
        let mut head = vec![0; max];
        let bytes = self.read_at(&mut head, 0)?;
        head.truncate(bytes);
        Ok(head)
    }
}
