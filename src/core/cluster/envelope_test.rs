//! Recorded values (`testdata/envelope.txt`) stay readable, values may grow, and damaged bytes are refused.

use super::*;
use crate::cluster::{Act, Command, Outcome, PeerMessage, PeerReply, State};
use serde_json::{Value, json};

/// The level of the last release. What is added after it has a higher one.
const RELEASED_LEVEL: u16 = 1;

impl Leveled for Value {
    fn level(&self) -> u16 {
        FIRST_LEVEL
    }
}

/// The recorded values, each with the name of its type.
fn recorded() -> impl Iterator<Item = (&'static str, Value)> {
    let lines = include_str!("testdata/envelope.txt").lines();
    lines.filter(|line| !line.starts_with('#')).map(|line| {
        let (name, text) = line.split_once(' ').unwrap();
        (name, serde_json::from_str(text).unwrap())
    })
}

/// Reads `value` as the type of this name, and writes it again.
fn rewritten(name: &str, value: &Value) -> Result<Value, BadBytes> {
    fn through<T: Serialize + DeserializeOwned + Leveled>(value: &Value) -> Result<Value, BadBytes> {
        let read: T = open(Kind::Message, &seal(Kind::Message, value))?;
        open(Kind::Message, &seal(Kind::Message, &read))
    }
    match name {
        "Act" => through::<Act>(value),
        "Command" => through::<Command>(value),
        "Outcome" => through::<Outcome>(value),
        "State" => through::<State>(value),
        "PeerMessage" => through::<PeerMessage>(value),
        "PeerReply" => through::<PeerReply>(value),
        _ => panic!("unknown type {name}"),
    }
}

/// Whether `whole` has every field of `part`, with the same value.
fn includes(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Object(whole), Value::Object(part)) => part
            .iter()
            .all(|(key, part)| whole.get(key).is_some_and(|whole| includes(whole, part))),
        (Value::Array(whole), Value::Array(part)) => {
            whole.len() == part.len() && whole.iter().zip(part).all(|(whole, part)| includes(whole, part))
        }
        _ => whole == part,
    }
}

#[test]
fn recorded_values_are_read_without_loss() {
    for (name, value) in recorded() {
        let again = rewritten(name, &value).unwrap_or_else(|why| panic!("{name} {value}: {why}"));
        assert!(includes(&again, &value), "{name} {value}\nbecame {again}");
    }
}

#[test]
fn the_formats_are_frozen() {
    use matriarch_testing::assert_frozen;
    assert_frozen::<Outcome>("outcome");
    assert_frozen::<State>("state");
    assert_frozen::<crate::cluster::Report>("report");
    assert_frozen::<PeerReply>("peer_reply");
    assert_frozen::<crate::cluster::ClusterInfo>("cluster_info");
}

#[test]
fn commands_and_requests_are_frozen_with_their_levels() {
    let levels = |unmarked| matriarch_testing::Levels {
        unmarked,
        released: RELEASED_LEVEL,
        highest: LEVEL,
    };
    levels(383).assert_frozen("act", Act::level);
    levels(13).assert_frozen("command", Command::level);
    levels(155).assert_frozen("peer_message", PeerMessage::level);
}

#[test]
fn every_command_has_a_recorded_value() {
    // serde lists the variants of an enum only in this error.
    let error = serde_json::from_str::<Act>("\"?\"").unwrap_err().to_string();
    let variants: Vec<&str> = error.split('`').skip(3).step_by(2).collect();
    assert!(variants.contains(&"Register"), "{error}");
    for variant in variants {
        let is_recorded =
            recorded().any(|(name, act)| name == "Act" && (act == variant || act.get(variant).is_some()));
        assert!(
            is_recorded,
            "add a line for Act::{variant} to testdata/envelope.txt"
        );
    }
}

#[test]
fn an_unknown_field_is_ignored_and_an_unknown_variant_is_refused() {
    let (name, known) = recorded()
        .find(|(_, value)| value.get("Report").is_some())
        .unwrap();
    let mut extended = known.clone();
    extended["Report"]["added_later"] = json!({"nested": [1, 2]});
    assert_eq!(rewritten(name, &extended), rewritten(name, &known));
    let refused = rewritten("Act", &json!({"AddedLater": {}}));
    std::assert_matches!(refused, Err(BadBytes::Newer(_)));
}

#[test]
fn a_report_without_self_tests_passes_none() {
    let (_, mut message) = recorded()
        .find(|(_, value)| value.get("Report").is_some())
        .unwrap();
    let passes = |message: &Value| {
        let report: crate::cluster::Report = serde_json::from_value(message["Report"].clone()).unwrap();
        report.passes(crate::cluster::Test::RaftDisk)
    };
    assert!(!passes(&message));
    for (tests, expected) in [(Value::Null, false), (json!({}), true)] {
        message["Report"]["self_tests"] = tests;
        assert_eq!(passes(&message), expected);
    }
}

#[test]
fn every_damaged_bit_is_noticed() {
    let sealed = seal(Kind::State, &State::default());
    for at in 0..sealed.len() * 8 {
        let mut bytes = sealed.clone();
        bytes[at / 8] ^= 1 << (at % 8);
        let read = open::<State>(Kind::State, &bytes);
        // The checksum does not cover the version.
        assert!(read == Err(BadBytes::Damaged) || at / 8 == 3, "bit {at}");
    }
    for length in 0..sealed.len() {
        assert_eq!(
            open::<State>(Kind::State, &sealed[..length]),
            Err(BadBytes::Damaged)
        );
    }
    assert_eq!(open::<State>(Kind::Command, &sealed), Err(BadBytes::Damaged));
}

#[test]
fn every_level_up_to_ours_is_read_and_a_higher_one_is_refused() {
    for level in FIRST_LEVEL..=LEVEL + 1 {
        let mut state = State::default();
        state.raise_level(level);
        let bytes = seal(Kind::State, &state);
        assert_eq!(u16::from(bytes[3]), level + 3);
        let expected = if level <= LEVEL {
            Ok(state)
        } else {
            Err(BadBytes::Newer(format!("format {}", level + 3)))
        };
        assert_eq!(open(Kind::State, &bytes), expected);
    }
}
