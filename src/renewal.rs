//! The current node file: read again on SIGHUP and `POST /reload`, and published to its users.

use matriarch_base::tls::client::{certificates, is_foreign};
use matriarch_core::config::{Config, Ctl, Loaded, Problem, load, operator, reread};
use matriarch_watch::Latest;
use rustls_pki_types::CertificateDer;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;

/// Holds the current configuration. The environment is that of the start; it cannot be changed from outside.
pub struct Renewal {
    env: BTreeMap<String, String>,
    publish: watch::Sender<Arc<Config>>,
    /// The keys of the [exposures](Loaded::exposures) with which the daemon has started.
    exposed: Vec<String>,
    /// The contents of `raft.certfile` when the files were last applied.
    certificate: watch::Sender<Vec<CertificateDer<'static>>>,
}

fn own_certificate(config: &Config) -> Option<Vec<CertificateDer<'static>>> {
    certificates(config.raft.certfile.as_ref()?).ok()
}

impl Renewal {
    /// Starts with the configuration that the daemon was started with.
    pub fn new(config: Arc<Config>, env: BTreeMap<String, String>) -> Self {
        let exposures = load(&config.path, &env).map_or(Vec::new(), |loaded| loaded.exposures);
        let exposed = exposures.into_iter().map(|it| it.key).collect();
        let certificate = watch::Sender::new(own_certificate(&config).unwrap_or_default());
        let (publish, _) = watch::channel(config);
        Self {
            env,
            publish,
            exposed,
            certificate,
        }
    }

    /// Subscribes to every reload, even if nothing changed: PostgreSQL's configuration files are written again then.
    pub fn watch(&self) -> watch::Receiver<Arc<Config>> {
        self.publish.subscribe()
    }

    /// Publishes the current configuration again, so that the files it names are read again.
    pub fn repeat(&self) {
        match self.foreign_certificates() {
            Some(problem) => tracing::error!("could not reload the certificates: {problem}"),
            None => self.apply(self.publish.latest()),
        }
    }

    /// Why the files of the peer port are those of another cluster, and would cut this node off. The CAs must include the issuers of the
    /// new certificate and of the one in use; the latter stands for the other members' certificates.
    pub fn foreign_certificates(&self) -> Option<Problem> {
        let config = self.publish.latest();
        let authorities = config.raft.cafile.as_ref()?;
        let shown = authorities.display();
        let (key, why) = if is_foreign(&own_certificate(&config)?, authorities) {
            ("raft.certfile", format!("no CA in {shown} has issued it"))
        } else if is_foreign(&self.certificate.latest(), authorities) {
            (
                "raft.cafile",
                format!("{shown} lacks the CA of the certificate that is in use"),
            )
        } else {
            return None;
        };
        Some(Problem {
            source_name: config.path.display().to_string(),
            line: None,
            key: key.to_owned(),
            message: format!(
                "{why}. Hint: restore the files of this cluster; to change the CA, list both until all nodes have new certificates"
            ),
        })
    }

    fn apply(&self, config: Arc<Config>) {
        if let Some(certificate) = own_certificate(&config) {
            self.certificate.send_replace(certificate);
        }
        self.publish.send_replace(config);
    }

    /// Reads and applies the file. An invalid file changes nothing; problems and warnings are logged.
    pub fn renew(&self) {
        match self.read() {
            Ok(loaded) => self.take(loaded),
            Err(problems) => {
                for problem in problems {
                    tracing::error!("could not reload the configuration file: {problem}");
                }
            }
        }
    }

    /// Reads the file without applying it.
    ///
    /// # Errors
    /// All problems in the file, or the settings that would newly expose a password, or the file or its certificates are those of another cluster.
    pub fn read(&self) -> Result<Loaded, Vec<Problem>> {
        let old = self.publish.latest();
        let loaded = load(&old.path, &self.env)?;
        if loaded.config.scope != old.scope {
            return Err(vec![Problem {
                source_name: old.path.display().to_string(),
                line: None,
                key: "scope".to_owned(),
                message: format!(
                    "this daemon is a member of {}, not of {}. Hint: restore its node file and certificates",
                    old.scope, loaded.config.scope
                ),
            }]);
        }
        let mut new = loaded.exposures.clone();
        new.retain(|it| !self.exposed.contains(&it.key));
        new.extend(self.foreign_certificates());
        if new.is_empty() { Ok(loaded) } else { Err(new) }
    }

    /// `ctl:` of the file, with what `restapi:` says in its place: how this node calls others. `None` if the file is invalid.
    pub fn ctl(&self) -> Option<Ctl> {
        let path = self.publish.latest().path.clone();
        operator(&path, &self.env).ok().map(|operator| operator.ctl)
    }

    /// Applies a configuration, except for keys that need a restart of the daemon.
    pub fn take(&self, loaded: Loaded) {
        let old = self.publish.latest();
        for warning in &loaded.warnings {
            tracing::warn!("{warning}");
        }
        let new = reread(&old, loaded.config);
        if !new.needs_restart.is_empty() {
            let keys = new.needs_restart.join(", ");
            tracing::warn!("configuration file reloaded; changes to {keys} require a restart of the daemon");
        } else if new.config == *old {
            tracing::info!("configuration file reloaded; no settings changed");
        } else {
            tracing::info!("reloaded the configuration file");
        }
        self.apply(Arc::new(new.config));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use matriarch_watch::Awaited;

    const FILE: &str = "scope: demo\nname: n1\nrestapi:\n  listen: 127.0.0.1:8008\nraft:\n  self_addr: 127.0.0.1:2222\n  \
         partner_addrs: ['127.0.0.1:2223', '127.0.0.1:2224']\n  data_dir: /r\n";

    #[test]
    fn an_invalid_file_changes_nothing_and_a_valid_one_is_published() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.yml");
        std::fs::write(&path, FILE).unwrap();
        let env = BTreeMap::new();
        let config = Arc::new(load(&path, &env).unwrap().config);
        let renewal = Renewal::new(config.clone(), env);
        let mut watch = renewal.watch();
        std::fs::write(&path, format!("{FILE}tags: [\n")).unwrap();
        renewal.renew();
        assert!(!watch.has_changed().unwrap());
        std::fs::write(&path, FILE.replace("demo", "other")).unwrap();
        renewal.renew();
        assert!(!watch.has_changed().unwrap());
        std::fs::write(&path, format!("{FILE}tags:\n  nosync: true\n")).unwrap();
        renewal.renew();
        assert!(watch.has_changed().unwrap());
        assert!(watch.latest_and_update().tags.nosync);
        renewal.renew();
        assert!(
            watch.has_changed().unwrap(),
            "PostgreSQL's files are written again"
        );
    }
}
