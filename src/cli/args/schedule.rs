//! Parses the time of `--scheduled`.

use crate::cli::{CliError, Console, refused};
use jiff::ZonedDateTime;
use jiff::civil::Time;
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;
use matriarch_base::clock;

/// The time of `action` as ISO 8601 with a zone: `--scheduled`, or else the answer to a prompt. `None` means at once.
pub(crate) fn given_or_asked(
    given: Option<&str>,
    action: &str,
    prompts: bool,
    console: &mut Console<'_>,
) -> Result<Option<String>, CliError> {
    let text = match given {
        Some(text) => text.to_owned(),
        None if !prompts => return Ok(None),
        None => {
            let hour = clock::local_time().saturating_add(jiff::SignedDuration::from_hours(1));
            let example = hour.strftime("%Y-%m-%dT%H:%M");
            let question = format!("When should the {action} take place (e.g. {example})");
            console.ask(&question, Some("now"))?
        }
    };
    parse_in(&text, &clock::local_time())
}

fn parse_in(text: &str, now: &ZonedDateTime) -> Result<Option<String>, CliError> {
    let text = text.trim();
    if text.is_empty() || text.eq_ignore_ascii_case("now") {
        return Ok(None);
    }
    let moment = read(text, now).ok_or_else(|| {
        refused!(
            "Unable to parse scheduled timestamp ({text}). Hint: use a format such as 2030-01-31T22:15 or 2030-01-31T22:15+01:00"
        )
    })?;
    Ok(Some(iso(&moment)))
}

/// A time as an operator types it.
pub(crate) fn read(text: &str, now: &ZonedDateTime) -> Option<ZonedDateTime> {
    if let Ok(time) = text.parse::<Time>()
        && text.contains(':')
        && text.len() <= "hh:mm:ss".len()
    {
        return now
            .date()
            .to_datetime(time)
            .to_zoned_datetime(now.time_zone().clone())
            .ok();
    }
    // A space may separate time and offset.
    let joined = match text.rsplit_once(' ') {
        Some((moment, zone)) if zone.starts_with(['+', '-', 'Z']) => format!("{moment}{zone}"),
        _ => text.to_owned(),
    };
    let pieces = Pieces::parse(&joined).ok()?;
    let civil = pieces
        .date()
        .to_datetime(pieces.time().unwrap_or(Time::midnight()));
    let zone = match pieces.to_numeric_offset() {
        Some(offset) => TimeZone::fixed(offset),
        None => now.time_zone().clone(),
    };
    civil.to_zoned_datetime(zone).ok()
}

/// Formats as Python's `isoformat`, with which other tools compare.
fn iso(moment: &ZonedDateTime) -> String {
    let pattern = if moment.subsec_nanosecond() == 0 {
        "%Y-%m-%dT%H:%M:%S%:z"
    } else {
        "%Y-%m-%dT%H:%M:%S.%6f%:z"
    };
    moment.strftime(pattern).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments() {
        let now: ZonedDateTime = "2026-11-21T02:42:38+02:00[+02:00]".parse().unwrap();
        for (text, expected) in [
            ("now", None),
            ("", None),
            ("2099-01-01T00:00", Some("2099-01-01T00:00:00+02:00")),
            ("2099-01-01 00:00:01", Some("2099-01-01T00:00:01+02:00")),
            ("2099-01-01T00:00+00", Some("2099-01-01T00:00:00+00:00")),
            ("2099-01-01T00:00Z", Some("2099-01-01T00:00:00+00:00")),
            ("2099-01-01 00:00 +01:00", Some("2099-01-01T00:00:00+01:00")),
            (
                "2099-01-01T00:00:00.5+00:00",
                Some("2099-01-01T00:00:00.500000+00:00"),
            ),
            ("2099-01-01", Some("2099-01-01T00:00:00+02:00")),
            ("23:15", Some("2026-11-21T23:15:00+02:00")),
        ] {
            assert_eq!(parse_in(text, &now).unwrap().as_deref(), expected, "{text}");
        }
        for bad in ["tomorrow", "2099-13-01T00:00", "12"] {
            assert!(parse_in(bad, &now).is_err(), "{bad}");
        }
    }
}
