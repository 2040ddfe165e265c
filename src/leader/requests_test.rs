//! Requests whose leader is lost: repeated with the next leader only if they certainly changed nothing.

use super::super::peers_test::{self, Node, PATIENCE};
use super::*;
use matriarch_core::cluster::{Fitness, Member, MemberInfo, NodeRequest};
use matriarch_raft::{Inbox, Peer};
use matriarch_watch::Latest;
use std::future::Future;
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::time::timeout;

/// Receives forwarded requests: carries them out as a node does, or never answers.
struct TestInbox {
    requests: OnceLock<ClusterRequests>,
    answers: bool,
    taken: Arc<AtomicUsize>,
}

impl Inbox for TestInbox {
    fn handle(&self, _: Peer, message: Vec<u8>) -> Pin<Box<dyn Future<Output = Vec<u8>> + Send + '_>> {
        Box::pin(async move {
            self.taken.fetch_add(1, Ordering::SeqCst);
            let Ok(PeerMessage::Request(request)) = envelope::open(Kind::Message, &message) else {
                panic!("only orders are sent here");
            };
            if !self.answers {
                std::future::pending::<()>().await;
            }
            let done = self.requests.get().unwrap().execute(&request).await;
            envelope::seal(Kind::Reply, &done.map_or(PeerReply::NotLeader, PeerReply::Done))
        })
    }
}

/// Three nodes, the leader first, and the number of requests that any of them received.
async fn trio(answers: bool) -> (Vec<Node>, Arc<AtomicUsize>) {
    let taken = Arc::new(AtomicUsize::new(0));
    let door = || {
        Arc::new(TestInbox {
            requests: OnceLock::new(),
            answers,
            taken: taken.clone(),
        })
    };
    let nodes = peers_test::group(3, door).await;
    let opened = nodes.into_iter().map(|(node, door)| {
        assert!(door.requests.set(node.requests.clone()).is_ok());
        node
    });
    (opened.collect(), taken)
}

fn request() -> ClusterRequest {
    let member = "d".to_owned();
    ClusterRequest::Add { member }
}

async fn awaits(what: &str, mut ready: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !ready().await {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    assert!(
        timeout(PATIENCE, waiting).await.is_ok(),
        "waited in vain for {what}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_did_not_reach_the_leader_is_handled_by_the_next_leader() {
    let (nodes, _) = trio(true).await;
    let [leader, asked, _] = &nodes[..] else {
        panic!("three")
    };
    let closing = tokio::spawn({
        let group = leader.group.clone();
        async move { group.close().await }
    });
    // Not only the port: a request sent on a connection that is about to close has an unknown outcome.
    awaits("the leader's connections to close", async || {
        asked.group.is_refused_by(leader.group.id(), PATIENCE).await
    })
    .await;
    let still = asked.group.status().latest().leader.clone();
    let gone = leader.group.id();
    assert_eq!(still.map(|peer| peer.id), Some(gone), "it is to be asked in vain");
    let done = timeout(PATIENCE, asked.requests.ask(request()))
        .await
        .expect("an answer");
    assert_eq!(done.http_status(), 200, "{}", done.text);
    assert!(done.text.starts_with("d may join"), "{}", done.text);
    closing.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_not_forwarded_while_a_member_lacks_its_level() {
    let (nodes, taken) = trio(true).await;
    let mut state = State::default();
    let info = MemberInfo {
        name: "old".into(),
        raft_addr: "127.0.0.1:1".to_owned(),
        level: 0,
        ..MemberInfo::default()
    };
    let fitness = Fitness::Fit;
    state.members.insert(info.name.clone(), Member { info, fitness });
    let requests = ClusterRequests {
        state: watch::channel(Arc::new(state)).1,
        ..nodes[1].requests.clone()
    };
    for done in [
        requests.ask(request()).await,
        requests.pass_on("old", NodeRequest::Reload).await,
    ] {
        assert_eq!(done.status, ResultCode::NotPossible, "{}", done.text);
        assert!(
            done.text.contains("newer version of Matriarch on old. Hint"),
            "{}",
            done.text
        );
    }
    assert_eq!(taken.load(Ordering::SeqCst), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_may_have_reached_the_leader_is_not_retried() {
    let (nodes, taken) = trio(false).await;
    let [leader, asked, other] = &nodes[..] else {
        panic!("three")
    };
    let asking = tokio::spawn({
        let requests = asked.requests.clone();
        async move { requests.ask(request()).await }
    });
    awaits("the order to arrive", async || taken.load(Ordering::SeqCst) == 1).await;
    timeout(PATIENCE, leader.group.close()).await.expect("it closes");
    let done = timeout(PATIENCE, asking).await.expect("an answer").unwrap();
    assert_eq!(done.http_status(), 503, "{}", done.text);
    assert!(
        done.text
            .starts_with("the outcome of the request is unknown: peer"),
        "{}",
        done.text
    );
    awaits("the next leader", async || {
        [asked, other]
            .iter()
            .any(|node| node.group.status().latest().lead.is_some())
    })
    .await;
    assert_eq!(taken.load(Ordering::SeqCst), 1, "nobody else was asked");
}
