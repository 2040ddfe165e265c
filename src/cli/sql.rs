//! Runs SQL on one member's PostgreSQL, with the login of libpq's environment.

use super::cluster::Member;
use super::error::CliError;
use super::pgpass;
use crate::cli::error::refused;
use matriarch_base::tls::client::{Verification, client_config};
use matriarch_core::config::Secret;
use serde_json::{Number, Value};
use std::path::PathBuf;
use std::time::Duration;
use tokio_postgres::config::SslMode;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Config, SimpleQueryMessage};
use tokio_postgres_rustls::MakeRustlsConnect;

/// Timeout of connecting.
const CONNECT: Duration = Duration::from_secs(5);

/// User, password and TLS mode of a connection.
#[derive(Clone, Debug)]
pub(super) struct Login {
    user: String,
    database: String,
    /// The password, if it was prompted for or is in the environment.
    pub(super) password: Option<String>,
    ssl_mode: SslMode,
    /// The CA that must have signed a certificate for the server's host, also for `verify-ca`; `None` accepts any certificate.
    authority: Option<PathBuf>,
}

/// The result of a statement.
#[derive(Clone, Debug, Default)]
pub(super) struct Rows {
    /// Column names; empty if nothing was selected.
    pub(super) columns: Vec<String>,
    pub(super) rows: Vec<Vec<Value>>,
}

impl Login {
    /// Arguments first, then libpq's variables, then the operating system's user.
    pub(super) fn from_env(user: Option<String>, database: Option<String>) -> Self {
        let set = |key: &str| std::env::var(key).ok().filter(|value| !value.is_empty());
        let logged_in = || {
            let user = nix::unistd::User::from_uid(nix::unistd::Uid::effective());
            user.ok().flatten().map(|user| user.name)
        };
        let user = user
            .or_else(|| set("PGUSER"))
            .or_else(logged_in)
            .unwrap_or_default();
        let root = set("PGSSLROOTCERT")
            .map(PathBuf::from)
            .or_else(|| Some(PathBuf::from(set("HOME")?).join(".postgresql/root.crt")));
        let (ssl_mode, authority) = match set("PGSSLMODE").as_deref() {
            Some("disable" | "allow") => (SslMode::Disable, None),
            Some("require") => (SslMode::Require, None),
            Some("verify-ca" | "verify-full") => (SslMode::Require, Some(root.unwrap_or_default())),
            _ => (SslMode::Prefer, None),
        };
        Self {
            database: database
                .or_else(|| set("PGDATABASE"))
                .unwrap_or_else(|| user.clone()),
            user,
            password: set("PGPASSWORD"),
            ssl_mode,
            authority,
        }
    }
}

/// Runs the statements; returns the rows of the last one that has any.
pub(super) async fn run(member: &Member, login: &Login, statement: &str) -> Result<Rows, CliError> {
    let text = |error: tokio_postgres::Error| CliError::Refused(describe(&error));
    let client = connect(member, login).await?;
    // Only a single statement can be prepared; with several the types are unknown, and all values are strings.
    let types: Vec<Type> = match client.prepare(statement).await {
        Ok(prepared) => prepared
            .columns()
            .iter()
            .map(|column| column.type_().clone())
            .collect(),
        Err(_) => Vec::new(),
    };
    let mut found = Rows::default();
    for message in client.simple_query(statement).await.map_err(text)? {
        match message {
            SimpleQueryMessage::RowDescription(columns) => {
                found = Rows {
                    columns: columns.iter().map(|column| column.name().to_owned()).collect(),
                    rows: Vec::new(),
                };
            }
            SimpleQueryMessage::Row(row) => {
                let read = |at| row.try_get(at).map(|text| value(text, types.get(at)));
                let values: Result<_, _> = (0..row.len()).map(read).collect();
                found.rows.push(values.map_err(text)?);
            }
            _ => {}
        }
    }
    Ok(found)
}

