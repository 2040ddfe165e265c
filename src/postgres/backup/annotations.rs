//! What Matriarch saves with a backup, as annotations of pgBackRest.
//!
//! A backup outlives the release that took it, and any later or earlier one may restore it. So the name of an annotation is the version of
//! its format: contents that a release would misread get a new name, and the former one stays readable.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use matriarch_core::config::FormerParameters;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// Marks the backups that Matriarch has taken. Its value is the word `tablespaces`, and a comma before each of their OIDs.
const MARK: &str = "matriarch";
/// The dynamic configuration, as JSON in base64.
const CONFIGURATION: &str = "matriarch-configuration";
/// The [`FormerParameters`], as JSON in base64.
const PARAMETERS: &str = "matriarch-parameters";
/// Marks a backup whose manifest pgBackRest cannot read. Its value means nothing.
const UNREADABLE: &str = "matriarch-unreadable";

/// An annotation that exists, but cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "could not parse the annotation {name} of backup {label}: {why}. Hint: to do without it, remove it with \
     `pgbackrest annotate --set={label} --annotation={name}=`, given the repository's --config and --stanza"
)]
pub struct BadAnnotation {
    label: String,
    name: &'static str,
    why: String,
}

/// The settings that were saved last. An unreadable annotation is not replaced by an older one, which may be out of date.
#[derive(Debug, PartialEq, Eq)]
pub struct SavedSettings {
    /// The dynamic configuration, and the label of the backup that holds it.
    pub configuration: Result<Option<(String, String)>, BadAnnotation>,
    /// The primary's other parameters; version 0.9.0 saved none.
    pub parameters: Result<Option<FormerParameters>, BadAnnotation>,
}

impl SavedSettings {
    /// Reads them from backups of `pgbackrest info`, oldest first.
    pub(super) fn of(backups: &[&Value]) -> Self {
        let newest = |name| {
            backups
                .iter()
                .rev()
                .find_map(|backup| Annotation::of(backup, name))
        };
        let configuration = newest(CONFIGURATION).map(|found| {
            let (text, _) = found.json::<Map<String, Value>>()?;
            Ok((text, found.label.to_owned()))
        });
        let parameters = newest(PARAMETERS).map(|found| Ok(found.json()?.1));
        Self {
            configuration: configuration.transpose(),
            parameters: parameters.transpose(),
        }
    }
}

/// The OIDs of a backup's tablespaces; `None` if Matriarch did not take it.
pub(super) fn tablespaces(backup: &Value) -> Option<Result<BTreeSet<u32>, BadAnnotation>> {
    let found = Annotation::of(backup, MARK)?;
    let mut words = found.text.split(',');
    if words.next() != Some("tablespaces") {
        return Some(Err(found.error("it is not a list of tablespaces")));
    }
    Some(
        words
            .map(|oid| oid.parse().map_err(|why| found.error(why)))
            .collect(),
    )
}

/// The option of `pgbackrest backup` that marks a backup with these tablespaces.
pub(super) fn mark(tablespaces: &BTreeSet<u32>) -> String {
    let oids: String = tablespaces.iter().map(|oid| format!(",{oid}")).collect();
    format!("--annotation={MARK}=tablespaces{oids}")
}

/// Whether a backup has been marked with [`mark_unreadable`].
pub(super) fn is_unreadable(backup: &Value) -> bool {
    Annotation::of(backup, UNREADABLE).is_some()
}

/// The option of `pgbackrest annotate` that keeps a backup from being used.
pub(super) fn mark_unreadable() -> String {
    format!("--annotation={UNREADABLE}=yes")
}

/// The value of `PGBACKREST_ANNOTATION` that saves these settings.
pub(super) fn settings(configuration: &str, parameters: &FormerParameters) -> serde_json::Result<String> {
    let parameters = serde_json::to_string(parameters)?;
    let both = [(CONFIGURATION, configuration), (PARAMETERS, &parameters)];
    let both = both.map(|(name, text)| format!("{name}={}", BASE64_URL_SAFE_NO_PAD.encode(text)));
    Ok(both.join(":"))
}

