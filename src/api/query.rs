//! The query string of a probe, and sizes in bytes as written there.

/// Decoded key-value pairs. The first of several equal keys counts; keys without a value are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query(Vec<(String, String)>);

impl Query {
    /// Parses the part of a URL after the question mark.
    pub fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter_map(|pair| pair.split_once('='));
        Self(
            pairs
                .map(|(k, v)| (decoded(k), decoded(v)))
                .filter(|(_, v)| !v.is_empty())
                .collect(),
        )
    }

    /// The first value of `key`.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(k, _)| k == key).map(|(_, v)| v.as_str())
    }

    /// The requested tags: `tag_zone=a` yields `(zone, a)`.
    pub fn tags(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .enumerate()
            .filter(|(at, (key, _))| !self.0.iter().take(*at).any(|(earlier, _)| earlier == key))
            .filter_map(|(_, (key, value))| key.strip_prefix("tag_").map(|tag| (tag, value.as_str())))
    }

    /// `lag=` in bytes; `None`, so no limit, if absent or unreadable.
    pub fn lag(&self) -> Option<i64> {
        self.get("lag").and_then(bytes)
    }
}

/// Decodes `+` and `%xx`; invalid escapes are left as they are.
pub(super) fn decoded(text: &str) -> String {
    let text = text.replace('+', " ");
    percent_encoding::percent_decode_str(&text)
        .decode_utf8_lossy()
        .into_owned()
}

/// Parses sizes such as `1048576`, `16kB` and `1.5 GB` into bytes, with PostgreSQL's units.
fn bytes(text: &str) -> Option<i64> {
    let text = text.trim();
    let split = text.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(text.len());
    let (number, unit) = text.split_at_checked(split)?;
    let number: f64 = number.trim().parse().ok()?;
    let factor: f64 = match unit {
        "" | "B" => 1.0,
        "kB" => 1024.0,
        "MB" => 1_048_576.0,
        "GB" => 1_073_741_824.0,
        "TB" => 1_099_511_627_776.0,
        _ => return None,
    };
    // A cast from f64 saturates, which is right for an absurdly large limit.
    Some((number * factor).round() as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_value_is_used_and_empty_values_are_ignored() {
        let q = Query::parse("lag=&lag=1MB&lag=2MB&tag_a=x%20y&tag_b=1+2&tag_b=3&flag&tag_c=");
        assert_eq!(q.lag(), Some(1_048_576));
        assert_eq!(q.tags().collect::<Vec<_>>(), [("a", "x y"), ("b", "1 2")]);
        assert_eq!(q.get("flag"), None);
    }

    #[test]
    fn amounts() {
        for (text, expected) in [
            ("0", Some(0)),
            ("100", Some(100)),
            ("-1", Some(-1)),
            ("16kB", Some(16_384)),
            ("1.5 MB", Some(1_572_864)),
            ("1TB", Some(1_099_511_627_776)),
            ("1mb", None),
            ("junk", None),
            ("inf", None),
            ("", None),
        ] {
            assert_eq!(bytes(text), expected, "{text}");
        }
    }

    #[test]
    fn broken_escapes_stay() {
        assert_eq!(decoded("%zz%4"), "%zz%4");
        assert_eq!(decoded("%41%"), "A%");
        assert_eq!(decoded("%ff"), "\u{fffd}");
    }
}
