//! Certificates that expire soon are reported, and new files are loaded without a restart.

use crate::{RETURN_S, matriarch};
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster};
use std::time::Duration;

const DAY_S: u64 = 86_400;

/// What `raft:` needs of the files that [`certify`] writes.
pub(crate) const RAFT_FILES: &str =
    "  certfile: '{dir}/cert.pem'\n  keyfile: '{dir}/key.pem'\n  cafile: '{dir}/ca.pem'\n";

/// One CA for all certificates.
pub(crate) struct Authority {
    issuer: rcgen::Issuer<'static, rcgen::KeyPair>,
    root: String,
}

impl Authority {
    pub(crate) fn new() -> Self {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let root = params.self_signed(&key).unwrap().pem();
        let issuer = rcgen::Issuer::new(params, key);
        Self { issuer, root }
    }

    /// A certificate in each node's own name and address, good for this many days.
    pub(crate) fn certify(&self, cluster: &TestCluster, days: u64) {
        for node in &cluster.nodes {
            let key = rcgen::KeyPair::generate().unwrap();
            let names = vec![node.name.clone(), node.ip.to_string()];
            let mut params = rcgen::CertificateParams::new(names).unwrap();
            let end_s = matriarch_base::clock::wall_ms() / 1_000 + days * DAY_S;
            params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(end_s);
            let certificate = params.signed_by(&key, &self.issuer).unwrap();
            std::fs::write(node.dir.join("cert.pem"), certificate.pem()).unwrap();
            std::fs::write(node.dir.join("key.pem"), key.serialize_pem()).unwrap();
            std::fs::write(node.dir.join("ca.pem"), &self.root).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiring_certificates_cause_a_warning_and_renewed_ones_are_reloaded() {
    let options = Options {
        raft: RAFT_FILES.to_owned(),
        ..Options::long_lease()
    };
    let mut cluster = TestCluster::new(3, options);
    let authority = Authority::new();
    authority.certify(&cluster, 10);
    let (code, text) = matriarch(&["check", cluster.nodes[0].file().to_str().unwrap()]).await;
    assert_eq!(code, 0, "{text}");
    assert!(text.contains("warning: raft.certfile: "), "{text}");
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;

    let file = cluster.nodes[primary].file();
    let list = ["-c", file.to_str().unwrap(), "list"];
    cluster
        .until("a warning of every node in the list", RETURN_S, async || {
            let (_, table) = matriarch(&list).await;
            table.matches("/cert.pem expires in 9 days").count() == 3
        })
        .await;
    let (_, metrics) = cluster.nodes[primary].rest.get("/metrics").await.unwrap();
    assert!(
        metrics.contains("key=\"raft.certfile\"} 1") && metrics.contains("key=\"raft.cafile\"} "),
        "{metrics}"
    );
    assert!(
        cluster.nodes[primary]
            .log()
            .contains("/cert.pem expires in 9 days")
    );

    authority.certify(&cluster, 300);
    cluster
        .until("no warning any more", RETURN_S, async || {
            !matriarch(&list).await.1.contains("expires in")
        })
        .await;
    let shown = "raft.certfile: now using the certificate with serial number";
    cluster
        .until("every node shows its new one", RETURN_S, async || {
            cluster.nodes.iter().all(|node| node.log().contains(shown))
        })
        .await;
    assert_eq!(
        cluster.await_converged(RETURN_S).await,
        primary,
        "nothing was restarted"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_clusters_certificates_are_refused_and_a_ca_is_changed_in_steps() {
    let options = Options {
        raft: RAFT_FILES.to_owned(),
        ..Options::long_lease()
    };
    let mut cluster = TestCluster::new(3, options);
    let (old, new) = (Authority::new(), Authority::new());
    old.certify(&cluster, 300);
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    let file = cluster.nodes[primary].file();
    let status = async || matriarch(&["-c", file.to_str().unwrap(), "status"]).await.1;
    let trust = |roots: &str| {
        for node in &cluster.nodes {
            std::fs::write(node.dir.join("ca.pem"), roots).unwrap();
        }
    };
    let reload = async |text: &str| {
        for node in &cluster.nodes {
            let (_, body) = node.rest.request("POST", "/reload", "").await;
            assert!(body.contains(text), "{body}");
        }
    };

    new.certify(&cluster, 300);
    let foreign = "lacks the CA of the certificate that is in use";
    reload(foreign).await;
    let is_reported = async || status().await.matches(foreign).count() == 3;
    cluster
        .until("a report of each node", RETURN_S, is_reported)
        .await;
    trust(&old.root);
    reload("has issued it").await;
    let loaded = "raft.certfile: now using the certificate";
    assert!(cluster.nodes.iter().all(|node| !node.log().contains(loaded)));

    trust(&format!("{}{}", old.root, new.root));
    reload("reload scheduled").await;
    trust(&new.root);
    reload("reload scheduled").await;
    let is_applied = async || {
        cluster.nodes.iter().all(|node| node.log().contains(loaded)) && !status().await.contains("raft.c")
    };
    cluster.until("the new certificates", RETURN_S, is_applied).await;
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_of_version_1_is_refused_with_a_remedy() {
    let options = Options {
        raft: RAFT_FILES.to_owned(),
        ..Options::long_lease()
    };
    let cluster = TestCluster::new(1, options);
    Authority::new().certify(&cluster, 100);
    let node = &cluster.nodes[0];
    std::fs::write(node.dir.join("cert.pem"), include_str!("version1.pem")).unwrap();
    let (code, text) = matriarch(&["check", node.file().to_str().unwrap()]).await;
    assert!(
        code == 1 && text.contains("cert.pem: the certificate is of X.509 version 1"),
        "{text}"
    );
}
