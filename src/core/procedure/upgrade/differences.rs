//! The tables whose rows are not known to be the same in both versions. They block a cutover or rollback until a comparison finds them
//! equal, or an operator accepts each by its name. The primary's node keeps the list, because it is about that node's two copies.

use crate::cluster::{Failure, permanent};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What is known about the rows of one table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Finding {
    /// A comparison has found other rows.
    Differs,
    /// The target instance has skipped an `UPDATE` or `DELETE`, because it did not find the row. The number tells such events apart.
    Skipped(u64),
    /// It could not be compared, for this reason.
    Unknown(String),
}

/// Findings by the names of their tables, as `DATABASE.SCHEMA.TABLE`.
pub type Findings = BTreeMap<String, Finding>;

/// What is known about the rows of the primary and of its target instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Differences {
    /// Whether all tables have been compared since the target instance was made.
    pub is_compared: bool,
    /// The tables that were not found equal.
    pub tables: Findings,
}

impl Differences {
    /// Records a comparison of the tables in `before`, and possibly of others, which has `found` these. A change that was skipped
    /// meanwhile still counts, and a table that could not be compared keeps its finding.
    pub fn compared(&mut self, before: &Findings, found: Findings) {
        self.tables
            .retain(|name, finding| before.get(name) != Some(finding) || found.contains_key(name));
        for (name, finding) in found {
            if finding == Finding::Differs || !self.tables.contains_key(&name) {
                self.tables.insert(name, finding);
            }
        }
    }

    /// Checks that the operator has accepted every table.
    ///
    /// # Errors
    /// It names the others.
    pub fn require_accepted(&self, accepted: &[String]) -> Result<(), Failure> {
        const MOST: usize = 20;
        let open = Vec::from_iter(
            self.tables
                .iter()
                .filter(|(name, _)| !is_accepted(name, accepted, self.tables.keys())),
        );
        let Some((first, _)) = open.first() else {
            return Ok(());
        };
        let lines = open
            .iter()
            .take(MOST)
            .map(|(name, finding)| describe(name, finding));
        let more = (open.len() > MOST).then(|| format!("and {} more", open.len() - MOST));
        Err(permanent!(
            "{}. Hint: correct the rows on the target instance, and run `matriarch upgrade status --verify`. To proceed with the target \
             instance's rows, which may lack committed changes, add --accept-difference {}",
            Vec::from_iter(lines.chain(more)).join("; "),
            crate::text::shell_word(first)
        ))
    }
}

/// Whether one of the names that an operator has given denotes this table, and no other of `all` that differ. They may omit its
/// database, or also its schema.
pub fn is_accepted<'a>(
    table: &str,
    accepted: &[String],
    all: impl Iterator<Item = &'a String> + Clone,
) -> bool {
    let denotes = |name: &str, table: &str| {
        table
            .strip_suffix(name)
            .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    let is_only = |name: &str| all.clone().all(|other| other == table || !denotes(name, other));
    accepted
        .iter()
        .any(|name| name == table || (denotes(name, table) && is_only(name)))
}

/// A finding as a sentence.
pub fn describe(table: &str, finding: &Finding) -> String {
    match finding {
        Finding::Differs => format!("the rows of {table} differ between the versions"),
        Finding::Skipped(_) => {
            format!("the target instance has skipped a change of {table}, because it did not find the row")
        }
        Finding::Unknown(why) => format!("{table} could not be compared: {why}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Finding::{Differs, Skipped, Unknown};

    fn findings<const N: usize>(all: [(&str, Finding); N]) -> Findings {
        all.map(|(name, finding)| (name.to_owned(), finding)).into()
    }

    #[test]
    fn only_a_later_comparison_or_the_name_of_the_table_clears_a_difference() {
        let before = findings([("d.s.a", Differs), ("d.s.b", Skipped(1)), ("d.s.orders", Differs)]);
        let mut known = Differences {
            is_compared: true,
            tables: before.clone(),
        };
        known.tables.insert("d.s.b".to_owned(), Skipped(2));
        known.compared(&before, findings([("d.s.orders", Unknown("busy".to_owned()))]));
        assert_eq!(
            known.tables,
            findings([("d.s.b", Skipped(2)), ("d.s.orders", Differs)])
        );
        let accepts = |names: &[&str]| {
            known
                .require_accepted(&Vec::from_iter(names.iter().map(|it| (*it).to_owned())))
                .is_ok()
        };
        assert!(accepts(&["d.s.b", "orders"]));
        assert!(!accepts(&["d.s.b"]));
        assert!(!accepts(&["d.s.b", "ders", ""]));
        let both = ["d.s.t", "d.other.t"].map(str::to_owned);
        assert!(!is_accepted("d.s.t", &["t".to_owned()], both.iter()));
    }
}
