//! Explains the most common YAML syntax errors in node files.

use serde_saphyr::granit_parser::{ErrorKind, ScanError};

/// The message for a template that was not rendered.
pub(super) const TEMPLATE: &str =
    "is an unrendered template: it contains {{ }} or {% %}. Hint: use the rendered file";

/// The line of the error, and its description.
pub(super) fn explained(text: &str, error: &ScanError) -> (usize, String) {
    let at = error.marker().line();
    if is_template(text, at) {
        return (at, TEMPLATE.to_owned());
    }
    let (line, why) = match error.kind() {
        ErrorKind::TabNotAllowed
        | ErrorKind::TabInBlockIndentation
        | ErrorKind::TabInIndentation
        | ErrorKind::TabInPlainScalar => (
            // The parser names the line where the value before the tab begins.
            indented_with_tab(text, at).unwrap_or(at),
            "the line is indented with a tab. Hint: use spaces".to_owned(),
        ),
        ErrorKind::UnknownAnchor => (
            at,
            "an alias (*name) refers to an undefined anchor (&name). Hint: quote a value that begins with *"
                .to_owned(),
        ),
        ErrorKind::UnexpectedCharacter {
            character: character @ ('%' | '@' | '`'),
        } => (at, format!("a value that begins with {character} must be quoted")),
        ErrorKind::MappingValueNotAllowed => (
            at,
            "a key is not allowed here. Hint: correct the indentation, or quote a value that contains `: `"
                .to_owned(),
        ),
        _ => (at, error.info()),
    };
    (line, format!("is not valid YAML: {why}"))
}

/// Whether a line contains Jinja template syntax, as used by Ansible.
pub(super) fn is_template(text: &str, line: usize) -> bool {
    let written = text.lines().nth(line.saturating_sub(1)).unwrap_or_default();
    written.contains("{{") || written.contains("{%")
}

/// The first line from `at` on whose indentation has a tab.
fn indented_with_tab(text: &str, at: usize) -> Option<usize> {
    let has_tab = |line: &str| {
        let rest = line.trim_start();
        let indentation = line.strip_suffix(rest).unwrap_or_default();
        !rest.is_empty() && !rest.starts_with('#') && indentation.contains('\t')
    };
    let mut lines = text.lines().enumerate().skip(at.saturating_sub(1));
    lines.find(|(_, line)| has_tab(line)).map(|(index, _)| index + 1)
}
