//! Test support: HTTP servers on loopback that replay a cluster's responses, and the program run against them.

use super::args::program_name::ProgramName;
use super::output::console::Console;
use serde_json::{Value, json};
use std::cell::RefCell;
use std::ffi::OsString;
use std::io::{Cursor, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

/// The entity tag of `/config`.
pub(super) const CONFIG_TAG: &str = "\"c0ffee\"";

/// One request that a node received.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ReceivedRequest {
    /// Index of the node.
    pub(super) node: usize,
    /// Method and path.
    pub(super) what: String,
    /// The body; null if there is none.
    pub(super) body: Value,
    /// The `Authorization` header.
    pub(super) authorization: Option<String>,
    /// The `If-Match` header.
    pub(super) if_match: Option<String>,
}

/// The nodes' responses: documents for GET, and a list of responses for requests that change something.
#[derive(Debug, Default)]
pub(super) struct Responses {
    /// The next documents of `GET /procedures`.
    pub(super) procedures: Vec<Value>,
    /// `/cluster`; `{node0}` in an address is replaced by that of the node.
    pub(super) cluster: Value,
    pub(super) config: Value,
    pub(super) history: Value,
    /// Replaces `cluster` after the first request that changes something.
    pub(super) then: Option<Value>,
    /// Responses to requests that change something, in order.
    pub(super) replies: Vec<(u16, String)>,
    /// Received requests that change something.
    pub(super) received: Vec<ReceivedRequest>,
}

/// Three HTTP servers.
pub(super) struct TestCluster {
    pub(super) responses: Arc<Mutex<Responses>>,
    pub(super) urls: Vec<String>,
    stop: Arc<AtomicBool>,
    nodes: Vec<JoinHandle<()>>,
}

impl TestCluster {
    /// Starts three servers with empty documents.
    pub(super) fn open() -> Self {
        let listeners: Vec<TcpListener> = (0..3)
            .map(|_| TcpListener::bind("127.0.0.1:0").unwrap())
            .collect();
        let urls: Vec<String> = listeners
            .iter()
            .map(|listener| format!("http://{}", listener.local_addr().unwrap()))
            .collect();
        let responses = Arc::new(Mutex::new(Responses::default()));
        let stop = Arc::new(AtomicBool::new(false));
        let nodes = listeners
            .into_iter()
            .enumerate()
            .map(|(node, listener)| {
                let responses = Arc::clone(&responses);
                let urls = urls.clone();
                let stop = Arc::clone(&stop);
                std::thread::spawn(move || {
                    for stream in listener.incoming() {
                        if stop.load(Ordering::SeqCst) {
                            break;
                        }
                        serve(stream.unwrap(), node, &responses, &urls);
                    }
                })
            })
            .collect();
        Self {
            responses,
            urls,
            stop,
            nodes,
        }
    }

    /// Runs the program; returns its whole output and its exit code.
    pub(super) fn run(&self, program: ProgramName, line: &[&str], typed: &str) -> (String, u8) {
        let shown = Shared::default();
        let mut arguments: Vec<OsString> = [program.as_str(), "-d", &self.urls.join(",")]
            .map(Into::into)
            .to_vec();
        arguments.extend(line.iter().map(OsString::from));
        let mut console = Console {
            program,
            input: &mut Cursor::new(typed.to_owned()),
            output: &mut shown.clone(),
            notes: &mut shown.clone(),
            is_terminal: false,
        };
        let code = super::run(&arguments, &mut console);
        let text = String::from_utf8(shown.0.borrow().clone()).unwrap();
        (text, code)
    }

    /// The requests that changed something since the last call.
    pub(super) fn received(&self) -> Vec<ReceivedRequest> {
        std::mem::take(&mut self.responses.lock().unwrap().received)
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        for (url, node) in self.urls.iter().zip(self.nodes.drain(..)) {
            let _ = TcpStream::connect(url.trim_start_matches("http://"));
            node.join().unwrap();
        }
    }
}

/// Standard output and standard error in the order in which a terminal shows them.
#[derive(Clone, Debug, Default)]
struct Shared(Rc<RefCell<Vec<u8>>>);

impl Write for Shared {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.borrow_mut().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn serve(mut stream: TcpStream, node: usize, responses: &Mutex<Responses>, urls: &[String]) {
    let Some((head, body)) = read(&mut stream) else {
        return;
    };
    let what = head.split(" HTTP/").next().unwrap_or_default().to_owned();
    let header = |name: &str| {
        head.lines()
            .find_map(|line| line.strip_prefix(name).map(str::to_owned))
    };
    let received = ReceivedRequest {
        node,
        body: serde_json::from_str(&body).unwrap_or(Value::Null),
        authorization: header("authorization: "),
        if_match: header("if-match: "),
        what,
    };
    let tag = if received.what == "GET /config" {
        format!("ETag: {CONFIG_TAG}\r\n")
    } else {
        String::new()
    };
    let received_path = received.what.clone();
    let (status, text) = responses.lock().unwrap().answer(received);
    // Matriarch marks the refusal that asks for this key.
    let tag = if status == 412 && text.contains("accept_data_loss") {
        "Matriarch-Status: data-loss\r\n".to_owned()
    } else if status == 202 && received_path == "POST /upgrade" {
        "Location: /procedures/5\r\nMatriarch-Revision: 9\r\n".to_owned()
    } else {
        tag
    };
    let text = urls.iter().enumerate().fold(text, |text, (node, url)| {
        text.replace(&format!("{{node{node}}}"), url)
    });
    // As Patroni's HTTP/1.0 server does: no length, and the connection ends.
    let _ = write!(
        stream,
        "HTTP/1.0 {status} Any\r\nContent-Type: text/html\r\n{tag}\r\n{text}"
    );
}

fn read(stream: &mut TcpStream) -> Option<(String, String)> {
    let mut bytes = Vec::new();
    let mut piece = [0; 4096];
    loop {
        let text = String::from_utf8_lossy(&bytes).into_owned();
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok())
                .unwrap_or(0);
            if body.len() >= length {
                return Some((head.to_owned(), body.to_owned()));
            }
        }
        match stream.read(&mut piece) {
            Ok(0) | Err(_) => return None,
            Ok(count) => bytes.extend_from_slice(&piece[..count]),
        }
    }
}

impl Responses {
    fn answer(&mut self, received: ReceivedRequest) -> (u16, String) {
        match received.what.as_str() {
            "GET /cluster" => (200, self.cluster.to_string()),
            "GET /config" => (200, self.config.to_string()),
            "GET /procedures" if !self.procedures.is_empty() => (200, self.procedures.remove(0).to_string()),
            "GET /history" => (200, self.history.to_string()),
            "GET /patroni" => (200, self.status(received.node).to_string()),
            "GET /status" => (404, "{}".to_owned()),
            "POST /check-session-moves" => (200, String::new()),
            what if what.starts_with("GET ") => (503, "{}".to_owned()),
            _ => {
                self.received.push(received);
                if let Some(next) = self.then.take() {
                    self.cluster = next;
                }
                if self.replies.is_empty() {
                    (500, "nothing more was recorded".to_owned())
                } else {
                    self.replies.remove(0)
                }
            }
        }
    }

    fn status(&self, node: usize) -> Value {
        let mut status = json!({
            "state": "running",
            "server_version": 150_018,
            "database_system_identifier": "7710449293417045261",
            "patroni": {"version": "4.1.4", "scope": "demo", "name": format!("node{node}")},
        });
        if let (Some(status), Some(pause)) = (status.as_object_mut(), self.cluster.get("pause")) {
            status.insert("pause".to_owned(), pause.clone());
        }
        status
    }
}
