//! Creates a database cluster with initdb.

use crate::files::Temporary;
use crate::run::Program;
use crate::{DataDir, NewData, PostgresError, files};
use nix::unistd::{Uid, User, geteuid};
use std::path::Path;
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
        // Without a password, the superuser connects through the Unix socket.
        let local = if secret.is_some() { "scram-sha-256" } else { "peer" };
        let has_option = |name: &str| {
            options
                .iter()
                .any(|option| option == name || option.starts_with(&format!("{name}=")))
        };
        if !has_option("--auth") {
            for (name, value) in [("--auth-local", local), ("--auth-host", "scram-sha-256")] {
                if !has_option(name) {
                    program = program.arg(format!("{name}={value}"));
                }
            }
        }
        let program = program.args(layout.options);
        self.postgres.binaries().run(program).await?;
        if secret.is_none() && !has_option("--auth") && !has_option("--auth-local") {
            self.admit_owner(&dir)?;
        }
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

    /// Lets the user who runs PostgreSQL log in as the superuser by `peer` authentication, if their names differ.
    fn admit_owner(&self, dir: &Path) -> Result<(), PostgresError> {
        let role = &self.postgres.setup().superuser.username;
        let uid = self.postgres.owner_uid().map_or_else(geteuid, Uid::from_raw);
        let user = User::from_uid(uid).ok().flatten().map(|user| user.name);
        let Some(user) = user.filter(|user| user != role) else {
            return Ok(());
        };
        for (name, line) in [
            (
                "pg_hba.conf",
                format!("local all \"{role}\" peer map=matriarch\n"),
            ),
            ("pg_ident.conf", format!("matriarch \"{user}\" \"{role}\"\n")),
        ] {
            let path = dir.join(name);
            let rest = files::read_bytes(&path)?.unwrap_or_default();
            files::replace(&path, [line.into_bytes(), rest].concat(), self.postgres.owner())?;
        }
        Ok(())
    }
}
