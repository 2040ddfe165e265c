//! The limits on the size of a request's body and of the dynamic configuration.
//!
//! Every node parses the configuration, and each change of it is one Raft entry. The work depends on the number of values and on the
//! length of their paths, not only on the bytes. A stored configuration is read whatever its size.

use super::problem::Invalid;
use serde_json::Value;

const TOO_LARGE: &str = "the request is too large: it has";

const LIMITS: Size = Size {
    bytes: 256 << 10,
    values: 5_000,
    depth: 32,
    path_bytes: 512,
};

/// The size of a JSON document.
#[derive(Clone, Copy, Debug, Default)]
struct Size {
    bytes: usize,
    values: usize,
    depth: usize,
    /// The longest path of keys, joined by dots.
    path_bytes: usize,
}

impl Size {
    /// Measures a JSON text. One that is invalid has only a length.
    fn of(json: &[u8]) -> Self {
        let mut size = Self {
            bytes: json.len(),
            ..Self::default()
        };
        if let Ok(value) = serde_json::from_slice(json) {
            size.add(&value, 0, 0);
        }
        size
    }

    fn add(&mut self, value: &Value, depth: usize, path_bytes: usize) {
        self.values += 1;
        self.depth = self.depth.max(depth);
        self.path_bytes = self.path_bytes.max(path_bytes.saturating_sub(1));
        match value {
            Value::Array(items) => items
                .iter()
                .for_each(|item| self.add(item, depth + 1, path_bytes)),
            Value::Object(entries) => {
                for (key, item) in entries {
                    self.add(item, depth + 1, path_bytes + key.len() + 1);
                }
            }
            _ => {}
        }
    }

    /// Refuses what exceeds both a limit and the size `before`.
    fn check_against(self, before: Self, what: &str) -> Result<(), Invalid> {
        for (found, before, limit, unit) in [
            (self.bytes, before.bytes, LIMITS.bytes, "bytes"),
            (self.values, before.values, LIMITS.values, "values"),
            (self.depth, before.depth, LIMITS.depth, "levels of nesting"),
            (
                self.path_bytes,
                before.path_bytes,
                LIMITS.path_bytes,
                "bytes in the path of a key",
            ),
        ] {
            if found > limit.max(before) {
                return Err(Invalid(format!(
                    "{what} {found} {unit}, and the limit is {limit}"
                )));
            }
        }
        Ok(())
    }
}

/// Checks the length of a request's body.
///
/// # Errors
/// Names the limit.
pub fn check_request_length(bytes: usize) -> Result<(), Invalid> {
    Size {
        bytes,
        ..Size::default()
    }
    .check_against(Size::default(), TOO_LARGE)
}

/// Checks the body of a request. One with too many bytes is not parsed.
///
/// # Errors
/// Names the limit that it exceeds.
pub fn check_request_size(body: &[u8]) -> Result<(), Invalid> {
    check_request_length(body.len())?;
    Size::of(body).check_against(Size::default(), TOO_LARGE)
}

/// Checks the result of a change. A configuration that is too large already may change as long as it does not grow.
///
/// # Errors
/// Names the limit that it exceeds.
pub fn check_growth(old: &str, new: &str) -> Result<(), Invalid> {
    // A full configuration must not prevent a pause.
    let size = |config: &str| {
        let mut config: serde_json::Map<_, _> = serde_json::from_str(config).unwrap_or_default();
        config.remove("pause");
        Size::of(Value::Object(config).to_string().as_bytes())
    };
    size(new).check_against(size(old), "the dynamic configuration would have")
}
