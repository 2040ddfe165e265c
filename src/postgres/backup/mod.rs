//! Backups with pgBackRest: the repository, and what is restored or read from it.

mod annotations;
mod copy;
mod find;
mod locate;
mod new_data;
mod read_back;
mod repository;

pub use annotations::BadAnnotation;
pub use copy::BackupCopy;
pub(crate) use copy::DISABLE_SUBSCRIPTIONS;
pub use repository::{Repository, Stanza, has_pgbackrest};

use crate::{PostgresError, files};

/// Reads a JSON file that describes restored data; `None` only if it does not exist. `hint` is the remedy if it cannot be parsed.
fn read_record<T: serde::de::DeserializeOwned>(
    path: &std::path::Path,
    hint: &str,
) -> Result<Option<T>, PostgresError> {
    let Some(text) = files::read(path)? else {
        return Ok(None);
    };
    let unreadable = |why| format!("could not parse {}: {why}. Hint: {hint}", path.display());
    serde_json::from_str(&text)
        .map(Some)
        .map_err(|why| PostgresError::Misconfigured(unreadable(why)))
}

#[cfg(test)]
mod tests {
    use matriarch_core::cluster::RestoredCopy;

    #[test]
    fn a_damaged_record_is_not_taken_for_a_missing_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("complete.json");
        let read = || super::read_record::<RestoredCopy>(&path, "start again");
        assert_eq!(read().unwrap(), None);
        std::fs::write(&path, r#"{"backup":"#).unwrap();
        let why = read().unwrap_err().to_string();
        assert!(
            why.contains("complete.json") && why.ends_with("Hint: start again"),
            "{why}"
        );
    }
}
