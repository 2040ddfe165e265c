//! The environment variables that helper processes and PostgreSQL inherit from the daemon.

/// Whether PostgreSQL may inherit this variable: not the daemon's secrets and settings, nor those of its supervisor. libpq
/// variables from the operator's shell are dropped too: a standby's WAL receiver would use them for whatever
/// `primary_conninfo` omits, and `PGPASSWORD` instead of the password file.
pub fn may_inherit(name: &[u8]) -> bool {
    const PREFIXES: [&[u8]; 5] = [
        b"PATRONI_",
        b"MATRIARCH_",
        b"KUBERNETES_",
        b"LISTEN_",
        b"WATCHDOG_",
    ];
    const NAMES: [&[u8]; 7] = [
        b"NOTIFY_SOCKET",
        b"PGPASSWORD",
        b"PGOPTIONS",
        b"PGSERVICE",
        b"PGTARGETSESSIONATTRS",
        b"PGREQUIREAUTH",
        b"PGCHANNELBINDING",
    ];
    !NAMES.contains(&name) && !PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}
