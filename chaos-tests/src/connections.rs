//! Opens many connections to one port: idle sessions, short sessions, and connections that violate the protocol.

use crate::stub_server::log_in;
use matriarch_base::clock::boot_ns;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use std::io;
use std::net::Ipv4Addr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Each client needs two in the proxy, and two here.
const DESCRIPTORS: u64 = 65_536;
/// The number of connections that are opened concurrently.
const CONCURRENCY: usize = 64;
/// Queries of which the median is taken.
const QUERIES: usize = 500;
const QUERY: &[u8] = b"Q\0\0\0\x0bSELECT\0";
const TERMINATE: &[u8] = b"X\0\0\0\x04";

/// Raises the file descriptor limit as far as permitted; child processes inherit it.
pub fn raise_fd_limit() {
    let hard = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(_, hard)| hard);
    let _ = setrlimit(Resource::RLIMIT_NOFILE, DESCRIPTORS, DESCRIPTORS.max(hard))
        .or_else(|_| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
}

/// The number of clients that the file descriptor limit allows, up to `wanted`.
pub fn max_clients(wanted: usize) -> usize {
    let soft = getrlimit(Resource::RLIMIT_NOFILE).map_or(1_024, |(soft, _)| soft);
    wanted.min((usize::try_from(soft).unwrap_or(usize::MAX) - 500) / 2)
}

/// Opens `count` idle sessions.
///
/// # Errors
/// One could not log in.
pub async fn open_idle(at: Ipv4Addr, port: u16, count: usize) -> io::Result<Vec<TcpStream>> {
    let mut streams = Vec::with_capacity(count);
    while streams.len() < count {
        let batch = CONCURRENCY.min(count - streams.len());
        let opening: Vec<_> = (0..batch).map(|_| tokio::spawn(log_in(at, port))).collect();
        for session in opening {
            streams.push(session.await??);
        }
    }
    Ok(streams)
}

/// Runs at least `count` sessions with one query each, some concurrently. Returns their number.
///
/// # Errors
/// One was not served.
pub async fn churn(at: Ipv4Addr, port: u16, count: usize) -> io::Result<usize> {
    let each = count.div_ceil(CONCURRENCY);
    let tasks: Vec<_> = (0..CONCURRENCY)
        .map(|_| {
            tokio::spawn(async move {
                for _ in 0..each {
                    short_session(at, port).await?;
                }
                Ok::<_, io::Error>(())
            })
        })
        .collect();
    for task in tasks {
        task.await??;
    }
    Ok(each * CONCURRENCY)
}

async fn short_session(at: Ipv4Addr, port: u16) -> io::Result<()> {
    let mut session = log_in(at, port).await?;
    query(&mut session).await?;
    session.write_all(TERMINATE).await?;
    while session.read(&mut [0; 64]).await? > 0 {}
    Ok(())
}

/// Opens `count` invalid connections: half of them stall in the handshake, and the others send HTTP.
///
/// # Errors
/// One could not even connect.
pub async fn open_invalid(at: Ipv4Addr, port: u16, count: usize) -> io::Result<Vec<TcpStream>> {
    let mut streams = Vec::with_capacity(count);
    for n in 0..count {
        let mut stream = TcpStream::connect((at, port)).await?;
        let payload: &[u8] = if n % 2 == 0 {
            &[0, 0, 0]
        } else {
            b"GET / HTTP/1.1\r\n\r\n"
        };
        stream.write_all(payload).await?;
        streams.push(stream);
    }
    Ok(streams)
}

/// The median time of a query, in microseconds.
///
/// # Errors
/// The session has ended.
pub async fn median_latency_us(session: &mut TcpStream) -> io::Result<u64> {
    let mut times = Vec::with_capacity(QUERIES);
    for _ in 0..QUERIES {
        let started = boot_ns();
        query(session).await?;
        times.push((boot_ns() - started) / 1_000);
    }
    times.sort_unstable();
    Ok(times[QUERIES / 2])
}

async fn query(session: &mut TcpStream) -> io::Result<()> {
    session.write_all(QUERY).await?;
    match session.read(&mut [0; 64]).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}
