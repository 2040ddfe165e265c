//! HTTP client for a cluster's REST API; any node can answer.

use super::args::target::ClusterAddress;
use super::error::CliError;
use crate::rest_client::{self as http, ApiRequest, ApiResponse, RequestError, Trust};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Status of a node that refuses changes from this address; nothing was done.
const REFUSED: u16 = 403;
/// The bytes that are escaped in a segment of a path.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// REST addresses of a cluster's nodes, the one that answered last first.
#[derive(Clone, Debug)]
pub(super) struct Client {
    urls: Vec<String>,
    trust: Trust,
}

/// A JSON document and the node that sent it.
#[derive(Clone, Debug)]
pub(super) struct Answer {
    pub(super) document: Value,
    /// REST address of the node.
    pub(super) url: String,
    /// `ETag` of the document, if the node sent one.
    pub(super) tag: Option<String>,
    /// Whether the document may lack changes that were made before the request.
    pub(super) is_stale: bool,
}

impl Answer {
    /// The same answer for display: see [`escaped`](super::document::escaped).
    pub(super) fn escaped(mut self) -> Self {
        self.document = super::document::escaped(&self.document);
        self
    }

    /// Converts the document to its type; `what` names that in the error.
    pub(super) fn parse<T: DeserializeOwned>(&self, what: &'static str) -> Result<T, CliError> {
        T::deserialize(&self.document).map_err(|_| CliError::Answer {
            url: self.url.clone(),
            what,
        })
    }
}

impl Client {
    pub(super) fn new(address: &ClusterAddress) -> Self {
        Self {
            urls: address.urls.clone(),
            trust: address.trust.clone(),
        }
    }

    /// Adds a node, which is tried after the known ones.
    pub(super) fn add_node(&mut self, api_url: &str) {
        let url = base(api_url);
        if !self.urls.contains(&url) {
            self.urls.push(url);
        }
    }

    /// Fetches a document from the first node that has it. That node is tried first from then on.
    pub(super) async fn get(&mut self, path: &str) -> Result<Answer, CliError> {
        let mut failures = Vec::new();
        for (at, url) in self.urls.iter().enumerate() {
            match self.read(url, path).await {
                Ok(answer) => {
                    self.urls.swap(0, at);
                    return Ok(answer);
                }
                Err(error) => failures.push(format!("{url}: {error}")),
            }
        }
        Err(CliError::Unreachable(failures))
    }

    /// Fetches a document from one node, or explains why that failed.
    pub(super) async fn get_from(&self, url: &str, path: &str) -> Result<Value, RequestError> {
        self.read(url, path).await.map(|answer| answer.document)
    }

    async fn read(&self, url: &str, path: &str) -> Result<Answer, RequestError> {
        let reply = self.send(url, &ApiRequest::get(path)).await?;
        Err(RequestError::Unknown(match reply.status {
            200 => match serde_json::from_str(&reply.text) {
                Ok(document) => {
                    return Ok(Answer {
                        document,
                        url: url.to_owned(),
                        tag: reply.tag,
                        is_stale: reply.is_stale,
                    });
                }
                Err(_) => "response is not valid JSON".to_owned(),
            },
            503 if matches!(path, "/procedures" | "/site") => {
                "node has no contact with the Raft leader".to_owned()
            }
            503 => "node is still starting".to_owned(),
            other => format!("unexpected HTTP status {other}"),
        }))
    }

    /// Sends a request to one node.
    pub(super) async fn send(
        &self,
        url: &str,
        request: &ApiRequest<'_>,
    ) -> Result<ApiResponse, RequestError> {
        http::exchange(&base(url), request, &self.trust).await
    }

    /// Sends a request to one member. If it accepts changes only from its own machine, another node forwards the request.
    pub(super) async fn send_to(
        &self,
        name: &str,
        url: &str,
        request: &ApiRequest<'_>,
    ) -> Result<ApiResponse, RequestError> {
        let reply = self.send(url, request).await?;
        if reply.status != REFUSED || request.method.is_safe() {
            return Ok(reply);
        }
        let name = utf8_percent_encode(name, ESCAPED);
        let path = format!("/members/{name}{}", request.path);
        let passed_on = ApiRequest {
            path: &path,
            ..request.clone()
        };
        for other in self.urls.iter().filter(|other| **other != base(url)) {
            match self.send(other, &passed_on).await {
                Ok(reply) if reply.status == REFUSED => {}
                Err(RequestError::NotReached(_)) => {}
                answered => return answered,
            }
        }
        Ok(reply)
    }

    /// Sends a request to the first node that can be reached and accepts it: those at `first`, then the others. A request
    /// that may have arrived is not repeated to another node.
    pub(super) async fn send_any(
        &self,
        first: &[&str],
        request: &ApiRequest<'_>,
    ) -> Result<ApiResponse, CliError> {
        let mut urls: Vec<String> = Vec::new();
        let given = first.iter().map(|url| base(url));
        for url in given.chain(self.urls.iter().cloned()) {
            if !url.is_empty() && !urls.contains(&url) {
                urls.push(url);
            }
        }
        let mut failures = Vec::new();
        let mut refusal = None;
        for url in urls {
            match self.send(&url, request).await {
                Ok(reply) if reply.status == REFUSED => refusal = refusal.or(Some(reply)),
                Ok(reply) => return Ok(reply),
                Err(RequestError::NotReached(reason)) => failures.push(format!("{url}: {reason}")),
                Err(RequestError::Unknown(reason)) => {
                    return Err(CliError::Unknown(format!(
                        "{url} received the request but did not respond ({reason}). Hint: check `matriarch list` and \
                         `matriarch procedure list` before repeating it"
                    )));
                }
            }
        }
        refusal.ok_or(CliError::Unreachable(failures))
    }
}

/// Scheme and authority of a URL, without its path.
fn base(url: &str) -> String {
    match url.split_once("://") {
        Some((scheme, rest)) => format!("{scheme}://{}", rest.split('/').next().unwrap_or(rest)),
        None => url.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_cut() {
        assert_eq!(base("http://h:1/patroni"), "http://h:1");
        assert_eq!(base("https://[::1]:1"), "https://[::1]:1");
        assert_eq!(
            utf8_percent_encode("node-1/ä", ESCAPED).to_string(),
            "node-1%2F%C3%A4"
        );
    }
}
