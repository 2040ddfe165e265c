//! Whether an error of pgBackRest, or of the server of a restored copy, says anything about the backup.

use crate::cluster::Failure;

/// Parts of messages that prove a cause outside of the backup. Every other error counts against it.
const OUTAGES: [&str; 29] = [
    // The storage or the network. pgBackRest has the codes for a host that cannot be reached, a lock that is held, and a failed service.
    "HostConnectError",
    "ServiceError",
    "[049]",
    "[050]",
    "[101]",
    "failed with 5",
    "failed with 40",
    "timeout after",
    "timed out",
    "no progress",
    "Permission denied",
    "Transport endpoint",
    "Stale file handle",
    "Input/output error",
    // The resources of the machine.
    "No space left",
    "Disk quota exceeded",
    "not enough space",
    "Cannot allocate memory",
    "out of memory",
    "out of shared memory",
    "Too many open files",
    "could not fork",
    "Address already in use",
    // A process was killed, by an operator or for lack of memory.
    "signal 9",
    "terminated on signal",
    "administrator command",
    // The check writes to the copy, which the wraparound stop prevents.
    "to avoid wraparound data loss",
    // A library or a locale is not installed.
    "could not access file",
    "incompatible with operating system",
];

/// The failure with this message: transient if it shows an outage, and otherwise permanent.
pub fn classify(message: String) -> Failure {
    // A request that failed with 404 has found the storage, but not the file.
    let text = message.replace("failed with 404", "");
    if OUTAGES.iter().any(|outage| text.contains(outage)) {
        Failure::Transient(message)
    } else {
        Failure::Permanent(message)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_evidence_of_an_outage_excuses_a_backup() {
        for (message, is_excused) in [
            ("invalid memory alloc request size 4294967293", false),
            (
                "startup process (PID 7) was terminated by signal 11: Segmentation fault",
                false,
            ),
            (
                "error restoring 'pg_data/standby.signal': actual checksum does not match",
                false,
            ),
            ("could not access status of transaction 731", false),
            ("[039]: HTTP request failed with 404 (Not Found)", false),
            ("[039]: HTTP request failed with 403 (Forbidden)", true),
            ("startup process (PID 7) was terminated by signal 9: Killed", true),
            (
                "could not map anonymous shared memory: Cannot allocate memory",
                true,
            ),
            (
                "could not access file \"pg_cron\": No such file or directory",
                true,
            ),
        ] {
            assert_eq!(
                super::classify(message.to_owned()).is_permanent(),
                !is_excused,
                "{message}"
            );
        }
    }
}
