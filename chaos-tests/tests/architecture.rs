//! Rules of architecture: the folders of `src/` form layers, and those that make decisions stay pure. `make lint` runs this.
#![allow(
    clippy::expect_used,
    reason = "a rule that cannot be checked ends with its message"
)]

use std::path::{Path, PathBuf};

/// The modules of the main crate, lowest first. Outside its tests, each may use only those before it.
const MAIN_LAYERS: &str =
    "log renewal rest_client certificates tcp vip notify proxy_control leader node api daemon cli";
/// The same for the core.
const CORE_LAYERS: &str =
    "backoff text hba section cluster connect decide config procedure health guard postgres leader node";

/// Folders that decide and touch nothing: what they may not mention.
const PURE: [&str; 2] = ["src/core", "src/proxy/session"];
/// The files in them that load the node file.
const LOADERS: [&str; 3] = [
    "src/core/config/sources.rs",
    "src/core/config/backup.rs",
    "src/core/config/reference.rs",
];
/// What may read `/proc`: the guard must not allocate, and `resolver` is shared with `raft/`, which cannot depend on `base`.
const PROC_READERS: [&str; 3] = ["src/base/proc.rs", "src/guard/", "src/resolver/sockets.rs"];
/// The paths in it that other files execute, open or write, but do not parse.
const PROC_HANDLES: [&str; 4] = [
    "/proc/self/exe\"",
    "/proc/self/fd/",
    "/proc/self/autogroup\"",
    "/oom_score_adj\"",
];
const IMPURE: [&str; 12] = [
    "tokio::",
    "std::fs",
    "std::env",
    "TcpStream",
    "TcpListener",
    "ToSocketAddrs",
    "UnixStream",
    "std::thread",
    "std::process",
    "clock::",
    "::now()",
    "SystemTime",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the repository")
        .to_owned()
}

/// All source files below a folder that are not tests.
fn sources(dir: &Path, found: &mut Vec<PathBuf>) {
    let Ok(entries) = dir.read_dir() else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_test = ["_test.rs", "_tests.rs", "tests.rs", "golden.rs", "fixtures.rs"]
            .iter()
            .any(|end| name.ends_with(end));
        if path.is_dir() && name != "testing" && name != "tests" && name != "testdata" {
            sources(&path, found);
        } else if name.ends_with(".rs") && !is_test {
            found.push(path);
        }
    }
}

/// Each line of code outside tests, without its comment: the file relative to the repository, the line number and the text.
fn code_lines(folder: &str) -> Vec<(String, usize, String)> {
    let root = root();
    let mut files = Vec::new();
    let mut lines = Vec::new();
    sources(&root.join(folder), &mut files);
    assert!(!files.is_empty(), "{folder} does not exist");
    for path in files {
        let text = std::fs::read_to_string(&path).expect("a source file");
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let file = path.strip_prefix(&root).unwrap_or(&path).display().to_string();
        for (index, line) in code.lines().enumerate() {
            let line = line.split("//").next().unwrap_or_default();
            lines.push((file.clone(), index + 1, line.to_owned()));
        }
    }
    lines
}

