//! The SQL keywords that determine what a statement leaves in its session.

use std::collections::HashSet;
use std::sync::LazyLock;

/// A keyword that affects how a statement is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keyword {
    All,
    As,
    Authorization,
    Characteristics,
    /// COMMIT, END.
    Commit,
    Constraints,
    Create,
    Execute,
    Global,
    Hold,
    Insert,
    Into,
    Local,
    Merge,
    Names,
    Prepare,
    /// SELECT, VALUES, UPDATE, DELETE: functions may be called from here on.
    Query,
    Recursive,
    References,
    Replace,
    Role,
    /// ROLLBACK, ABORT.
    Rollback,
    Schema,
    Seed,
    Session,
    Table,
    Temp,
    Time,
    To,
    Transaction,
    With,
    Xml,
    Zone,
    Other,
}

impl Keyword {
    pub(super) fn of(word: &[u8]) -> Self {
        match word {
            b"all" => Self::All,
            b"as" => Self::As,
            b"authorization" => Self::Authorization,
            b"characteristics" => Self::Characteristics,
            b"commit" | b"end" => Self::Commit,
            b"constraints" => Self::Constraints,
            b"create" => Self::Create,
            b"execute" => Self::Execute,
            b"global" => Self::Global,
            b"hold" => Self::Hold,
            b"insert" => Self::Insert,
            b"into" => Self::Into,
            b"local" => Self::Local,
            b"merge" => Self::Merge,
            b"names" => Self::Names,
            b"prepare" => Self::Prepare,
            b"select" | b"values" | b"update" | b"delete" => Self::Query,
            b"recursive" => Self::Recursive,
            b"references" => Self::References,
            b"replace" => Self::Replace,
            b"role" => Self::Role,
            b"rollback" | b"abort" => Self::Rollback,
            b"schema" => Self::Schema,
            b"seed" => Self::Seed,
            b"session" => Self::Session,
            b"table" => Self::Table,
            b"temp" | b"temporary" => Self::Temp,
            b"time" => Self::Time,
            b"to" => Self::To,
            b"transaction" => Self::Transaction,
            b"with" => Self::With,
            b"xml" => Self::Xml,
            b"zone" => Self::Zone,
            _ => Self::Other,
        }
    }

    /// Whether a name follows; a parenthesis after that name opens a list, not a call.
    pub(super) fn precedes_name(self) -> bool {
        matches!(
            self,
            Self::As
                | Self::Execute
                | Self::Into
                | Self::Recursive
                | Self::References
                | Self::Table
                | Self::With
        )
    }
}

/// The kind of a statement, by its first word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StatementKind {
    /// Reads or writes rows, and may call functions from its first word on.
    Rows,
    /// Leaves no session state itself, but may contain a query.
    Plain,
    Set,
    Reset,
    Discard,
    Deallocate,
    Prepare,
    Declare,
    Listen,
    Load,
    /// Runs code that cannot be seen, or is unknown.
    Unknown,
}

impl StatementKind {
    pub(super) fn of(first: &[u8]) -> Self {
        match first {
            b"select" | b"with" | b"values" | b"insert" | b"update" | b"delete" | b"merge" | b"table"
            | b"fetch" | b"move" | b"execute" => Self::Rows,
            b"begin" | b"start" | b"commit" | b"end" | b"rollback" | b"abort" | b"savepoint" | b"release"
            | b"show" | b"explain" | b"copy" | b"vacuum" | b"analyze" | b"analyse" | b"checkpoint"
            | b"create" | b"alter" | b"drop" | b"truncate" | b"grant" | b"revoke" | b"comment" | b"lock"
            | b"notify" | b"unlisten" | b"close" | b"cluster" | b"reindex" | b"refresh" | b"reassign"
            | b"security" | b"import" => Self::Plain,
            b"set" => Self::Set,
            b"reset" => Self::Reset,
            b"discard" => Self::Discard,
            b"deallocate" => Self::Deallocate,
            b"prepare" => Self::Prepare,
            b"declare" => Self::Declare,
            b"listen" => Self::Listen,
            b"load" => Self::Load,
            _ => Self::Unknown,
        }
    }
}

/// Whether this word before a parenthesis is a construct or function that leaves no session state.
pub(super) fn is_harmless(word: &[u8]) -> bool {
    HARMLESS.contains(word)
}

/// Whether this function leaves state that cannot be read back, or runs SQL that it is given as text.
pub(super) fn hides_state(name: &[u8]) -> bool {
    matches!(name, b"setseed" | b"isn_weak" | b"ts_stat" | b"ts_rewrite" | b"pg_backup_start" | b"pg_start_backup" | b"pg_replication_origin_session_setup")
        // The slot may be temporary.
        || name.starts_with(b"pg_") && name.ends_with(b"ical_replication_slot")
        || name.starts_with(b"dblink")
        || name.starts_with(b"query_to_xml")
}

static HARMLESS: LazyLock<HashSet<&'static [u8]>> = LazyLock::new(|| {
    let lines = include_str!("harmless.txt").lines();
    let words = lines.filter(|line| !line.starts_with('#'));
    words.flat_map(str::split_whitespace).map(str::as_bytes).collect()
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_that_changes_session_state_is_not_harmless() {
        for word in [
            "set_config",
            "pg_advisory_lock",
            "pg_try_advisory_lock_shared",
            "currval",
            "lastval",
            "setseed",
            "dblink_connect",
            "pg_backend_pid",
            "my_function",
        ] {
            assert!(!is_harmless(word.as_bytes()), "{word}");
        }
        for word in ["count", "in", "coalesce", "pg_advisory_xact_lock", "varchar"] {
            assert!(is_harmless(word.as_bytes()), "{word}");
        }
    }
}
