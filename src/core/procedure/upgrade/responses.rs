//! The responses to the actions `check` and `compare` of `POST /upgrade`.
//!
//! No list has a default, so that a response without it cannot be read as "nothing was found".

use serde::{Deserialize, Serialize};

/// What one node has found before an upgrade.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// Why the upgrade cannot begin.
    pub blocks: Vec<String>,
    /// What it does not preserve, or puts at risk.
    pub consents: Vec<Consent>,
    /// What else is different during it, or afterward.
    pub notes: Vec<String>,
    /// For an upgrade in place: the estimated time without a primary.
    pub seconds: Option<u64>,
}

impl Check {
    /// The result for a node that could not be checked.
    pub fn blocked(why: String) -> Self {
        Self {
            blocks: vec![why],
            ..Self::default()
        }
    }
}

/// A loss or a risk that an operator must accept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consent {
    /// The argument of `--accept`.
    pub name: String,
    /// Its description.
    pub text: String,
}

/// The result of comparing all rows of both versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// The number of tables.
    pub tables: usize,
    /// A sentence for each table that differs, or could not be compared.
    pub differ: Vec<String>,
    /// The names of those tables.
    pub names: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_list_is_not_an_empty_one() {
        let read = serde_json::from_str::<Check>;
        assert_eq!(
            read(r#"{"blocks": [], "consents": [], "notes": []}"#).unwrap(),
            Check::default()
        );
        assert!(read(r#"{"consents": [], "notes": []}"#).is_err());
        assert!(read(r#"{"blocks": [], "notes": []}"#).is_err());
    }
}
