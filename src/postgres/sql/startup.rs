//! Logs in to a server on this machine with a startup packet of our own.
//!
//! The driver's packet can name only a database whose name is UTF-8, and asks for a conversion to UTF-8, which not every encoding has.

use super::connections::Connection;
use super::routes::ConnectError;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio_postgres::config::SslMode;
use tokio_postgres::{Config, NoTls};

/// The `application_name` of the daemon's sessions. Data from the time of an upgrade has a frozen schema for all other names.
pub(super) const APPLICATION: &str = "matriarch";
/// Version 3.0 of the protocol.
const PROTOCOL: u32 = 3 << 16;

/// How a session exchanges text.
#[derive(Clone, Copy)]
pub(crate) enum Encoding {
    /// As it is stored; see [`NO_CONVERSION`](matriarch_base::sql::NO_CONVERSION).
    Bytes,
    /// Converted, for statements that name the objects which an earlier one has listed.
    Utf8,
}

/// A login.
pub(crate) struct Startup<'a> {
    pub(crate) user: &'a str,
    pub(crate) password: Option<&'a str>,
    pub(crate) database: &'a [u8],
    pub(crate) encoding: Encoding,
    pub(crate) options: &'a str,
}

impl Startup<'_> {
    /// Logs in on a new stream, which is already encrypted if it is to be.
    pub(crate) async fn log_in<S>(&self, mut stream: S) -> Result<Connection, ConnectError>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        stream.write_all(&self.packet()?).await?;
        let mut config = Config::new();
        config.user(self.user).ssl_mode(SslMode::Disable);
        if let Some(password) = self.password {
            config.password(password);
        }
        let stream = WithoutStartup {
            stream,
            is_first_write: true,
        };
        Ok(Connection::spawn(
            Box::pin(config.connect_raw(stream, NoTls)).await?,
        ))
    }

    fn packet(&self) -> io::Result<Vec<u8>> {
        let encoding = match self.encoding {
            Encoding::Bytes => "SQL_ASCII",
            Encoding::Utf8 => "UTF8",
        };
        let parameters = [
            ("user", self.user.as_bytes()),
            ("database", self.database),
            ("client_encoding", encoding.as_bytes()),
            ("application_name", APPLICATION.as_bytes()),
            ("options", self.options.as_bytes()),
        ];
        let mut body = PROTOCOL.to_be_bytes().to_vec();
        for (name, value) in parameters {
            if value.contains(&0) {
                return Err(io::Error::other(format!("the {name} name contains a zero byte")));
            }
            body.extend([name.as_bytes(), b"\0", value, b"\0"].concat());
        }
        body.push(0);
        let length = u32::try_from(size_of::<u32>() + body.len()).map_err(io::Error::other)?;
        Ok([length.to_be_bytes().as_slice(), &body].concat())
    }
}

/// A stream that discards the driver's startup packet, which is its first write.
struct WithoutStartup<S> {
    stream: S,
    is_first_write: bool,
}

impl<S: AsyncRead + Unpin> AsyncRead for WithoutStartup<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WithoutStartup<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if std::mem::take(&mut self.is_first_write) {
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
