//! Checks the results of reading client SQL against testdata/sql.txt.

use super::*;
use matriarch_testing::recorded;
use proptest::prelude::*;
use std::fmt::Write;
use std::path::Path;

fn read(text: &[u8], size: usize) -> Reading {
    let mut reader = Reader::default();
    text.chunks(size).for_each(|piece| reader.read(piece));
    reader.finish()
}

fn describe(reading: &Reading) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut output = String::new();
    if let Some(why) = reading.marks.first() {
        writeln!(output, "| {why}").unwrap();
    }
    for name in &reading.custom {
        writeln!(output, "| defines {}", text(name)).unwrap();
    }
    for name in &reading.deallocated {
        writeln!(output, "| deallocate {}", text(name)).unwrap();
    }
    if let Some(control) = reading.control.filter(|control| *control != Control::Neutral) {
        writeln!(output, "| {control:?}").unwrap();
    }
    output
}

#[test]
fn sql_is_parsed_as_recorded_however_it_is_split() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("session/testdata/sql.txt");
    let script = std::fs::read_to_string(&file).unwrap();
    let mut found = String::new();
    for line in script.lines().filter(|line| !line.starts_with('|')) {
        writeln!(found, "{line}").unwrap();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let sql = line.replace("\\n", "\n");
        let reading = read(sql.as_bytes(), sql.len());
        for size in 1..sql.len().min(20) {
            assert_eq!(read(sql.as_bytes(), size), reading, "{sql} in pieces of {size}");
        }
        found.push_str(&describe(&reading));
    }
    recorded(&file, &found);
}

proptest! {
    #[test]
    fn any_text_parses_the_same_when_split(text in "[a-zA-Z'\"$/*;(),.=0-9\\-\\\\ \n]{0,60}", size in 1_usize..9) {
        prop_assert_eq!(read(text.as_bytes(), size), read(text.as_bytes(), text.len().max(1)));
    }

    #[test]
    fn a_statement_after_a_literal_is_still_recognized(text in "[a-z$ ]{0,20}", way in 0..4) {
        let literal = match way {
            0 => format!("'{text}'"),
            1 => format!("E'{text}\\''"),
            2 => format!("\"{text}x\""),
            _ => format!("$q${text}$q$"),
        };
        // A `$q$` in the text would end the literal, and the one after the text would begin another.
        prop_assume!(way != 3 || !text.contains("$q$"));
        let reading = read(format!("select {literal} ; load x").as_bytes(), 7);
        prop_assert_eq!(reading.marks.first(), Some(Fixed::Loaded), "{}", literal);
    }
}
