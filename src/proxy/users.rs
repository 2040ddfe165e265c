//! Loads `proxy.auth_file` and reloads it when it changes. The file is for users whose own log-in does not prove enough to log
//! them in at another server.

use super::error::ProxyError;
use super::session::Userlist;
use super::state::ProxyState;
use matriarch_watch::Latest;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// Modification time and size, which tell whether a file has changed.
type Stamp = (SystemTime, u64);

/// The state of the password file when it was last read.
#[derive(Default)]
pub(crate) struct Users {
    path: Option<PathBuf>,
    stamp: Option<Stamp>,
    last_note: String,
}

impl Users {
    /// Reloads the file if it has changed and returns a message for the operator, if there is one. If the file cannot be read,
    /// the old passwords stay.
    pub(crate) fn reload(&mut self, proxy: &ProxyState) -> Option<String> {
        let Some(path) = proxy.options.latest().auth_file.clone() else {
            if self.path.take().is_some() {
                proxy.users.send_replace(Arc::default());
            }
            return None;
        };
        if self.path.as_ref() != Some(&path) {
            self.path = Some(path.clone());
            self.stamp = None;
        }
        let note = match self.read(&path, proxy) {
            Ok(false) => return None,
            Ok(true) => String::new(),
            Err(why) => format!("proxy.auth_file: {why}"),
        };
        let news = self.last_note != note;
        self.last_note.clone_from(&note);
        (news && !note.is_empty()).then_some(note)
    }

    /// Returns whether the file has changed.
    fn read(&mut self, path: &Path, proxy: &ProxyState) -> Result<bool, ProxyError> {
        let found = std::fs::metadata(path).and_then(|data| Ok((data.modified()?, data.len())));
        let stamp = found.map_err(ProxyError::file(path))?;
        if self.stamp == Some(stamp) {
            return Ok(false);
        }
        let text = std::fs::read_to_string(path).map_err(ProxyError::file(path))?;
        self.stamp = Some(stamp);
        let users = Userlist::parse(&text).map_err(ProxyError::file(path))?;
        proxy.users.send_replace(Arc::new(users));
        Ok(true)
    }
}