struct Annotation<'a> {
    label: &'a str,
    name: &'static str,
    text: &'a str,
}

impl<'a> Annotation<'a> {
    fn of(backup: &'a Value, name: &'static str) -> Option<Self> {
        Some(Self {
            label: backup.get("label")?.as_str()?,
            name,
            text: backup.get("annotation")?.get(name)?.as_str()?,
        })
    }

    /// Decodes JSON in base64; returns its text and its value.
    fn json<T: DeserializeOwned>(&self) -> Result<(String, T), BadAnnotation> {
        let bytes = BASE64_URL_SAFE_NO_PAD
            .decode(self.text)
            .map_err(|why| self.error(why))?;
        let text = String::from_utf8(bytes).map_err(|why| self.error(why))?;
        // The parser's own message may quote a secret.
        let value = serde_json::from_str(&text)
            .map_err(|why| self.error(format!("unexpected JSON at character {}", why.column())))?;
        Ok((text, value))
    }

    fn error(&self, why: impl ToString) -> BadAnnotation {
        BadAnnotation {
            label: self.label.to_owned(),
            name: self.name,
            why: why.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn backup(label: &str, annotations: &str) -> Value {
        let pairs = annotations.split(':').filter_map(|pair| pair.split_once('='));
        json!({"label": label, "annotation": Map::from_iter(pairs.map(|(name, text)| (name.into(), text.into())))})
    }

    #[test]
    fn the_newest_settings_are_read_and_unreadable_ones_are_not_passed_over() {
        let parameters = FormerParameters {
            sealed_digest: String::new(),
            values: [("work_mem".into(), "7MB".into())].into(),
            has_no_libraries: true,
            access_rules: [("proxy.access".into(), vec!["host all all all allow".into()])].into(),
        };
        let good = backup("1F", &settings(r#"{"ttl":5}"#, &parameters).unwrap());
        let saved = SavedSettings::of(&[&good, &backup("2F", "")]);
        assert_eq!(
            saved.configuration,
            Ok(Some((r#"{"ttl":5}"#.into(), "1F".into())))
        );
        assert_eq!(saved.parameters, Ok(Some(parameters)));
        for bytes in [&b"\xff"[..], b"{\"ttl\":", b"\"hunter2\""] {
            for text in ["?".to_owned(), BASE64_URL_SAFE_NO_PAD.encode(bytes)] {
                let bad = backup("2F", &format!("{CONFIGURATION}={text}:{PARAMETERS}={text}"));
                let saved = SavedSettings::of(&[&good, &bad]);
                for why in [saved.configuration.unwrap_err(), saved.parameters.unwrap_err()] {
                    assert!(why.label == "2F" && !why.to_string().contains("hunter2"), "{why}");
                }
                assert_eq!(SavedSettings::of(&[&bad, &good]), SavedSettings::of(&[&good]));
            }
        }
    }

    #[test]
    fn a_list_of_tablespaces_is_read_whole_or_not_at_all() {
        let read =
            |annotation: &str| tablespaces(&backup("1F", annotation.trim_start_matches("--annotation=")));
        for oids in [BTreeSet::new(), [16_384, 16_390].into()] {
            assert_eq!(read(&mark(&oids)), Some(Ok(oids)));
        }
        assert_eq!(read("owner=me"), None);
        for text in ["matriarch=tablespaces,1,x", "matriarch=other,1"] {
            assert!(read(text).unwrap().is_err(), "{text}");
        }
    }

    #[test]
    fn the_formats_are_frozen() {
        matriarch_testing::assert_frozen::<FormerParameters>("backup_parameters");
        matriarch_testing::assert_frozen::<matriarch_core::cluster::RestoredCopy>("restored_copy");
        matriarch_testing::assert_frozen::<matriarch_core::cluster::Recovered>("backup_origin");
    }
}
