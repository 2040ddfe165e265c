//! A rotation of the passwords: what is agreed, and what each member reports.

use serde::{Deserialize, Serialize};

/// `postgresql.password_rotation` of the dynamic configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PasswordRotation {
    /// A random text. The new passwords are derived from it and the key of the protected settings.
    pub salt: String,
    /// Every member was ready, so the rotation is no longer canceled.
    pub is_confirmed: bool,
}

impl PasswordRotation {
    /// Tells it from other rotations, without revealing the salt.
    pub fn id(&self) -> String {
        self.salt.chars().take(8).collect()
    }
}

/// How far a member is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RotationStage {
    /// It uses the old passwords.
    #[default]
    Waiting,
    /// It knows that the roles have the new ones.
    Altered,
    /// It uses them.
    Done,
}

/// A member's part in a rotation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RotationStatus {
    /// See [`PasswordRotation::id`].
    pub id: String,
    /// Equal on the members that have derived the same passwords.
    pub digest: String,
    /// How far it is.
    pub stage: RotationStage,
    /// Why it cannot proceed.
    pub error: Option<String>,
}
