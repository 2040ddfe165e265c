//! Formatting of answers: status, body, JSON in Patroni's style, and the HTML error page.

use axum::http::{HeaderName, HeaderValue, StatusCode};
use matriarch_core::cluster::RequestResult;
use matriarch_core::text::shortened;
use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};
use std::io::{self, Write};

/// A longer refusal is cut; it may quote a whole request.
const MAX_REFUSAL_BYTES: usize = 8 << 10;

/// The kind of body of a [`Reply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyKind {
    /// No body, only the status line.
    Bare,
    /// JSON.
    Json,
    /// Plain text.
    Text,
    /// A sentence.
    Message,
    /// An HTML error page.
    Html,
}

/// An answer, ready to be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// HTTP status.
    pub status: StatusCode,
    /// Kind of body.
    pub kind: BodyKind,
    /// The body.
    pub body: String,
    /// An additional header.
    pub header: Option<(HeaderName, HeaderValue)>,
}

fn status_of(done: &RequestResult) -> StatusCode {
    StatusCode::from_u16(done.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

impl Reply {
    fn new(status: StatusCode, kind: BodyKind, body: String) -> Self {
        Self {
            status,
            kind,
            body,
            header: None,
        }
    }

    /// An answer without a body.
    pub fn bare(status: StatusCode) -> Self {
        Self::new(status, BodyKind::Bare, String::new())
    }

    /// A JSON document, already serialized.
    pub fn json(status: StatusCode, body: String) -> Self {
        Self::new(status, BodyKind::Json, body)
    }

    /// Plain text.
    pub fn text(body: String) -> Self {
        Self::new(StatusCode::OK, BodyKind::Text, body)
    }

    /// A sentence without a newline, as Patroni answers the methods that change something.
    pub fn message(status: StatusCode, text: &str) -> Self {
        Self::new(status, BodyKind::Message, text.to_owned())
    }

    /// The outcome of a request.
    pub fn done(done: RequestResult) -> Self {
        if done.json {
            Self::json(status_of(&done), spaced(done.text))
        } else if status_of(&done).is_success() {
            Self::message(status_of(&done), &done.text)
        } else {
            Self::message(status_of(&done), &shortened(done.text, MAX_REFUSAL_BYTES))
        }
    }

    /// An HTML error page, for people who use a browser; programs read the status.
    pub fn error(status: StatusCode, message: &str) -> Self {
        let message = escaped(message);
        let code = status.as_u16();
        let body = format!(
            "<!DOCTYPE html>\n<html lang=\"en\">\n<head><meta charset=\"utf-8\"><title>Error response</title></head>\n\
             <body>\n<h1>Error response</h1>\n<p>Error code: {code}</p>\n<p>Message: {message}.</p>\n</body>\n</html>\n"
        );
        Self::new(status, BodyKind::Html, body)
    }
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

/// Serializes as Python's `json.dumps` does, with a space after every comma and colon and non-ASCII characters escaped, because
/// people's scripts `grep` for that form.
pub fn dumps<T: Serialize>(value: &T) -> String {
    let mut bytes = Vec::new();
    match value.serialize(&mut Serializer::with_formatter(&mut bytes, SpacedFormatter)) {
        Ok(()) => String::from_utf8(bytes).unwrap_or_default(),
        // The values are trees of strings and numbers; only a map with other keys than strings could fail.
        Err(_) => "null".to_owned(),
    }
}

/// Formats JSON as [`dumps`] does.
fn spaced(text: String) -> String {
    match serde_json::from_str::<serde_json::Value>(&text) {
        Ok(value) => dumps(&value),
        Err(_) => text,
    }
}

struct SpacedFormatter;

impl Formatter for SpacedFormatter {
    fn begin_array_value<W: ?Sized + Write>(&mut self, out: &mut W, first: bool) -> io::Result<()> {
        if first { Ok(()) } else { out.write_all(b", ") }
    }

    fn begin_object_key<W: ?Sized + Write>(&mut self, out: &mut W, first: bool) -> io::Result<()> {
        if first { Ok(()) } else { out.write_all(b", ") }
    }

    fn begin_object_value<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        out.write_all(b": ")
    }

    fn write_string_fragment<W: ?Sized + Write>(&mut self, out: &mut W, fragment: &str) -> io::Result<()> {
        let mut units = [0; 2];
        for c in fragment.chars() {
            if c.is_ascii() {
                write!(out, "{c}")?;
            } else {
                for unit in c.encode_utf16(&mut units) {
                    write!(out, "\\u{unit:04x}")?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn separators_and_escapes() {
        let value = json!({"a": [1, 2.5, null], "b": {}, "ä": "𝄞\n\"", "c": {"d": true}});
        assert_eq!(
            dumps(&value),
            r#"{"a": [1, 2.5, null], "b": {}, "\u00e4": "\ud834\udd1e\n\"", "c": {"d": true}}"#
        );
    }

    #[test]
    fn an_error_page_cannot_carry_markup() {
        assert!(
            !Reply::error(StatusCode::NOT_IMPLEMENTED, "<script>")
                .body
                .contains("<script>")
        );
    }
}
