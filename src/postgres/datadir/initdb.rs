//! Creates a database cluster with initdb.

use crate::files::Temporary;
use crate::run::Program;
use crate::{DataDir, NewData, PostgresError, files};
use std::time::Duration;

/// Long enough for a slow disk to flush a few thousand files.
const DEADLINE: Duration = Duration::from_secs(600);

impl NewData {
    /// Creates the database cluster with these long options of initdb; returns its system identifier.
    pub async fn initdb(&self, options: &[String]) -> Result<u64, PostgresError> {
        let setup = self.postgres.setup();
        let superuser = &setup.superuser;
        let place = setup.real_data_dir();
        // initdb requires an empty directory, and a mount point has a lost+found.
        let in_place = files::cannot_be_renamed(&place);
        let dir = if in_place {
            self.staging().path().to_owned()
        } else {
            place
        };
        if in_place {
            self.remove_staged(&dir).await?;
        }
        let external_dirs = self.postgres.external_dirs();
        let layout = external_dirs.plan(options, &[], &[])?;
        layout
            .fresh
            .iter()
            .try_for_each(|part| files::remove_tree(&part.place))?;
        files::make_private_dir(&dir, self.postgres.owner())?;
        let mut program = Program::new("initdb", DEADLINE)
            .keep_locale()
            .arg("-D")
            .arg(&dir)
            .arg(format!("--username={}", superuser.username));
        let secret = match &superuser.password {
            Some(password) => Some(Temporary::file(&format!("{password}\n"), self.postgres.owner())?),
            None => None,
        };
        if let Some(Temporary(path)) = &secret {
            let mut option = std::ffi::OsString::from("--pwfile=");
            option.push(path);
            program = program.arg(option);
        }
        // Without a password, the superuser connects through the Unix socket, or over TCP from this machine if there is
        // none.
        let local = if secret.is_some() {
            "scram-sha-256"
        } else {
            "trust"
        };
        let host = match (&secret, &setup.unix_socket_dir) {
            (None, None) => "trust",
            _ => "scram-sha-256",
        };
        let has_option = |name: &str| {
            options
                .iter()
                .any(|option| option == name || option.starts_with(&format!("{name}=")))
        };
        if !has_option("--auth") {
            for (name, value) in [("--auth-local", local), ("--auth-host", host)] {
                if !has_option(name) {
                    program = program.arg(format!("{name}={value}"));
                }
            }
        }
        let program = program.args(layout.options);
        self.postgres.binaries().run(program).await?;
        external_dirs.install(&dir)?;
        if in_place {
            self.staging().become_data_dir()?;
        }
        match self.postgres.data().inspect()? {
            DataDir::Present(control) => Ok(control.system_id),
            _ => Err(Program::failed(
                "initdb",
                "it exited successfully, but did not create a usable data directory".to_owned(),
            )),
        }
    }
}
