//! Checks of the built-in proxy: its ports, and whether the limit of open files allows `max_connections`.

use crate::config::Proxy;
use nix::sys::resource::{Resource, getrlimit};

/// File descriptors per client: one for its connection, one for the server's.
const EACH: u64 = 2;
/// File descriptors for listeners, reactors, the link to the daemon and requests to other proxies.
const BESIDES: u64 = 64;

/// The proxy's listen addresses with their keys.
pub(crate) fn listeners(proxy: &Proxy) -> [(&'static str, String); 2] {
    [("proxy.rw", proxy.rw.clone()), ("proxy.ro", proxy.ro.clone())]
}

/// Checks the hard limit of open files of this process, which a daemon started from this shell inherits.
pub(super) fn limit(proxy: &Proxy) -> Option<String> {
    // The proxy itself raises the soft limit to the hard one.
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
    short(proxy.max_connections, hard)
}

fn short(most: usize, hard: u64) -> Option<String> {
    let needed = u64::try_from(most)
        .unwrap_or(u64::MAX)
        .saturating_mul(EACH)
        .saturating_add(BESIDES);
    (hard < needed).then(|| {
        let room = hard.saturating_sub(BESIDES) / EACH;
        format!(
            "proxy.max_connections: {most} clients need {needed} file descriptors, but the current hard limit is {hard} \
             (`ulimit -Hn`), enough for {room} clients. Hint: for a systemd service, set LimitNOFILE in its unit"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::short;

    #[test]
    fn the_open_file_limit_must_cover_twice_the_clients_plus_a_reserve() {
        assert_eq!(short(10_000, 20_064), None);
        let told = short(10_000, 4_096).unwrap();
        assert!(
            told.contains("20064") && told.contains("4096") && told.contains("enough for 2016"),
            "{told}"
        );
    }
}
