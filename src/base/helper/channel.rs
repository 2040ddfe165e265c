//! The connection between the daemon and a helper process: one line of JSON for each message.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

/// The length of the longest accepted line, in bytes.
pub const LINE_LIMIT: usize = 1 << 20;

/// One end of a connection.
pub struct Channel<S = UnixStream> {
    stream: BufReader<S>,
    /// The part of the next line that has been read.
    line: Vec<u8>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Channel<S> {
    /// Takes over a connected stream.
    pub fn new(stream: S) -> Self {
        Self {
            stream: BufReader::new(stream),
            line: Vec::new(),
        }
    }

    /// Sends a message. After an error or a timeout, the connection must not be used again.
    pub async fn send(&mut self, message: &impl Serialize, timeout: Duration) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        let sent = async {
            self.stream.write_all(&line).await?;
            self.stream.flush().await
        };
        tokio::time::timeout(timeout, sent).await?
    }

    /// Reads the next message. Cancel-safe: a partly read line is kept.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let room = u64::try_from(LINE_LIMIT.saturating_sub(self.line.len())).unwrap_or(0);
        let mut limited = (&mut self.stream).take(room);
        limited.read_until(b'\n', &mut self.line).await?;
        if self.line.last() != Some(&b'\n') {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let message = serde_json::from_slice(&self.line);
        self.line.clear();
        Ok(message?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_cancelled_read_loses_nothing() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let mut channel = Channel::new(ours);
        theirs.write_all(b"[1,").await.unwrap();
        let early = tokio::time::timeout(Duration::from_millis(20), channel.receive::<Vec<u8>>()).await;
        assert!(early.is_err());
        theirs.write_all(b"2]\n").await.unwrap();
        assert_eq!(channel.receive::<Vec<u8>>().await.unwrap(), [1, 2]);
        channel.send(&[3], Duration::from_secs(10)).await.unwrap();
        let mut theirs = Channel::new(theirs);
        assert_eq!(theirs.receive::<Vec<u8>>().await.unwrap(), [3]);
        drop(theirs);
        let closed = channel.receive::<Vec<u8>>().await.unwrap_err();
        assert_eq!(closed.kind(), io::ErrorKind::UnexpectedEof);
    }
}
