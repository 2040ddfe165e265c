//! Reads the rows that a server returns. Ordinary roles write many of their values, in any encoding.

use super::session::refused;
use crate::PostgresError;
use tokio_postgres::row::RowIndex;
use tokio_postgres::types::{FromSql, FromSqlOwned, Type};
use tokio_postgres::{Error, Row};

/// Text that is shown or compared, but not sent back: bytes that are not UTF-8 become U+FFFD.
struct Lossy(String);

impl FromSql<'_> for Lossy {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        Ok(Self(String::from_utf8_lossy(raw).into_owned()))
    }

    fn accepts(kind: &Type) -> bool {
        String::accepts(kind)
    }
}

/// A text in any encoding, or `None` for NULL. Bytes that are not UTF-8 become U+FFFD.
pub(crate) fn optional_text(
    row: &Row,
    column: impl RowIndex + std::fmt::Display,
) -> Result<Option<String>, Error> {
    Ok(row.try_get::<_, Option<Lossy>>(column)?.map(|text| text.0))
}

/// The same for a column that is never NULL.
pub(crate) fn text(row: &Row, column: impl RowIndex + std::fmt::Display) -> Result<String, Error> {
    Ok(row.try_get::<_, Lossy>(column)?.0)
}

/// Reads each row of the statement `what`.
pub(crate) fn each<T, C: FromIterator<T>>(
    what: &'static str,
    rows: &[Row],
    read: impl Fn(&Row) -> Result<T, Error>,
) -> Result<C, PostgresError> {
    let all: Result<C, Error> = rows.iter().map(read).collect();
    all.map_err(refused(what))
}

/// The first column of each row.
pub(crate) fn column<T: FromSqlOwned>(what: &'static str, rows: &[Row]) -> Result<Vec<T>, PostgresError> {
    each(what, rows, |row| row.try_get(0))
}

/// The [`text`] in the first column of each row.
pub(crate) fn texts(what: &'static str, rows: &[Row]) -> Result<Vec<String>, PostgresError> {
    each(what, rows, |row| text(row, 0))
}
