//! Protection against cross-site requests: a browser lets the page of any site send requests to every address it can reach.
//!
//! Browsers name the page's origin (Fetch, section 3.2; Fetch Metadata). With DNS rebinding, a foreign host name resolves to this
//! node's address and the page counts as same-origin, so the host name must be one of ours. Programs send none of these headers
//! and are not affected.

use axum::http::{HeaderMap, HeaderName, Uri, header};
use std::net::IpAddr;

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Whether the request comes from a page of another site.
pub(super) fn is_cross_site(headers: &HeaderMap, is_ours: impl Fn(&str) -> bool) -> bool {
    let word = |name: &HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let origin = word(&header::ORIGIN);
    let site = word(&FETCH_SITE);
    if origin.is_none() && site.is_none() {
        return false;
    }
    let host = word(&header::HOST).unwrap_or_default();
    let same_origin = origin.is_none_or(|origin| {
        let authority = origin.split_once("://").map(|(_, authority)| authority);
        authority.is_some_and(|authority| authority.eq_ignore_ascii_case(host))
    });
    let same_site = site.is_none_or(|site| matches!(site, "same-origin" | "none"));
    !(same_origin && same_site && is_own_host(headers, is_ours))
}

/// Whether the request names a host that a foreign site cannot have rebound. Over plain HTTP, nothing else distinguishes a
/// same-origin `GET` of a browser from that of a program.
pub(super) fn is_own_host(headers: &HeaderMap, is_ours: impl Fn(&str) -> bool) -> bool {
    let name = headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok()?.parse::<Uri>().ok());
    let name = name.as_ref().and_then(Uri::host).unwrap_or_default();
    let bare = name.trim_start_matches('[').trim_end_matches(']');
    // An IP address cannot be rebound.
    bare.parse::<IpAddr>().is_ok() || bare.eq_ignore_ascii_case("localhost") || is_ours(bare)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cross_site_browser_requests_are_distinguished_from_other_clients() {
        for (headers, foreign) in [
            ("host: evil.example", false),
            ("host: node1:8008; origin: http://node1:8008", false),
            (
                "host: 10.0.0.11:8008; origin: http://10.0.0.11:8008; sec-fetch-site: same-origin",
                false,
            ),
            ("host: [fd00::1]:8008; origin: http://[fd00::1]:8008", false),
            ("host: localhost:8008; sec-fetch-site: none", false),
            ("host: 10.0.0.11:8008; origin: http://evil.example", true),
            ("host: 10.0.0.11:8008; origin: null", true),
            ("host: 10.0.0.11:8008; sec-fetch-site: cross-site", true),
            ("host: 10.0.0.11:8008; sec-fetch-site: same-site", true),
            // DNS rebinding: the foreign name resolves to this node.
            (
                "host: evil.example:8008; origin: http://evil.example:8008; sec-fetch-site: same-origin",
                true,
            ),
            ("origin: http://node1:8008", true),
        ] {
            let map: HeaderMap = headers
                .split("; ")
                .filter_map(|line| line.split_once(": "))
                .map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap()))
                .collect();
            assert_eq!(is_cross_site(&map, |name| name == "node1"), foreign, "{headers}");
        }
    }
}