/// Converts a value from its text according to the column's type.
fn value(text: Option<&str>, kind: Option<&Type>) -> Value {
    let Some(text) = text else {
        return Value::Null;
    };
    let typed = match kind {
        Some(&Type::BOOL) => Some(Value::Bool(text == "t")),
        Some(&Type::INT2 | &Type::INT4 | &Type::INT8 | &Type::OID) => {
            text.parse::<i64>().ok().map(Value::from)
        }
        Some(&Type::FLOAT4 | &Type::FLOAT8) => {
            text.parse().ok().and_then(Number::from_f64).map(Value::Number)
        }
        Some(&Type::TIMESTAMPTZ) => Some(Value::from(whole_zone(text))),
        Some(&Type::JSON | &Type::JSONB) => serde_json::from_str(text).ok(),
        _ => None,
    };
    typed.unwrap_or_else(|| Value::from(text))
}

/// Adds the minutes to a time zone offset (`+00:00`), as Python writes it.
fn whole_zone(text: &str) -> String {
    match text.as_bytes() {
        [.., b'+' | b'-', a, b] if a.is_ascii_digit() && b.is_ascii_digit() => format!("{text}:00"),
        _ => text.to_owned(),
    }
}

async fn connect(member: &Member, login: &Login) -> Result<Client, CliError> {
    let failed = |reason: String| {
        let Member { host, port, .. } = member;
        refused!("connection to server at \"{host}\", port {port} failed: {reason}")
    };
    let mut config = Config::new();
    config
        .host(&member.host)
        .port(member.port)
        .user(&login.user)
        .dbname(&login.database)
        .application_name("matriarch query")
        .connect_timeout(CONNECT);
    let kept = || {
        let wanted = pgpass::ConnectionKey {
            host: &member.host,
            port: member.port,
            database: &login.database,
            user: &login.user,
        };
        pgpass::find(&wanted)
    };
    if let Some(password) = login.password.clone().map(Secret::new).or_else(kept) {
        config.password(password.reveal());
    }
    config.ssl_mode(login.ssl_mode);
    let authority = login.authority.as_deref();
    let verification = authority.map_or(Verification::Anybody, |_| Verification::Named);
    let tls = client_config(verification, authority, None).map_err(|why| failed(why.into()))?;
    let reached = config.connect(MakeRustlsConnect::new(tls));
    let (client, connection) = match tokio::time::timeout(CONNECT, reached).await {
        Ok(Ok(pair)) => pair,
        Ok(Err(error)) => return Err(failed(describe(&error))),
        Err(_) => return Err(failed(format!("no response within {} s", CONNECT.as_secs()))),
    };
    // The task ends with the connection, which ends with the client.
    tokio::spawn(connection);
    Ok(client)
}

/// The server's message if there is one, else the whole chain of causes.
pub(super) fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(db_error) = error.as_db_error() {
        return format!(
            "{} {}: {}",
            db_error.code().code(),
            db_error.severity(),
            db_error.message()
        );
    }
    let mut text = error.to_string();
    let mut cause = std::error::Error::source(error);
    while let Some(inner) = cause {
        text.push_str(&format!(": {inner}"));
        cause = inner.source();
    }
    if text.ends_with("password missing") {
        return "no password supplied. Hint: set PGPASSWORD, or use a password file or --password".to_owned();
    }
    text.replace('\n', " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_the_types_of_their_columns() {
        for (text, kind, expected) in [
            (Some("t"), Some(Type::BOOL), Value::Bool(true)),
            (Some("42"), Some(Type::INT8), 42.into()),
            (Some("1.5"), Some(Type::FLOAT8), 1.5.into()),
            (Some("NaN"), Some(Type::FLOAT8), "NaN".into()),
            (Some("42"), None, "42".into()),
            (Some("12.50"), Some(Type::NUMERIC), "12.50".into()),
            (
                Some("2026-11-21 11:59:19.16+00"),
                Some(Type::TIMESTAMPTZ),
                "2026-11-21 11:59:19.16+00:00".into(),
            ),
            (None, Some(Type::BOOL), Value::Null),
        ] {
            assert_eq!(value(text, kind.as_ref()), expected, "{text:?}");
        }
    }
}
