//! A text that must not appear in a log: its `Debug` prints asterisks.

use std::fmt;

/// A password or similar. [`Secret::reveal`] is the only access to its text, so every use can be found.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Wraps a text.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Whether it is from an example file, and so public.
    pub fn is_example(&self) -> bool {
        self.0.starts_with("change-me")
    }

    /// The text itself.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}
