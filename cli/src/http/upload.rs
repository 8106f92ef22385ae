//! Streaming request bodies, read from a file, standard input or a tar archive that is created on the fly.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal, PipeReader, PipeWriter, Read};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use mesh_archive::{Root, pack};
use tokio::sync::mpsc;

use crate::error::CliError;
use crate::output::byte_counter::ByteCounter;

/// Size of the read buffer, in bytes.
const CHUNK_SIZE: usize = 128 << 10;

/// The data source of an upload, with a name for error messages.
pub struct Source {
    name: String,
    reader: Box<dyn Read + Send>,
}

struct Counted(Box<dyn Read + Send>, ByteCounter);

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|length| self.1.add(*length))
    }
}

impl Source {
    /// Opens the file at `path` as a source.
    pub fn file(path: &str) -> Result<Self, CliError> {
        let file = File::open(path).map_err(|source| CliError::File {
            path: path.to_owned(),
            source,
        })?;
        Ok(Self {
            name: path.to_owned(),
            reader: Box::new(file),
        })
    }

    /// Uses standard input as a source. If it is a terminal, returns a usage error that includes `hint`.
    pub fn standard_input(hint: &str) -> Result<Self, CliError> {
        let input = io::stdin();
        if input.is_terminal() {
            return Err(CliError::Usage(format!("standard input is a terminal: {hint}")));
        }
        Ok(Self {
            name: "standard input".to_owned(),
            reader: Box::new(input),
        })
    }

    /// Returns a source that archives the absolute `path` on a background thread during the upload. `name` overrides
    /// the name of the top-level entry (see [`pack`]).
    pub fn packed(path: PathBuf, name: Option<OsString>) -> Result<Self, CliError> {
        let shown = path.display().to_string();
        Self::generated(shown, move |to| {
            pack(&Root::open(Path::new("/"))?, &path, name.as_deref(), to)
        })
    }

    /// Returns a source with the data that `write` produces on a background thread. `name` appears in error messages.
    pub fn generated(
        name: String,
        write: impl FnOnce(PipeWriter) -> io::Result<()> + Send + 'static,
    ) -> Result<Self, CliError> {
        let (archive, to) = io::pipe()?;
        let packing = thread::spawn(move || write(to));
        Ok(Self {
            name,
            reader: Box::new(ArchiveReader {
                archive,
                packing: Some(packing),
            }),
        })
    }

    /// Returns a source that yields `prefix` before the data of this source.
    pub fn with_prefix(self, prefix: Vec<u8>) -> Self {
        Self {
            name: self.name,
            reader: Box::new(io::Cursor::new(prefix).chain(self.reader)),
        }
    }

    /// Wraps this source so that `counter` counts the bytes read from it.
    pub fn with_progress(self, counter: ByteCounter) -> Self {
        Self {
            name: self.name,
            reader: Box::new(Counted(self.reader, counter)),
        }
    }

    /// Starts reading on a background thread. Returns the request body and a channel that receives the read error, if
    /// any. A read error also aborts the body.
    pub fn into_body(self) -> (Upload, mpsc::Receiver<CliError>) {
        let (sender, chunks) = mpsc::channel(4);
        let (failed, failure) = mpsc::channel(1);
        // Use a plain thread instead of `spawn_blocking`. The read may block forever, and the runtime waits for its
        // blocking pool on shutdown.
        thread::spawn(move || {
            if let Err(source) = send(self.reader, &sender) {
                let kind = source.kind();
                // Report the read error to the caller and abort the request body. Ignore send errors, which only occur
                // if the request has already finished.
                let _ = failed.blocking_send(CliError::File {
                    path: self.name,
                    source,
                });
                let _ = sender.blocking_send(Err(kind.into()));
            }
        });
        (Upload(chunks), failure)
    }
}

/// A reader for a tar archive that another thread is writing. If that thread fails, the last read returns its error
/// instead of end of file.
struct ArchiveReader {
    archive: PipeReader,
    packing: Option<JoinHandle<io::Result<()>>>,
}

impl Read for ArchiveReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.archive.read(buffer)?;
        if let Some(packing) = self.packing.take_if(|_| read == 0) {
            packing
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("the thread that creates the archive panicked")))?;
        }
        Ok(read)
    }
}

fn send(mut reader: impl Read, chunks: &mpsc::Sender<io::Result<Bytes>>) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_SIZE];
    loop {
        match reader.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Ok(0) => return Ok(()),
            read => {
                if chunks
                    .blocking_send(Ok(Bytes::copy_from_slice(&buffer[..read?])))
                    .is_err()
                {
                    return Ok(());
                }
            }
        }
    }
}

/// An HTTP request body that streams the chunks read from a [`Source`].
pub struct Upload(mpsc::Receiver<io::Result<Bytes>>);

impl Body for Upload {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        self.0
            .poll_recv(context)
            .map(|chunk| chunk.map(|chunk| chunk.map(Frame::data)))
    }
}
