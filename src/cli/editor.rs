//! Lets the user edit settings in `$EDITOR`.

use super::error::CliError;
use super::patch;
use crate::cli::error::refused;
use serde_json::{Map, Value};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use tempfile::TempPath;

/// Programs to try if `$EDITOR` is not set.
const EDITORS: [&str; 2] = ["editor", "vi"];

/// The settings after editing, and their temporary file, which only its owner can read. A file that is not valid YAML is kept.
pub(super) fn edit(text: &str) -> Result<(Map<String, Value>, Option<TempPath>), CliError> {
    let file = tempfile::Builder::new()
        .prefix("matriarch-")
        .suffix(".yaml")
        .tempfile();
    let draft = file
        .and_then(|mut file| file.write_all(text.as_bytes()).map(|()| file.into_temp_path()))
        .map_err(|error| CliError::file(&std::env::temp_dir(), error))?;
    run(&draft)?;
    let written = std::fs::read_to_string(&draft).map_err(|error| CliError::file(&draft, error))?;
    let name = draft.display().to_string();
    match patch::yaml_mapping(&name, &written) {
        Ok(settings) => Ok((settings, Some(draft))),
        Err(error) => {
            let _ = draft.keep();
            Err(error)
        }
    }
}

/// Runs the editor through a shell, because `$EDITOR` may hold arguments.
fn run(path: &Path) -> Result<(), CliError> {
    let wanted = std::env::var("EDITOR")
        .ok()
        .filter(|editor| !editor.trim().is_empty());
    let Some(editor) = wanted.or_else(|| EDITORS.into_iter().find(|name| is_there(name)).map(str::to_owned))
    else {
        return Err(refused!(
            "could not find an editor: EDITOR is not set, and neither editor nor vi is in PATH. Hint: set EDITOR, or use \
             --set, --apply or --replace"
        ));
    };
    let status = Command::new("/bin/sh")
        .arg("-c")
        .arg(format!("{editor} \"$1\""))
        .arg("edit-config")
        .arg(path)
        .status()
        .map_err(|error| refused!("could not start editor {editor}: {error}"))?;
    if status.success() {
        Ok(())
    } else {
        Err(refused!(
            "editor {editor} failed ({status}); the configuration was not changed"
        ))
    }
}

fn is_there(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}