#[test]
fn decisions_are_pure() {
    let mut wrong = Vec::new();
    for (file, number, line) in PURE.into_iter().flat_map(code_lines) {
        if let Some(word) = IMPURE.iter().find(|word| line.contains(**word))
            && !LOADERS.contains(&file.as_str())
        {
            wrong.push(format!("{file}:{number}: {word}"));
        }
    }
    assert!(
        wrong.is_empty(),
        "these files decide, and may use no clock, disk, network or task:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn no_statement_reads_the_view_that_every_role_can_lock() {
    let is_source = |file: &PathBuf| file.extension().is_some_and(|end| end == "rs" || end == "sql");
    let reads = |file: &PathBuf| {
        let text = std::fs::read_to_string(file)
            .expect("a source file")
            .replace("pg_catalog.", "");
        ["FROM", "JOIN", ","]
            .iter()
            .any(|word| text.contains(&format!("{word} pg_settings")))
    };
    let wrong = Vec::from_iter(
        files(&root().join("src"))
            .into_iter()
            .filter(is_source)
            .filter(reads),
    );
    assert!(
        wrong.is_empty(),
        "use pg_show_all_settings() instead of pg_settings in {wrong:?}"
    );
}

#[test]
fn an_early_return_is_an_if_statement() {
    let lines = ["src", "raft/src", "storage/src"]
        .into_iter()
        .flat_map(code_lines);
    let wrong = Vec::from_iter(lines.filter(|(.., line)| line.contains(".then_some(())?")));
    assert!(wrong.is_empty(), "write `if ... {{ return None; }}`: {wrong:#?}");
}

#[test]
fn a_condition_is_not_disguised_as_a_filter() {
    let lines = ["src", "raft/src", "storage/src"]
        .into_iter()
        .flat_map(code_lines);
    let wrong = Vec::from_iter(lines.filter(|(.., line)| line.contains(".filter(|_|")));
    assert!(
        wrong.is_empty(),
        "write an `if`, a let chain or a match guard: {wrong:#?}"
    );
}

#[test]
fn one_module_reads_proc() {
    let mut wrong = code_lines("src");
    wrong.retain(|(file, _, line)| {
        let names_proc = line.contains("\"/proc/") || line.contains("\"/proc\"");
        names_proc
            && !PROC_READERS.iter().any(|reader| file.starts_with(reader))
            && !PROC_HANDLES.iter().any(|path| line.contains(path))
    });
    assert!(wrong.is_empty(), "use `matriarch_base::proc`: {wrong:#?}");
}

#[test]
fn modules_use_only_lower_layers() {
    check_layers("src/", MAIN_LAYERS);
    check_layers("src/core/", CORE_LAYERS);
}

fn check_layers(folder: &str, layers: &str) {
    let layer = |text: &str| {
        let name = text.split(|c: char| !c.is_alphanumeric() && c != '_').next();
        layers.split(' ').position(|layer| Some(layer) == name)
    };
    let mut wrong = Vec::new();
    for (file, number, line) in code_lines(folder) {
        let top = file[folder.len()..].split('/').next().unwrap_or_default();
        let is_crate = root().join(folder).join(top).join("Cargo.toml").exists();
        // Exported macros are at the root of a crate.
        if is_crate
            || ["lib.rs", "main.rs", "build.rs"].contains(&top)
            || line.starts_with("pub use crate::{")
        {
            continue;
        }
        let own = layer(top);
        assert!(
            own.is_some(),
            "{file} belongs to no layer: add its module to the list"
        );
        // A group such as `crate::{a, b}` names no single layer, and is reported too.
        let mut used = line.split("crate::").skip(1).map(layer);
        if used.any(|used| used.is_none() || used > own) {
            wrong.push(format!("{file}:{number}: {}", line.trim()));
        }
    }
    assert!(
        wrong.is_empty(),
        "these lines use a higher layer; move what they need down, or pass it in:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn only_four_files_change_the_parts_of_the_node() {
    let mut changing = Vec::new();
    let mut is_in_core = false;
    for (file, _, line) in code_lines("src/core/node") {
        is_in_core = line == "impl Core {" || (is_in_core && line != "}");
        if is_in_core && line.contains("&mut self") && !file.ends_with("node/mod.rs") {
            changing.push(file.replace("src/core/node/", ""));
        }
    }
    changing.sort();
    changing.dedup();
    assert_eq!(changing, ["begin.rs", "events.rs", "finish.rs", "pass.rs"]);
}

#[test]
fn errors_are_types() {
    // The signature of a trait of the Raft crate, whose text goes to the peer.
    let is_exempt = |line: &str| line.contains("fn admits(");
    let is_text = |line: &str| {
        let after_result = line.split("Result<").skip(1);
        after_result
            .map(error_type)
            .any(|error| error == "String" || error.ends_with(" str") || error == "&str")
    };
    let wrong: Vec<String> = code_lines("src")
        .into_iter()
        .filter(|(_, _, line)| is_text(line) && !is_exempt(line))
        .map(|(file, number, line)| format!("{file}:{number}: {}", line.trim()))
        .collect();
    assert!(
        wrong.is_empty(),
        "an error must tell its caller what to do next; use `Failure`, `Refusal` or the module's own type:\n{}",
        wrong.join("\n")
    );
}

/// The second argument in the text that follows `Result<`.
fn error_type(arguments: &str) -> &str {
    let mut depth = 0;
    let mut comma = None;
    for (at, c) in arguments.char_indices() {
        match c {
            '<' | '(' | '[' => depth += 1,
            '>' if depth == 0 => return comma.map_or("", |comma| arguments[comma..at].trim()),
            '>' | ')' | ']' => depth -= 1,
            ',' if depth == 0 => comma = Some(at + 1),
            _ => {}
        }
    }
    ""
}

/// The text of every Rust file of the repository.
fn all_code(dir: &Path) -> String {
    let text = |path: PathBuf| match path.file_name().and_then(|name| name.to_str()) {
        Some("target" | "node_modules" | ".git") => String::new(),
        _ if path.is_dir() => all_code(&path),
        Some(name) if name.ends_with(".rs") => std::fs::read_to_string(&path).expect("a source file"),
        _ => String::new(),
    };
    let entries = dir.read_dir().expect("a directory").flatten();
    entries.map(|entry| text(entry.path())).collect()
}

#[test]
fn the_tests_that_the_guarantees_name_exist() {
    let code = all_code(&root());
    for page in ["chaos-tests/README.md", "SECURITY.md"] {
        let text = std::fs::read_to_string(root().join(page)).expect("the page");
        // The other sections of the README abbreviate names.
        let text = match text.split_once("## Tests of the documented guarantees") {
            Some((_, rest)) => rest.split("\n## ").next().unwrap_or_default(),
            None => text.as_str(),
        };
        let quoted = text.split('`').skip(1).step_by(2);
        let names: Vec<&str> = quoted.filter_map(|name| Some(name.split_once("::")?.1)).collect();
        let missing = names
            .iter()
            .filter(|name| !code.contains(&format!("fn {name}()")));
        let missing: Vec<_> = missing.collect();
        assert!(
            names.len() > 20 && missing.is_empty(),
            "{page} names tests that do not exist: {missing:?}"
        );
    }
}

/// All files below a folder.
fn files(dir: &Path) -> Vec<PathBuf> {
    let below = |path: PathBuf| if path.is_dir() { files(&path) } else { vec![path] };
    let entries = dir.read_dir().expect("a directory").flatten();
    entries.flat_map(|entry| below(entry.path())).collect()
}

/// The lines of a Markdown page outside its code blocks.
fn prose(page: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(page).expect("a page");
    let outside = text.split("```").step_by(2);
    outside.flat_map(str::lines).map(str::to_owned).collect()
}

/// The anchor that GitHub generates for a heading.
fn anchor(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase();
    let is_kept = |c: char| c.is_alphanumeric() || " -_".contains(c);
    title.replace(|c: char| !is_kept(c), "").replace(' ', "-")
}

/// Whether a link of the form `FILE`, `FILE#ANCHOR` or `#ANCHOR` on a page has a target.
fn resolves(page: &Path, link: &str) -> bool {
    let (file, wanted) = link.split_once('#').unwrap_or((link, ""));
    let dir = page.parent().expect("a folder");
    let target = match file {
        "" => page.to_owned(),
        _ => dir.join(file),
    };
    let is_wanted = |line: &String| line.starts_with('#') && anchor(line) == wanted;
    target.exists() && (wanted.is_empty() || prose(&target).iter().any(is_wanted))
}

#[test]
fn documentation_links_resolve() {
    let root = root();
    let docs = root.join("docs");
    let index = docs.join("README.md");
    let listed = prose(&index).join("\n");
    let mut wrong = Vec::new();

    let top = root.read_dir().expect("the repository").flatten();
    let mut pages: Vec<PathBuf> = top.map(|entry| entry.path()).collect();
    pages.extend(files(&docs));
    pages.push(root.join("chaos-tests/README.md"));
    pages.retain(|page| page.extension().is_some_and(|end| end == "md"));
    for page in &pages {
        for rest in prose(page).join("\n").split("](").skip(1) {
            let link = rest.split(')').next().unwrap_or_default();
            if !link.contains("://") && !resolves(page, link) {
                wrong.push(format!("{}: {link}", page.display()));
            }
        }
        if let Ok(name) = page.strip_prefix(&docs)
            && *page != index
            && !listed.contains(&format!("]({})", name.display()))
        {
            wrong.push(format!("docs/README.md does not list {}", name.display()));
        }
    }

    let mut text = all_code(&root.join("src"));
    for file in files(&root.join("configs")) {
        text += &std::fs::read_to_string(file).expect("a text file");
    }
    let ends_path = |c: char| !c.is_alphanumeric() && !"/.#-_".contains(c);
    for rest in text.split("docs/").skip(1) {
        let path = rest.split(ends_path).next().unwrap_or_default();
        let link = path.trim_end_matches('.');
        if link.contains(".md") && !resolves(&index, link) {
            wrong.push(format!("src or configs: docs/{link}"));
        }
    }
    assert!(wrong.is_empty(), "broken links:\n{}", wrong.join("\n"));
}
