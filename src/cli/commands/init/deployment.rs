//! The shell commands that bring the generated files to a node. They change nothing on a machine whose files are another cluster's.

use super::instance::Instance;
use super::{Member, address_prefix, is_plain, pgbouncer, read};
use crate::cli::{CliError, refused};
use matriarch_core::config::NodeTemplate;
use matriarch_core::text::shell_word;
use std::path::{Path, PathBuf};

/// The generated files of one node.
pub(super) struct Deployment {
    host: String,
    /// Their directory on this machine.
    place: PathBuf,
    node: NodeTemplate,
    pub(super) instance: Instance,
}

impl Deployment {
    pub(super) fn read(dir: &Path, member: &Member) -> Result<Self, CliError> {
        let place = dir.join(&member.name);
        let file = place.join("node.yml");
        let node = NodeTemplate::parse(&file, &read(&file)?)?;
        Ok(Self {
            host: member.host.clone(),
            place,
            instance: Instance::of(&node),
            node,
        })
    }

    /// Installs and starts a new node; that can be repeated. It gets PgBouncer's files from the member `source`, where they may have been edited.
    pub(super) fn install(&self, source: Option<&NodeTemplate>) -> String {
        let (home, service) = (self.instance.home(), self.instance.service());
        let place = shell_word(self.place.display());
        let is_ours = format!("test ! -e {home}/node.yml || cmp -s - {home}/node.yml");
        let why = format!(
            "{home}/node.yml exists and differs. Hint: a further cluster needs its own --scope and --port-offset"
        );
        let mut commands = vec![format!("{} <{place}/node.yml", self.require(&is_ours, &why))];
        let address = self.node.values("raft.self_addr");
        if let Some(port) = address
            .iter()
            .find_map(|it| it.rsplit(':').next()?.parse::<u16>().ok())
        {
            let is_free = format!(
                "test -e {home}/node.yml || ! grep -qsw 'self_addr:.*:{port}' /etc/matriarch*/node.yml"
            );
            let why = format!("another cluster has port {port}. Hint: choose another --port-offset");
            commands.push(self.require(&is_free, &why));
        }
        let mut start = Vec::new();
        let is_path = |dir: &&str| is_plain(dir, &['/', '-', '_', '.']);
        for dir in self
            .node
            .values("postgresql.data_dir")
            .into_iter()
            .filter(is_path)
        {
            // A first cluster may adopt its data directory.
            let above = Path::new(dir)
                .ancestors()
                .skip(usize::from(!self.instance.is_further()));
            let above = above.filter(|it| it.components().count() > 2);
            let tests = Vec::from_iter(above.map(|it| format!("test ! -e {}/PG_VERSION", it.display())));
            if !tests.is_empty() {
                let is_free = format!("test -e {home}/node.yml || {{ {}; }}", tests.join(" && "));
                let why = format!(
                    "{dir} holds a database cluster, or is inside one. Hint: choose another --scope or --data-dir"
                );
                commands.push(self.require(&is_free, &why));
            }
            // The node's distribution may not be that of this machine.
            let parent = Path::new(dir).parent().map(Path::display);
            start.extend(
                parent.map(|it| format!("{{ test -e {it} || install -d -o postgres -g postgres {it}; }}")),
            );
        }
        start.push(format!(
            "systemctl enable --now {service} && systemctl reload {service}"
        ));
        if self.node.is_true(pgbouncer::KEY) {
            let hosts = source.map(|source| address_prefix(&source.host));
            commands.extend(hosts.map(|host| format!("scp 'root@{host}{home}/pgbouncer*' {place}/")));
            start.push(pgbouncer::start_commands(&self.instance));
        }
        self.copy(commands, &["*"], &start.join(" &&\n      "))
    }

    /// Replaces the certificate of an existing node, and then runs `then` there. Its `ca.crt` is kept, because it may name other CAs too.
    pub(super) fn renew(&self, then: &str) -> Result<String, CliError> {
        let home = self.instance.home();
        let file = self.place.join("ca.crt");
        let authority = read(&file)?;
        // The last full line is a part of the signature.
        let signature = authority
            .lines()
            .rfind(|line| line.len() == 64 && is_plain(line, &['+', '/']));
        let signature = signature.ok_or_else(|| refused!("{} is not a certificate", file.display()))?;
        let why =
            format!("{home}/ca.crt lacks this CA. Hint: specify the directory of that cluster with --output");
        let is_ours = self.require(&format!("grep -qF {signature} {home}/ca.crt"), &why);
        let mut then = then.to_owned();
        if self.node.is_true(pgbouncer::KEY) {
            then += &format!(" && systemctl reload {}", self.instance.pgbouncer_service());
        }
        Ok(self.copy(vec![is_ours], &["node.crt", "node.key"], &then))
    }

    /// A command that fails with the message `why` unless `condition` holds on the node.
    fn require(&self, condition: &str, why: &str) -> String {
        let host = &self.host;
        format!("ssh root@{host} \"{condition} || {{ echo '{host}: {why}' >&2; false; }}\"")
    }

    /// Adds the commands that copy `files` to the node, and run `then` there.
    fn copy(&self, mut commands: Vec<String>, files: &[&str], then: &str) -> String {
        let (host, home) = (&self.host, self.instance.home());
        let place = shell_word(self.place.display());
        let files = Vec::from_iter(files.iter().map(|file| format!("{place}/{file}"))).join(" ");
        commands.extend([
            format!("ssh root@{host} mkdir -p {home}"),
            format!("scp {files} root@{}{home}/", address_prefix(host)),
            format!("ssh root@{host} \"chown -R postgres: {home} && {then}\""),
        ]);
        format!("  {}", commands.join(" &&\n    "))
    }
}
