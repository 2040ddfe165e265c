//! A real S3 server: SeaweedFS, as `.ci/seaweedfs` installs it.

use crate::{TestCluster, certificate, processes};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// The secret key, which must appear in no log.
pub const SECRET_KEY: &str = "s3-secret-key-of-the-test";

/// The running server. Dropping it stops it.
pub struct S3Server {
    child: Child,
    port: u16,
    /// The lines of `backup:` that lead to it.
    pub settings: String,
}

/// The program, if it is installed.
pub fn program() -> Option<PathBuf> {
    let home = std::env::var("SEAWEEDFS_HOME").unwrap_or_else(|_| "/var/tmp/matriarch-seaweedfs".to_owned());
    Some(PathBuf::from(home).join("bin/weed")).filter(|path| path.is_file())
}

impl S3Server {
    /// Starts it with a bucket. It listens on 127.0.0.1 in any case, on four consecutive ports and on those plus 10000.
    pub async fn start(program: &std::path::Path, cluster: &TestCluster) -> Self {
        let dir = cluster.dir().join("s3");
        let ip = std::net::Ipv4Addr::LOCALHOST;
        let is_free = |first: &u16| {
            (0..4).all(|n| {
                [0, 10_000]
                    .iter()
                    .all(|more| std::net::TcpListener::bind((ip, first + n + more)).is_ok())
            })
        };
        let port = (20_000..22_400)
            .step_by(4)
            .cycle()
            .skip(std::process::id() as usize % 600)
            .take(600)
            .find(is_free)
            .expect("free ports");
        std::fs::create_dir(&dir).expect("its directory");
        let (cert, key) = certificate::write(&dir, [ip.to_string(), "localhost".to_owned()]);
        let identity = format!(
            r#"{{"identities": [{{"name": "test", "credentials": [{{"accessKey": "test", "secretKey": "{SECRET_KEY}"}}], "actions": ["Admin", "Read", "Write", "List"]}}]}}"#
        );
        std::fs::write(dir.join("s3.json"), identity).expect("its users");
        let ports = ["s3", "master", "volume", "filer"]
            .into_iter()
            .zip(port..)
            .map(|(name, port)| format!("-{name}.port={port}"));
        let log = std::fs::File::create(dir.join("log")).expect("its log");
        let child = Command::new(program)
            .current_dir(&dir)
            .args([
                "server",
                "-s3",
                "-dir=.",
                "-s3.config=s3.json",
                "-master.volumeSizeLimitMB=256",
                "-volume.max=100",
                "-s3.port.iceberg=0",
            ])
            .args([
                format!("-ip={ip}"),
                format!("-ip.bind={ip}"),
                format!("-s3.cert.file={}", cert.display()),
                format!("-s3.key.file={}", key.display()),
            ])
            .args(ports)
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("SeaweedFS starts");
        let settings = format!(
            "  repository: s3://backups/cluster\n  s3: {{access_key: test, secret_key: {SECRET_KEY}, endpoint: 'localhost:{port}', \
             cafile: {}}}\n",
            cert.display()
        );
        let server = Self {
            child,
            port,
            settings,
        };
        // A directory under /buckets is a bucket.
        let has_bucket = async || {
            matches!(
                crate::rest::send(ip, port + 3, "POST", "/buckets/backups/", "").await,
                Ok((201 | 409, _))
            ) && std::net::TcpStream::connect((ip, port)).is_ok()
        };
        cluster
            .until("the S3 server has a bucket", crate::STARTUP_S, has_bucket)
            .await;
        server
    }

    /// Makes it accept connections and answer nothing, or ends that.
    pub fn hang(&self, hangs: bool) {
        let pid = i32::try_from(self.child.id()).unwrap();
        if hangs {
            processes::freeze(pid)
        } else {
            processes::thaw(pid)
        }
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let is_its = |name: &str| {
            name.starts_with("seaweedfs-")
                && (0..4).any(|n| {
                    [0, 10_000]
                        .iter()
                        .any(|more| name.ends_with(&format!("-{}.sock", self.port + n + more)))
                })
        };
        for socket in std::fs::read_dir("/tmp")
            .into_iter()
            .flatten()
            .flatten()
            .filter(|entry| is_its(&entry.file_name().to_string_lossy()))
        {
            let _ = std::fs::remove_file(socket.path());
        }
    }
}
