//! Recognizes the warning that a commit may exist only on the primary, and the requests that may turn it off.

/// The parameter that hides warnings if it is `error`.
const LEVEL: &[u8] = b"client_min_messages";
/// The values that drivers commonly give it, which hide none.
const HARMLESS: [&[u8]; 2] = [b"warning", b"notice"];
/// How soon after the name such a value must end, in bytes.
const VALUE_WITHIN: usize = 14;

/// Searches bytes that arrive in pieces for a setting that may hide warnings. Any other mention of its name counts too.
#[derive(Debug, Default)]
pub(super) struct LevelSearch {
    /// How many bytes of the name were seen last.
    matched: usize,
    pub(super) is_found: bool,
}

impl LevelSearch {
    pub(super) fn read(&mut self, bytes: &[u8]) {
        for (at, byte) in bytes.iter().enumerate() {
            let byte = byte.to_ascii_lowercase();
            // An option of the startup packet may have hyphens. The name's first letter does not recur in it.
            let byte = if byte == b'-' { b'_' } else { byte };
            self.matched = if LEVEL.get(self.matched) == Some(&byte) {
                self.matched + 1
            } else {
                usize::from(LEVEL.first() == Some(&byte))
            };
            if self.matched == LEVEL.len() {
                let rest = bytes.get(at + 1..).unwrap_or_default();
                let near = rest.get(..VALUE_WITHIN).unwrap_or(rest);
                let is_near = |value: &[u8]| {
                    near.windows(value.len())
                        .any(|word| word.eq_ignore_ascii_case(value))
                };
                self.is_found |= !HARMLESS.into_iter().any(is_near);
            }
        }
    }
}

/// The PostgreSQL function that cancels the wait for a standby. Unlike the message, its name is not translated.
const ROUTINE: &[u8] = b"SyncRepWaitForLSN";

/// Whether a NoticeResponse reports that the wait for a synchronous standby was cancelled. The transaction is then committed on
/// its server, and the client is about to be told that it succeeded.
pub(super) fn gave_up_waiting(body: &[u8]) -> bool {
    field(body, b'R') == Some(ROUTINE)
}

/// A field of a NoticeResponse or ErrorResponse.
pub(super) fn field(body: &[u8], kind: u8) -> Option<&[u8]> {
    let mut fields = body.split(|byte| *byte == 0);
    fields.find_map(|field| match field.split_first() {
        Some((first, rest)) if *first == kind => Some(rest),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_that_hides_warnings_is_found_wherever_it_is_split() {
        let is_found = |pieces: &[&[u8]]| {
            let mut search = LevelSearch::default();
            pieces.iter().for_each(|piece| search.read(piece));
            search.is_found
        };
        for text in [
            &b"SET LOCAL Client_Min_Messages = error"[..],
            b"options\0--client-min-messages=error\0",
            b"SET client_min_messages = notice; SELECT set_config('cclient_min_messages', $1, true)",
        ] {
            for at in 0..text.len() {
                assert!(is_found(&[&text[..at], &text[at..]]), "{at}");
            }
        }
        assert!(!is_found(&[
            b"SET client_min_messages TO 'WARNING'",
            b"SET client_encoding = error"
        ]));
    }

    #[test]
    fn the_canceled_sync_wait_warning_is_recognized_in_any_language() {
        let body = "SWARNUNG\0VWARNING\0C01000\0Mstorniere Warten auf synchrone Replikation wegen Benutzeraufforderung\0\
                    DDie Transaktion wurde lokal bereits committet.\0Fsyncrep.c\0L305\0RSyncRepWaitForLSN\0\0";
        assert!(gave_up_waiting(body.as_bytes()));
        let body = b"SNOTICE\0VNOTICE\0C00000\0MRSyncRepWaitForLSN\0Fpl_exec.c\0L3906\0Rexec_stmt_raise\0\0";
        assert!(!gave_up_waiting(body));
        assert!(!gave_up_waiting(b""));
    }
}
