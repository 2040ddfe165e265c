//! Error messages for clients whose session cannot continue.

use super::marks::Fixed;

/// The error for a commit that may not be on any standby, so that neither success nor failure can be reported.
pub fn unknown_commit() -> Vec<u8> {
    unknown(
        "The wait for a synchronous standby was canceled, and no standby has confirmed the transaction since.",
    )
}

/// The error for a session that ends before its server's answer could be forwarded.
pub fn unanswered() -> Vec<u8> {
    unknown("The session ended before the primary's response could be delivered.")
}

fn unknown(detail: &str) -> Vec<u8> {
    fatal_error(
        "40003",
        "terminating connection because it is not known whether the transaction was committed",
        Some(detail),
        Some("Reconnect and check whether the transaction was committed before retrying it."),
    )
}

/// The error for a session that cannot be moved to the new primary.
pub fn moved_away(why: Fixed) -> Vec<u8> {
    fatal_error(
        "57P01",
        "terminating connection because the primary is being replaced or restarted",
        Some(&format!(
            "The session could not be moved to the new primary: {why}."
        )),
        Some("Reconnect to the database."),
    )
}

/// Encodes an ErrorResponse with severity FATAL. The texts must not contain a zero byte.
pub fn fatal_error(code: &str, message: &str, detail: Option<&str>, hint: Option<&str>) -> Vec<u8> {
    let mut fields = Vec::new();
    let parts = [
        (b'S', Some("FATAL")),
        (b'V', Some("FATAL")),
        (b'C', Some(code)),
        (b'M', Some(message)),
        (b'D', detail),
        (b'H', hint),
    ];
    for (kind, text) in parts {
        if let Some(text) = text {
            fields.extend([&[kind], text.as_bytes(), &[0]].concat());
        }
    }
    super::encode(b'E', &[&fields, &[0]])
}

#[cfg(test)]
mod tests {
    use super::super::notice::field;
    use super::*;

    #[test]
    fn the_final_message_is_a_complete_error_with_its_sqlstate() {
        for (spoken, code) in [
            (unknown_commit(), b"40003"),
            (unanswered(), b"40003"),
            (moved_away(Fixed::Listens), b"57P01"),
        ] {
            assert_eq!(
                spoken.len(),
                1 + u32::from_be_bytes(spoken[1..5].try_into().unwrap()) as usize
            );
            assert_eq!(field(&spoken[5..], b'C'), Some(&code[..]));
            assert_eq!(field(&spoken[5..], b'V'), Some(&b"FATAL"[..]));
        }
    }
}
