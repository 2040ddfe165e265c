//! A peer connection and its frames: a length of four bytes (big-endian) and the body, within TLS.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

/// The transport below the frames.
pub(crate) trait Transport: AsyncRead + AsyncWrite + Send + Sync + Unpin {
    /// Returns the TCP connection.
    fn tcp(&self) -> &TcpStream;
}

impl Transport for TlsStream<TcpStream> {
    fn tcp(&self) -> &TcpStream {
        self.get_ref().0
    }
}

#[cfg(test)]
impl Transport for TcpStream {
    fn tcp(&self) -> &TcpStream {
        self
    }
}

/// A connection that reads and writes whole frames.
pub(crate) struct Frames {
    socket: BufReader<Box<dyn Transport>>,
    limit: usize,
    /// Edition of the credentials that were used in the handshake.
    pub(crate) edition: u64,
}

impl Frames {
    pub(crate) fn new(socket: impl Transport + 'static, limit: usize, edition: u64) -> Frames {
        Frames {
            socket: BufReader::new(Box::new(socket)),
            limit,
            edition,
        }
    }

    /// Sets the size limit of a frame in bytes.
    pub(crate) fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    pub(crate) async fn write(&mut self, body: &[u8]) -> io::Result<()> {
        if body.len() > self.limit {
            return Err(too_large(body.len(), self.limit));
        }
        let mut frame = Vec::with_capacity(body.len() + 4);
        frame.extend_from_slice(&(body.len() as u32).to_be_bytes());
        frame.extend_from_slice(body);
        self.socket.write_all(&frame).await?;
        self.socket.flush().await
    }

    /// Reads the header of a frame and returns the length of its body; `None` if the peer closed the connection between
    /// two frames.
    pub(crate) async fn head(&mut self) -> io::Result<Option<usize>> {
        let mut head = [0u8; 4];
        match self.socket.read_exact(&mut head).await {
            Ok(_) => {}
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            Err(e) => return Err(e),
        }
        let length = u32::from_be_bytes(head) as usize;
        if length > self.limit {
            return Err(too_large(length, self.limit));
        }
        Ok(Some(length))
    }

    /// Reads the body of a frame.
    pub(crate) async fn body(&mut self, length: usize) -> io::Result<Vec<u8>> {
        // Grows with the received bytes, so that a header alone does not allocate its length.
        let mut body = Vec::with_capacity(length.min(64 << 10));
        (&mut self.socket)
            .take(length as u64)
            .read_to_end(&mut body)
            .await?;
        if body.len() < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(body)
    }

    /// Reads one whole frame.
    pub(crate) async fn read(&mut self) -> io::Result<Vec<u8>> {
        let length = self.head().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        self.body(length).await
    }

    /// Sends a frame and reads the answer.
    pub(crate) async fn exchange(&mut self, body: &[u8]) -> io::Result<Vec<u8>> {
        self.write(body).await?;
        self.read().await
    }

    /// Returns whether an idle connection can be used. If anything can be read from it, the peer has closed it or
    /// broken the protocol.
    pub(crate) fn is_reusable(&self) -> bool {
        let unread = self.socket.buffer().is_empty();
        let mut byte = [0u8; 1];
        let pending = self.socket.get_ref().tcp().try_read(&mut byte);
        unread && matches!(pending, Err(e) if e.kind() == io::ErrorKind::WouldBlock)
    }
}

fn too_large(length: usize, limit: usize) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("a frame of {length} bytes exceeds the limit of {limit} bytes"),
    )
}
