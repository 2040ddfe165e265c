//! The web UI in a real browser, on a real cluster whose primary fails.
//!
//! `MATRIARCH_PICTURES=DIR` keeps the screenshots.

mod browser;

use browser::Browser;
use matriarch_chaos::{Options, STARTUP_S, TestCluster};

/// Longest wait for anything the page should show.
const WAIT_LIMIT_S: u64 = 60;

fn keep(name: &str, picture: &[u8]) {
    assert!(picture.len() > 10_000, "{name}: an empty picture");
    if let Some(dir) = std::env::var_os("MATRIARCH_PICTURES") {
        std::fs::write(std::path::Path::new(&dir).join(name), picture).unwrap();
    }
}

/// The page of a surviving node shows the true state while the primary fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_web_ui_shows_the_primary_and_follows_a_failover() {
    let Some(program) = Browser::program() else {
        matriarch_chaos::skipped!("no Chromium is installed, so the web page was not looked at");
        return;
    };
    let mut cluster = TestCluster::start(
        3,
        Options {
            sections: "proxy: {listen: '{ip}'}\n".to_owned(),
            ..Options::default()
        },
    )
    .await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    cluster.await_converged(STARTUP_S).await;
    let witness = cluster.others(old)[0];
    let (ip, port) = cluster.nodes[witness].rest_addr();
    let mut page = Browser::open(&program, &format!("http://{ip}:{port}/ui"));
    let primary = format!("node{}", old + 1);
    let headline = "document.getElementById('headline').textContent";
    let is = |name: &str| format!("{headline} === 'Healthy: {name} accepts writes.'");
    page.until("the primary's name", WAIT_LIMIT_S, &is(&primary));
    let url = "document.getElementById('url').textContent.split(':5000').length === 4";
    page.until("a URL with three proxies", WAIT_LIMIT_S, url);
    let survived = "document.getElementById('survive').textContent.includes('Loss of any one member')";
    page.until("the failure tolerance", WAIT_LIMIT_S, survived);
    let backups = "document.getElementById('restore').textContent.includes('No backups are configured')";
    page.until("the absence of backups", WAIT_LIMIT_S, backups);
    let edges = "document.querySelectorAll('#topology .edge').length === 3";
    page.until("the topology", WAIT_LIMIT_S, edges);
    let streaming = "[...document.querySelectorAll('#members .state')].filter(e => e.textContent === 'streaming').length === 2";
    page.until("two replicas that stream", WAIT_LIMIT_S, streaming);
    let usage = "[...document.querySelectorAll('#members .usage')].every(e => /connections\\n.* free/.test(e.textContent))";
    page.until("connections and disk space", WAIT_LIMIT_S, usage);
    // The lines move: every member's has points, and more of them after a while.
    let lines = "[...document.querySelectorAll('svg.lag .line')].every(e => e.getAttribute('d').split('L').length > 8)";
    page.until("three moving lines", WAIT_LIMIT_S, lines);
    page.until(
        "why-nots",
        WAIT_LIMIT_S,
        "document.querySelectorAll('#members .yes-no').length === 3",
    );
    for (name, width, dark) in [
        ("healthy.png", 1200, false),
        ("healthy-dark.png", 1200, true),
        ("healthy-small.png", 390, false),
    ] {
        keep(name, &page.screenshot(width, dark));
        let wide = page.value("document.documentElement.scrollWidth <= document.documentElement.clientWidth");
        assert_eq!(wide, true, "{name}: the page is wider than the screen");
    }

    cluster.nodes[old].kill_all();
    page.until(
        "the severity with its cause",
        WAIT_LIMIT_S,
        &format!("{headline}.startsWith('Degraded: {primary} unreachable')"),
    );
    let reason = "document.getElementById('reason').textContent";
    page.until(
        "another primary",
        WAIT_LIMIT_S,
        &format!("/^node. accepts writes/.test({reason}) && !{reason}.startsWith('{primary}')"),
    );
    page.until(
        "the lost member's row",
        WAIT_LIMIT_S,
        &format!("document.querySelector('tr.absent th a').textContent === '{primary}'"),
    );
    let amber =
        "document.querySelector('.verdict.warn #conditions').textContent.includes('member-unreachable')";
    page.until("the condition, in amber", WAIT_LIMIT_S, amber);
    let record = "document.querySelector('#changes li').textContent";
    page.until(
        "the record of the failover",
        WAIT_LIMIT_S,
        &format!("/Failover from {primary} to node.Cause: .+Writes paused.+Acknowledged/.test({record})"),
    );
    keep("failover.png", &page.screenshot(1200, false));
    assert!(page.errors.is_empty(), "{:?}", page.errors);
}
