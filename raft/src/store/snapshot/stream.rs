//! Streams a state into and out of a snapshot file, one checksummed chunk at a time.

use super::{CHUNK, FORMAT};
use crate::codec::{self, Corrupt, HEADER, Header, Role, STATE_MAX};
use bytes::{Buf, Bytes};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

/// Number of bytes between syncs while a snapshot is written.
///
/// Otherwise the kernel gathers hundreds of megabytes and writes them in one go, and the log's own
/// sync on the same disk waits behind them. 4 MiB take 40 ms at 100 MB/s.
const SYNC_EVERY: u64 = 4 * 1024 * 1024;

/// Writes a state into a file, buffering one chunk.
pub struct SnapshotWriter {
    file: File,
    machine: u8,
    chunk: Vec<u8>,
    /// Chunks written.
    count: u64,
    /// Bytes of state written, without the chunk in memory.
    total: u64,
    unsynced: u64,
}

impl SnapshotWriter {
    pub(super) fn create(path: &Path, index: u64, machine: u8, meta: &[u8]) -> io::Result<Self> {
        let mut writer = Self {
            file: File::create(path)?,
            machine,
            chunk: Vec::with_capacity(CHUNK),
            count: 0,
            total: 0,
            unsynced: 0,
        };
        let body = [&FORMAT.to_le_bytes(), meta].concat();
        writer.frame(Role::SnapshotMeta, index, &body)?;
        Ok(writer)
    }

    /// Writes the last chunk and the end record, and syncs the file.
    pub(super) fn finish(mut self) -> io::Result<()> {
        if !self.chunk.is_empty() {
            self.flush_chunk()?;
        }
        self.frame(Role::SnapshotEnd, self.count, &self.total.to_le_bytes())?;
        self.file.sync_all()
    }

    fn flush_chunk(&mut self) -> io::Result<()> {
        let chunk = std::mem::take(&mut self.chunk);
        self.frame(Role::SnapshotChunk, self.count, &chunk)?;
        self.count += 1;
        self.total += chunk.len() as u64;
        self.chunk = chunk;
        self.chunk.clear();
        Ok(())
    }

    fn frame(&mut self, role: Role, index: u64, body: &[u8]) -> io::Result<()> {
        let record = codec::frame(role, self.machine, index, body).map_err(invalid)?;
        self.file.write_all(&record)?;
        self.unsynced += record.len() as u64;
        if self.unsynced >= SYNC_EVERY {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(())
    }
}

impl Write for SnapshotWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let fits = bytes.len().min(CHUNK - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..fits]);
        if self.chunk.len() == CHUNK {
            if self.total + CHUNK as u64 > STATE_MAX {
                return Err(invalid("the state exceeds the size limit"));
            }
            self.flush_chunk()?;
        }
        Ok(fits)
    }

    /// Does nothing: only the last chunk may be partial.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a state from a file. Verifies each chunk's checksum before returning any of its bytes.
pub struct SnapshotReader {
    file: File,
    machine: u8,
    chunk: Bytes,
    /// Chunks read.
    count: u64,
    /// Bytes of state read, including the current chunk.
    total: u64,
    ended: bool,
}

impl SnapshotReader {
    /// Returns the metadata, and a reader for the state.
    pub(super) fn open(path: &Path) -> io::Result<(Bytes, Self)> {
        let mut file = File::open(path)?;
        let (header, mut meta) = next_frame(&mut file)?;
        if header.role != Role::SnapshotMeta as u8 {
            return Err(invalid("it has no snapshot header"));
        }
        let format = meta.try_get_u16_le().map_err(invalid)?;
        if format != FORMAT {
            return Err(newer(format!(
                "its format {format} is unknown to this build"
            )));
        }
        let reader = Self {
            file,
            machine: header.machine,
            chunk: Bytes::new(),
            count: 0,
            total: 0,
            ended: false,
        };
        Ok((meta, reader))
    }

    /// The kind of the machine whose state this is.
    pub fn machine(&self) -> u8 {
        self.machine
    }

    /// Checks that the state was read to its end, and that nothing follows.
    pub fn finish(mut self) -> io::Result<()> {
        if self.fill()? {
            Err(invalid("trailing bytes after the state"))
        } else {
            Ok(())
        }
    }

    /// Verifies and discards the rest.
    pub(super) fn skip(&mut self) -> io::Result<()> {
        while self.fill()? {
            self.chunk.clear();
        }
        Ok(())
    }

    /// Reads the next chunk if the buffer is empty. Returns false at the end.
    fn fill(&mut self) -> io::Result<bool> {
        while self.chunk.is_empty() && !self.ended {
            let (header, body) = next_frame(&mut self.file)?;
            if header.index != self.count || header.machine != self.machine {
                return Err(invalid(format!("chunk {} is missing", self.count)));
            }
            if header.role == Role::SnapshotChunk as u8 {
                self.count += 1;
                self.total += body.len() as u64;
                self.chunk = body;
            } else if header.role == Role::SnapshotEnd as u8 {
                self.end(&body)?;
            } else {
                return Err(invalid("it contains a record of another kind"));
            }
        }
        Ok(!self.chunk.is_empty())
    }

    fn end(&mut self, body: &[u8]) -> io::Result<()> {
        if *body != self.total.to_le_bytes() {
            return Err(invalid("its length is wrong"));
        }
        if self.file.read(&mut [0])? != 0 {
            return Err(invalid("it has trailing bytes"));
        }
        self.ended = true;
        Ok(())
    }
}

impl Read for SnapshotReader {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        if !self.fill()? {
            return Ok(0);
        }
        let fits = to.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut to[..fits]);
        Ok(fits)
    }
}

fn next_frame(file: &mut File) -> io::Result<(Header, Bytes)> {
    // A truncated file counts as damaged.
    let cut = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof => invalid("it is truncated"),
        _ => error,
    };
    let mut bytes = [0; HEADER];
    file.read_exact(&mut bytes).map_err(cut)?;
    let header = Header::read(&bytes).map_err(invalid)?;
    let mut body = vec![0; header.len];
    file.read_exact(&mut body).map_err(cut)?;
    header.check(&body).map_err(|corrupt| match corrupt {
        Corrupt::Version(_) => newer(corrupt),
        corrupt => invalid(corrupt),
    })?;
    Ok((header, body.into()))
}

/// The error for an intact snapshot in another format, which must not cause a wipe.
fn newer(why: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, why.to_string())
}

fn invalid(why: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_string())
}
