//! What commands print and ask: the console, tables, and other formats.

pub(super) mod console;
pub(super) mod member_table;
pub(super) mod rows;
pub(super) mod table;
pub(super) mod yaml;
