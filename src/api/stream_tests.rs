//! Tests the web page and its event stream over real sockets: content, limit, and end.

use super::socket_tests::{DEADLINE, exchange, facts_now, open, request};
use super::stream::MAX_STREAMS;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// A client of the event stream.
struct EventClient {
    stream: TcpStream,
    received: String,
}

impl EventClient {
    async fn new(address: SocketAddr) -> Self {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(&request("GET", "/ui/events")).await.unwrap();
        Self {
            stream,
            received: String::new(),
        }
    }

    /// Reads until `word` has occurred `times` times; false if the stream ends before.
    async fn receives(&mut self, word: &str, times: usize) -> bool {
        let read = async {
            let mut buffer = [0; 4096];
            while self.received.matches(word).count() < times {
                match self.stream.read(&mut buffer).await {
                    Ok(0) | Err(_) => return false,
                    Ok(count) => self.received.push_str(&String::from_utf8_lossy(&buffer[..count])),
                }
            }
            true
        };
        timeout(DEADLINE, read)
            .await
            .unwrap_or_else(|_| panic!("{word} did not come {times} times"))
    }
}

#[tokio::test]
async fn the_web_ui_is_served_with_security_headers() {
    let server = open(None).await;
    for (path, mime) in [
        ("/ui", "text/html;charset=utf-8"),
        ("/ui/", "text/html;charset=utf-8"),
        ("/ui/style.css", "text/css;charset=utf-8"),
        ("/ui/page.js", "text/javascript;charset=utf-8"),
    ] {
        let answer = exchange(server.address, &request("GET", path)).await;
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{path}: {answer}");
        for header in [
            &format!("Content-Type: {mime}"),
            "Content-Security-Policy: default-src 'none'",
        ] {
            assert!(answer.contains(header), "{path} lacks {header}");
        }
        let (_, empty) = exchange(server.address, &request("HEAD", path))
            .await
            .split_once("\r\n\r\n")
            .map(|(head, body)| (head.to_owned(), body.to_owned()))
            .unwrap();
        assert_eq!(empty, "", "{path}");
    }
    let refused = exchange(server.address, &request("POST", "/ui")).await;
    assert!(refused.starts_with("HTTP/1.1 501 "), "{refused}");
}

#[tokio::test]
async fn an_event_stream_reports_the_initial_state_and_every_change() {
    let server = open(None).await;
    let mut listener = EventClient::new(server.address).await;
    assert!(listener.receives("\"starting\"", 1).await);
    assert!(
        listener.received.contains("Content-Type: text/event-stream\r\n"),
        "{}",
        listener.received
    );
    let mut facts = facts_now();
    server
        .facts
        .send_replace(Some(std::sync::Arc::new(facts.clone())));
    assert!(listener.receives("\"explain\"", 1).await);
    facts.scope = "renamed".into();
    server.facts.send_replace(Some(std::sync::Arc::new(facts)));
    assert!(listener.receives("\"renamed\"", 1).await);
    // Without changes, events are sent as a sign of life.
    let before = listener.received.matches("data: ").count();
    assert!(listener.receives("data: ", before + 2).await);
}

#[tokio::test]
async fn event_streams_are_limited_and_do_not_block_health_checks() {
    let server = open(Some(facts_now())).await;
    let mut listeners = Vec::new();
    for _ in 0..MAX_STREAMS {
        let mut listener = EventClient::new(server.address).await;
        assert!(listener.receives("data: ", 1).await);
        listeners.push(listener);
    }
    let refused = exchange(server.address, &request("GET", "/ui/events")).await;
    assert!(refused.starts_with("HTTP/1.1 503 "), "{refused}");
    assert!(refused.contains("Retry-After: 5\r\n"), "{refused}");
    let probe = exchange(server.address, &request("GET", "/primary")).await;
    assert!(probe.starts_with("HTTP/1.1 200 "), "{probe}");
    // A slot is free again once a client has disconnected.
    drop(listeners.pop());
    let freed = async {
        loop {
            let mut next = EventClient::new(server.address).await;
            if next.receives("data: ", 1).await {
                break;
            }
        }
    };
    timeout(DEADLINE, freed).await.unwrap();
}

#[tokio::test]
async fn server_shutdown_ends_event_streams_cleanly() {
    let server = open(Some(facts_now())).await;
    let mut listener = EventClient::new(server.address).await;
    assert!(listener.receives("data: ", 1).await);
    server.stop.send(()).unwrap();
    timeout(DEADLINE, server.handle.closed()).await.unwrap();
    assert!(!listener.receives("never said", 1).await);
    // The stream ended as a complete response and was not cut off.
    assert!(listener.received.ends_with("0\r\n\r\n"), "{}", listener.received);
}
