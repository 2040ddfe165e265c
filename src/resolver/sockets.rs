//! The users who own TCP sockets of this machine. An address says where a connection comes from, but not who has opened it, and any user
//! can listen on a port that is free.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The state `LISTEN` in the kernel's tables, which list such sockets first.
const LISTENS: &str = "0A";

/// A TCP socket in this network namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Socket {
    local: SocketAddr,
    remote: SocketAddr,
    listens: bool,
    /// The user who has created it.
    pub uid: u32,
    /// Its number in `/proc/PID/fd`; zero if no process has it open.
    pub inode: u64,
}

/// The user of the client at `client` that is connected to `server`; `None` if it is not a process of this machine. Blocking.
///
/// # Errors
/// The kernel's tables cannot be read.
pub fn client_user(client: SocketAddr, server: SocketAddr) -> io::Result<Option<u32>> {
    let ends = (canonical(client), canonical(server));
    for table in tables()? {
        for socket in table {
            let socket = socket?;
            // A socket that has been closed is listed as root's.
            if (socket.local, socket.remote) == ends && socket.inode != 0 {
                return Ok(Some(socket.uid));
            }
        }
    }
    Ok(None)
}

/// The listening sockets that overlap with this address, which may be unspecified. Blocking.
///
/// # Errors
/// The kernel's tables cannot be read.
pub fn listeners(at: SocketAddr) -> io::Result<Vec<Socket>> {
    let ip = at.ip().to_canonical();
    let mut found = Vec::new();
    for table in tables()? {
        for socket in table {
            let socket = socket?;
            if !socket.listens {
                break;
            }
            let theirs = socket.local.ip();
            let overlaps = theirs == ip || theirs.is_unspecified() || ip.is_unspecified();
            if overlaps && socket.local.port() == at.port() {
                found.push(socket);
            }
        }
    }
    Ok(found)
}

fn tables() -> io::Result<Vec<impl Iterator<Item = io::Result<Socket>>>> {
    let mut files = vec![File::open("/proc/thread-self/net/tcp")?];
    match File::open("/proc/thread-self/net/tcp6") {
        Ok(file) => files.push(file),
        // The kernel has no IPv6.
        Err(why) if why.kind() == ErrorKind::NotFound => {}
        Err(why) => return Err(why),
    }
    let parsed = |line: io::Result<String>| parse(&line?).ok_or_else(|| ErrorKind::InvalidData.into());
    let sockets = |file| BufReader::new(file).lines().skip(1).map(parsed);
    Ok(files.into_iter().map(sockets).collect())
}

fn parse(line: &str) -> Option<Socket> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, local, remote, state, _, _, _, uid, _, inode, ..] = fields[..] else {
        return None;
    };
    Some(Socket {
        local: address(local)?,
        remote: address(remote)?,
        listens: state == LISTENS,
        uid: uid.parse().ok()?,
        inode: inode.parse().ok()?,
    })
}

/// Parses an address, which is written as words of four bytes in native byte order, and its port.
fn address(text: &str) -> Option<SocketAddr> {
    let (hex, port) = text.split_once(':')?;
    let word = |at: usize| Some(u32::from_str_radix(hex.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let ip: IpAddr = if hex.len() == 8 {
        Ipv4Addr::from(word(0)?).into()
    } else {
        let bytes = [word(0)?, word(8)?, word(16)?, word(24)?].concat();
        Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).into()
    };
    Some(canonical((ip, u16::from_str_radix(port, 16).ok()?).into()))
}

fn canonical(address: SocketAddr) -> SocketAddr {
    (address.ip().to_canonical(), address.port()).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn addresses_are_parsed_from_the_proc_net_format() {
        for (text, expected) in [
            ("0100007F:1538", "127.0.0.1:5432"),
            ("0000000000000000FFFF00000100007F:1538", "127.0.0.1:5432"),
            ("00000000000000000000000001000000:1538", "[::1]:5432"),
        ] {
            assert_eq!(address(text).unwrap().to_string(), expected);
        }
    }

    #[test]
    fn a_client_has_a_user_until_it_closes_its_socket() {
        let own = tempfile::tempfile().unwrap().metadata().unwrap().uid();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let found = listeners(server).unwrap();
        assert_eq!(Vec::from_iter(found.iter().map(|it| it.uid)), [own]);
        let stream = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        assert_eq!(client_user(client, server).unwrap(), Some(own));
        drop(stream);
        assert_eq!(client_user(client, server).unwrap(), None);
    }
}
