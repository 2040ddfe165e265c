//! One network connection of a session, plain or encrypted by the proxy.
//!
//! A TLS connection accepts bytes before the network does. Until they are sent ([`Stream::is_flushed`]), nothing more is read
//! from the other side, so a slow reader slows down its own server here too.

use super::relay::SHARED;
use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

/// A plain or encrypted connection.
pub(crate) enum Stream {
    Plain(TcpStream),
    Encrypted(Box<Encrypted>),
    /// The proxy itself is using the connection, or has closed it.
    Taken,
}

/// A TLS connection.
pub(crate) struct Encrypted {
    stream: TlsStream<Rewind>,
    /// The TLS layer holds bytes that have not been sent.
    has_unflushed: bool,
}

impl From<TcpStream> for Stream {
    fn from(stream: TcpStream) -> Self {
        Self::Plain(stream)
    }
}

impl From<TlsStream<Rewind>> for Stream {
    fn from(stream: TlsStream<Rewind>) -> Self {
        Self::Encrypted(Box::new(Encrypted {
            stream,
            has_unflushed: false,
        }))
    }
}

/// Whether the peer is on this machine. If both addresses are local, Linux uses the called address as the caller's too.
pub(crate) fn is_local(stream: &TcpStream) -> bool {
    let address = |found: io::Result<std::net::SocketAddr>| found.map(|at| at.ip().to_canonical());
    match (address(stream.peer_addr()), address(stream.local_addr())) {
        (Ok(other), Ok(own)) => other.is_loopback() || other == own,
        _ => false,
    }
}

impl Stream {
    fn socket(&self) -> Option<&TcpStream> {
        match self {
            Self::Plain(stream) => Some(stream),
            Self::Encrypted(side) => Some(&side.stream.get_ref().0.stream),
            Self::Taken => None,
        }
    }

    /// Whether the peer is on this machine.
    pub(crate) fn is_local(&self) -> bool {
        self.socket().is_some_and(is_local)
    }

    /// The address from which the peer sees the connection.
    pub(crate) fn local_address(&self) -> Option<std::net::IpAddr> {
        Some(self.socket()?.local_addr().ok()?.ip().to_canonical())
    }

    /// See [`listener::set_keepalives`](super::listener::set_keepalives).
    pub(crate) fn set_keepalives(&self, is_suspect: bool) {
        if let Some(socket) = self.socket() {
            // It fails only for a socket that has been closed.
            let _ = super::listener::set_keepalives(socket, is_suspect);
        }
    }

    /// How many retransmissions or probes in a row the peer has not acknowledged.
    pub(crate) fn unanswered_packets(&self) -> u8 {
        self.socket().map_or(0, |socket| {
            matriarch_base::sys::unanswered_packets(socket.as_fd())
        })
    }

    /// Whether the proxy encrypts the connection.
    pub(crate) fn is_encrypted(&self) -> bool {
        matches!(self, Self::Encrypted(_))
    }

    /// Whether everything written has been handed to the network.
    pub(crate) fn is_flushed(&self) -> bool {
        match self {
            Self::Plain(_) | Self::Taken => true,
            Self::Encrypted(side) => !side.has_unflushed,
        }
    }

    /// Writes and flushes all bytes.
    pub(crate) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes).await?;
        self.flush().await
    }

    /// Sends final bytes, as far as they are accepted at once, and shuts down the sending side.
    pub(crate) fn close_with(&mut self, words: &[u8]) {
        if words.is_empty() && !matches!(self, Self::Encrypted(_)) {
            return;
        }
        let mut context = Context::from_waker(Waker::noop());
        if !words.is_empty() {
            let _ = Pin::new(&mut *self).poll_write(&mut context, words);
        }
        let _ = Pin::new(&mut *self).poll_shutdown(&mut context);
        let Some(stream) = self.socket() else { return };
        // Closing a socket with unread bytes resets the connection, and the final message would be lost.
        SHARED.with_borrow_mut(|shared| {
            let _ = stream.try_read(shared);
        });
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Encrypted(side) => Pin::new(&mut side.stream).poll_read(context, buffer),
            Self::Taken => Poll::Pending,
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Encrypted(side) => {
                let taken = ready!(Pin::new(&mut side.stream).poll_write(context, bytes))?;
                side.has_unflushed = true;
                if let Poll::Ready(flushed) = side.poll_flush(context) {
                    flushed?;
                }
                Poll::Ready(Ok(taken))
            }
            Self::Taken => Poll::Pending,
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(context),
            Self::Encrypted(side) => side.poll_flush(context),
            Self::Taken => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Encrypted(side) => Pin::new(&mut side.stream).poll_shutdown(context),
            Self::Taken => Poll::Ready(Ok(())),
        }
    }
}

impl Encrypted {
    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.has_unflushed = false;
        Poll::Ready(Ok(()))
    }
}

/// A connection that first returns bytes that were already read from it.
pub(crate) struct Rewind {
    prefix: Vec<u8>,
    stream: TcpStream,
}

impl Rewind {
    pub(crate) fn new(prefix: Vec<u8>, stream: TcpStream) -> Self {
        Self { prefix, stream }
    }
}

impl AsyncRead for Rewind {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.prefix.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }
        let length = self.prefix.len().min(buffer.remaining());
        buffer.put_slice(self.prefix.get(..length).unwrap_or_default());
        self.prefix.drain(..length);
        if self.prefix.is_empty() {
            self.prefix = Vec::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Rewind {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
