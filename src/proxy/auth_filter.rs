//! Filters the authentication requests of an unverified server: it gets no cleartext password and no md5 hash.
//!
//! An attacker in between, or at the server's address, could ask for either of them; SCRAM reveals neither. tokio-postgres would
//! answer any request, so this filter works below it and closes the connection when such a request arrives.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

/// The kind, length and code of an authentication request, in bytes.
const HEAD: usize = 9;
const OK: [u8; 4] = [0, 0, 0, 0];
const PASSWORD: [u8; 4] = [0, 0, 0, 3];
const MD5: [u8; 4] = [0, 0, 0, 5];

/// Parses a server's messages up to AuthenticationOk.
#[derive(Default)]
struct AuthRequests {
    head: Vec<u8>,
    /// Bytes left of a message that is skipped.
    rest: usize,
    is_over: bool,
}

impl AuthRequests {
    fn inspect(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !self.is_over && !bytes.is_empty() {
            if self.rest > 0 {
                let passed = self.rest.min(bytes.len());
                self.rest -= passed;
                bytes = bytes.get(passed..).unwrap_or_default();
                continue;
            }
            let (byte, behind) = bytes.split_first().ok_or(io::ErrorKind::UnexpectedEof)?;
            self.head.push(*byte);
            bytes = behind;
            let Some((kind, length)) = self.head.split_first_chunk::<1>().and_then(|([kind], rest)| {
                let length = rest.first_chunk::<4>()?;
                Some((*kind, u32::from_be_bytes(*length) as usize))
            }) else {
                continue;
            };
            if kind != b'R' {
                self.rest = length.saturating_sub(4);
                self.head.clear();
            } else if let Some(code) = self.head.get(5..HEAD) {
                if code == PASSWORD || code == MD5 {
                    let why = "the server requested cleartext or MD5 password authentication, but its identity is not \
                        verified. Hint: use scram-sha-256, or set sslmode to verify-full";
                    return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
                }
                self.is_over = code == OK;
                self.rest = length.saturating_sub(8);
                self.head.clear();
            }
        }
        Ok(())
    }
}

/// A connection that fails when the server requests a reusable secret.
pub(super) struct AuthFilter<S> {
    stream: S,
    requests: AuthRequests,
}

impl<S> AuthFilter<S> {
    /// Creates the filter; `trusted` if the server has proven its identity or is on this machine.
    pub(super) fn new(stream: S, trusted: bool) -> Self {
        let requests = AuthRequests {
            is_over: trusted,
            ..AuthRequests::default()
        };
        Self { stream, requests }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthFilter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let new = buffer.filled().get(before..).unwrap_or_default();
        Poll::Ready(self.requests.inspect(new))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthFilter<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl<S: TlsStream + Unpin> TlsStream for AuthFilter<S> {
    fn channel_binding(&self) -> ChannelBinding {
        self.stream.channel_binding()
    }
}

/// Applies the filter inside TLS.
pub(super) struct AuthFilterTls<T> {
    pub(super) tls: T,
    pub(super) trusted: bool,
}

impl<S, T> TlsConnect<S> for AuthFilterTls<T>
where
    T: TlsConnect<S>,
    T::Future: Send + 'static,
{
    type Stream = AuthFilter<T::Stream>;
    type Error = T::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Stream, T::Error>> + Send>>;

    fn connect(self, stream: S) -> Self::Future {
        let connecting = self.tls.connect(stream);
        let trusted = self.trusted;
        Box::pin(async move { Ok(AuthFilter::new(connecting.await?, trusted)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(messages: &[&[u8]], trusted: bool) -> bool {
        let bytes = messages.concat();
        // The result does not depend on how the bytes are split.
        let all: Vec<bool> = (1..=bytes.len())
            .map(|size| {
                let mut requests = AuthFilter::new((), trusted).requests;
                bytes.chunks(size).all(|bytes| requests.inspect(bytes).is_ok())
            })
            .collect();
        assert!(all.windows(2).all(|pair| pair[0] == pair[1]));
        all[0]
    }

    #[test]
    fn cleartext_and_md5_authentication_requests_are_refused_unless_allowed() {
        let notice = b"N\0\0\0\x06\0\0";
        let scram = b"R\0\0\0\x17\0\0\0\x0aSCRAM-SHA-256\0\0";
        let clear = b"R\0\0\0\x08\0\0\0\x03";
        let md5 = b"R\0\0\0\x0c\0\0\0\x05salt";
        let ok = b"R\0\0\0\x08\0\0\0\0";
        let row = b"R\0\0\0\x08\0\0\0\x03";
        assert!(
            asked(&[notice, scram, ok, row], false),
            "what comes later is data"
        );
        for question in [&clear[..], md5] {
            assert!(!asked(&[notice, question], false));
            assert!(asked(&[notice, question], true));
        }
    }
}
