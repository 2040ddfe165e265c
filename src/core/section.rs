//! Declares a section of the configuration: one entry gives a key's row in the table of keys, its field, and how it is read.
//!
//! ```text
//! section! {
//!     /// `raft:`.
//!     #[derive(Clone, Debug)]
//!     pub struct RaftConfig in "raft";
//!     fn read_fields(reader, key, name: &str);
//!
//!     ["election_min", Duration, Default("200ms"), "Minimum election timeout."].fixed()
//!     election_min_ms: u64 = reader.duration_ms(key);
//!
//!     { other("raft.min_timeout", Any, Ignored("it is not needed")) };
//! }
//! ```
//!
//! This generates the struct, `RaftConfig::ROWS` for `config/keys.rs`, and `RaftConfig::read_fields(reader, name)`.
//!
//! - The row holds the key's name, type, default and description. The description also documents the field, whose unit is
//!   the one in its name.
//! - The expression may use `reader`, the full path `key`, the further parameters, and the fields above it. The declaration names
//!   `reader` and `key` because its expressions could not refer to variables that the macro names.
//! - Either half may be missing: a key that is read together with another has only a row, and a field that combines several keys
//!   has a doc comment instead of a row. A row in braces is an old name or an unsupported key.
//! - The order of the entries is that of `configs/reference.yaml`, and that in which the fields are read.

/// Generates the struct, the rows and the reader of a section, in a file of `config`.
macro_rules! section {
    ($($declaration:tt)*) => {
        $crate::section::section_struct! { $($declaration)* }
        $crate::section::section_reader! { $($declaration)* }
    };
}

/// Generates only the struct.
macro_rules! section_struct {
    (
        $(#[$attribute:meta])*
        pub struct $section:ident in $path:literal;
        fn read_fields $parameters:tt;
        $(
            $({ $unsupported:expr })?
            $([$name:literal, $kind:expr, $presence:expr, $doc:literal] $(.$mark:ident())*)?
            $($(#[$note:meta])* $field:ident: $type:ty = $value:expr)?;
        )*
    ) => {
        // Each description becomes one token tree, so that it can be repeated within the optional field.
        $crate::section::section_struct! {
            @fields $(#[$attribute])* $section
            $((concat!($("`", $path, ".", $name, "`: ", $doc)?)) $($(#[$note])* $field: $type)?;)*
        }
    };
    (
        @fields $(#[$attribute:meta])* $section:ident
        $(($doc:expr) $($(#[$note:meta])* $field:ident: $type:ty)?;)*
    ) => {
        $(#[$attribute])*
        #[allow(rustdoc::invalid_html_tags, rustdoc::broken_intra_doc_links, reason = "descriptions are plain text")]
        pub struct $section {
            $($(#[doc = $doc] $(#[$note])* pub $field: $type,)?)*
        }
    };
}

/// Generates only the rows and the reader, in a file of `config`.
macro_rules! section_reader {
    (
        $(#[$attribute:meta])*
        pub struct $section:ident in $path:literal;
        fn read_fields($reader:ident, $key:ident $(, $parameter:ident: $parameter_type:ty)*);
        $(
            $({ $unsupported:expr })?
            $([$name:literal, $kind:expr, $presence:expr, $doc:literal] $(.$mark:ident())*)?
            $($(#[$note:meta])* $field:ident: $type:ty = $value:expr)?;
        )*
    ) => {
        impl $section {
            /// The rows for the table of keys.
            pub(super) const ROWS: &[super::keys::Key] = {
                use super::keys::row::*;
                &[$(
                    $($unsupported,)?
                    $(used(concat!($path, ".", $name), $kind, $presence, $doc)$(.$mark())*,)?
                )*]
            };

            /// Reads each field. The caller checks the relations between them.
            #[allow(unused_variables, reason = "some expressions do not need their key")]
            fn read_fields($reader: &mut super::reader::Reader $(, $parameter: $parameter_type)*) -> Self {
                $(
                    let $key = concat!($path $(, ".", $name)?);
                    $(let $field: $type = $value;)?
                )*
                Self { $($($field,)?)* }
            }
        }
    };
}

pub(crate) use {section, section_reader, section_struct};
