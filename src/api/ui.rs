//! `GET /ui`: an overview of the cluster as a web page. It has no build step, framework or external resources, and is compiled
//! in.
//!
//! ```text
//! /ui            page.html   the content, accessible to screen readers
//! /ui/style.css  style.css   light and dark, wide and narrow
//! /ui/page.js    page.js     reads /ui/events and displays it, as text only
//! /ui/events     stream.rs   server-sent events: the current /status, /explain and /cluster, several times a second
//! ```
//!
//! The page only reads. Its content security policy blocks everything that does not come from this node, and inline scripts too,
//! so a name that contains markup stays text.

use super::{cluster_document, explain_document, health_document};
use matriarch_core::cluster::{Facts, Moment};

const PAGE: &str = include_str!("ui/page.html");
const STYLE: &str = include_str!("ui/style.css");
const SCRIPT: &str = include_str!("ui/page.js");

/// The content security policy of the page.
pub(super) const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; \
     img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A resource below `/ui`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Ui {
    /// A file: media type and content.
    File(&'static str, String),
    /// The event stream.
    Events,
}

/// Finds the resource at a path. Links are relative, so that the page works behind a reverse proxy with a path prefix.
pub(super) fn find(path: &str) -> Option<Ui> {
    let page = |base: &str, root: &str| {
        let text = PAGE.replace("{base}", base).replace("{root}", root);
        Some(Ui::File("text/html;charset=utf-8", text))
    };
    match path {
        "/ui" => page("ui/", ""),
        "/ui/" => page("", "../"),
        "/ui/style.css" => Some(Ui::File("text/css;charset=utf-8", STYLE.to_owned())),
        "/ui/page.js" => Some(Ui::File("text/javascript;charset=utf-8", SCRIPT.to_owned())),
        "/ui/events" => Some(Ui::Events),
        _ => None,
    }
}

/// One server-sent event: a single line of JSON.
pub(super) fn event(facts: Option<&Facts>, starting: &str, now: Moment) -> String {
    let version = env!("CARGO_PKG_VERSION");
    match facts {
        None => format!("data: {{\"version\": \"{version}\", \"starting\": {starting}}}\n\n"),
        Some(facts) => format!(
            "data: {{\"version\": \"{version}\", \"explain\": {}, \"cluster\": {}, \"status\": {}}}\n\n",
            explain_document(facts, now),
            cluster_document(facts, now),
            health_document(facts, now)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{NOW, facts};
    use super::*;
    use serde_json::Value;

    #[test]
    fn relative_links_work_with_and_without_a_trailing_slash() {
        let Some(Ui::File(_, below)) = find("/ui/") else {
            panic!()
        };
        let Some(Ui::File(_, beside)) = find("/ui") else {
            panic!()
        };
        assert!(beside.contains("src=\"ui/page.js\"") && beside.contains("href=\"explain\""));
        assert!(below.contains("src=\"page.js\"") && below.contains("href=\"../explain\""));
        assert_eq!(find("/ui/nonsense"), None);
    }

    /// The page loads nothing from other hosts, and never inserts data as markup.
    #[test]
    fn the_page_loads_no_external_resources_and_inserts_no_markup() {
        for text in [PAGE, STYLE, SCRIPT] {
            let foreign = text.replace("http://www.w3.org/2000/svg", "");
            assert!(!foreign.contains("://"), "an address of somebody else's");
        }
        for word in [
            "innerHTML",
            "outerHTML",
            "insertAdjacentHTML",
            "document.write",
            "eval(",
        ] {
            assert!(!SCRIPT.contains(word), "{word}");
        }
        assert!(!PAGE.contains("<script>") && !PAGE.contains("style=") && !PAGE.contains(" onclick"));
    }

    #[test]
    fn an_event_is_one_line_of_json() {
        for facts in [Some(facts(0)), None] {
            let event = event(facts.as_ref(), "{\"state\": \"starting\"}", NOW);
            let line = event
                .strip_prefix("data: ")
                .unwrap()
                .strip_suffix("\n\n")
                .unwrap();
            assert!(!line.contains('\n'));
            let _: Value = serde_json::from_str(line).unwrap();
        }
    }
}
