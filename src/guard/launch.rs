//! Starts a postmaster: what happens between fork and exec, and how an error is reported.

use super::wire::Launch;
use matriarch_base::helper::may_inherit;
use matriarch_base::sys::{self, Fork};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::signal::Signal;
use nix::unistd::{Gid, Pid, Uid};
use std::ffi::{CString, NulError, OsString};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

const PG_ARENAS: &str = "PG_MALLOC_ARENA_MAX";

/// The environment and OOM score that the guard was started with and that PostgreSQL inherits.
#[derive(Debug)]
pub(super) struct Inherited {
    pub(super) env: Vec<(OsString, OsString)>,
    /// The OOM score adjustment before the guard changed its own.
    pub(super) oom_score: String,
}

impl Inherited {
    /// Records the present environment and OOM score.
    pub(super) fn take() -> Self {
        let oom_score = std::fs::read_to_string("/proc/self/oom_score_adj").unwrap_or_default();
        Self {
            env: for_postgres(std::env::vars_os().collect()),
            oom_score,
        }
    }
}

/// The variables that PostgreSQL inherits. `PG_MALLOC_ARENA_MAX` becomes its `MALLOC_ARENA_MAX`: users of Patroni limit the
/// arenas of PostgreSQL alone with it.
fn for_postgres(mut all: Vec<(OsString, OsString)>) -> Vec<(OsString, OsString)> {
    const ARENAS: &str = "MALLOC_ARENA_MAX";
    all.retain(|(name, _)| may_inherit(name.as_bytes()));
    if all.iter().any(|(name, _)| name == PG_ARENAS) {
        all.retain(|(name, _)| name != ARENAS);
        for (name, _) in all.iter_mut().filter(|(name, _)| name == PG_ARENAS) {
            *name = ARENAS.into();
        }
    }
    all
}

/// If the postmaster is protected from the OOM killer like the daemon, these variables remove the protection from its
/// backends, which use the memory. This is PostgreSQL's own mechanism.
fn unprotect_backends(oom_score: &str) -> Vec<(OsString, OsString)> {
    let protected = oom_score.trim().parse::<i32>().is_ok_and(|score| score < 0);
    let variables = [
        ("PG_OOM_ADJUST_FILE", "/proc/self/oom_score_adj"),
        ("PG_OOM_ADJUST_VALUE", "0"),
    ];
    let variables = variables.map(|(name, value)| (OsString::from(name), OsString::from(value)));
    if protected { variables.into() } else { Vec::new() }
}

/// The environment variables that are meant for Matriarch, not for PostgreSQL: settings and secrets of the node.
pub fn hidden_variables() -> Vec<(String, String)> {
    let ours = |name: &str| name.starts_with("PATRONI_") || name.starts_with("MATRIARCH_");
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| ours(name))
        .collect()
}

/// A forked postmaster; the pipe `report` closes without data when its exec succeeds.
#[derive(Debug)]
pub(super) struct Launched {
    pub(super) pid: i32,
    pub(super) report: OwnedFd,
}

impl Launched {
    /// The reason why the exec failed; `None` if it succeeded. Call it when `report` is readable.
    pub(super) fn failure(&self, launch: &str) -> Option<String> {
        let mut bytes = [0; 5];
        let mut report = std::fs::File::from(self.report.try_clone().ok()?);
        report.read_exact(&mut bytes).ok()?;
        let [step, code @ ..] = bytes;
        let doing = match step {
            b'u' => "switch to the owner of the data directory",
            b'd' => "change to the data directory",
            b'p' => "attach to its guard",
            _ => "be executed",
        };
        let why = Errno::from_raw(i32::from_le_bytes(code)).desc();
        Some(format!("{launch} could not {doing}: {why}"))
    }
}

/// Forks the postmaster; returns as soon as the child exists.
pub(super) fn launch(launch: &Launch, inherited: &Inherited) -> io::Result<Launched> {
    let plan = Plan::new(launch, inherited)?;
    let (report, child_end) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
    let guard = nix::unistd::getpid();
    match sys::fork_single_threaded()? {
        Fork::Parent(pid) => Ok(Launched { pid, report }),
        Fork::Child => {
            let Err((step, errno)) = plan.exec(guard);
            let [a, b, c, d] = (errno as i32).to_le_bytes();
            let _ = nix::unistd::write(child_end.as_fd(), &[step, a, b, c, d]);
            sys::exit_now(127)
        }
    }
}

/// What the child needs, allocated before the fork.
struct Plan<'a> {
    program: CString,
    args: Vec<CString>,
    env: Vec<CString>,
    data_dir: CString,
    user: Option<(u32, u32)>,
    groups: &'a [u32],
    oom_score: &'a str,
}

impl<'a> Plan<'a> {
    fn new(launch: &'a Launch, inherited: &'a Inherited) -> io::Result<Self> {
        let spec = &launch.spec;
        let program = CString::new(spec.program.as_os_str().as_bytes())?;
        let is_given = |name: &OsString| spec.env.iter().any(|(set, _)| name == set.as_str());
        let oom = unprotect_backends(&inherited.oom_score);
        let kept = inherited
            .env
            .iter()
            .chain(&oom)
            .filter(|(name, _)| !is_given(name));
        Ok(Self {
            args: arguments(&program, &spec.args)?,
            env: environment(kept, &spec.env)?,
            data_dir: CString::new(spec.data_dir.as_os_str().as_bytes())?,
            user: spec.user,
            groups: &launch.groups,
            oom_score: &inherited.oom_score,
            program,
        })
    }

    /// Replaces this process with the postmaster; returns only the step that failed. Real-time priority ended with the fork,
    /// locked memory ends with the exec.
    fn exec(&self, guard: Pid) -> Result<std::convert::Infallible, (u8, Errno)> {
        let _ = nix::unistd::setsid();
        // Before the user changes: only root may lower the score again.
        let _ = std::fs::write("/proc/self/oom_score_adj", self.oom_score);
        if let Some(user) = self.user {
            become_user(user, self.groups).map_err(|errno| (b'u', errno))?;
        }
        // The kernel clears this signal when the user changes, so it is set only now. If the guard has died before, the
        // parent is another process.
        nix::sys::prctl::set_pdeathsig(Signal::SIGQUIT).map_err(|errno| (b'p', errno))?;
        if nix::unistd::getppid() != guard {
            return Err((b'p', Errno::ECANCELED));
        }
        nix::unistd::chdir(self.data_dir.as_c_str()).map_err(|errno| (b'd', errno))?;
        sys::default_signals();
        sys::close_on_exec_from(3);
        nix::unistd::execve(&self.program, &self.args, &self.env).map_err(|errno| (b'x', errno))
    }
}

/// The argument vector for `execve`.
pub(super) fn arguments(program: &CString, args: &[String]) -> Result<Vec<CString>, NulError> {
    let args = args.iter().map(|arg| CString::new(arg.as_str()));
    std::iter::once(Ok(program.clone())).chain(args).collect()
}

/// The environment for `execve`: the inherited variables, followed by those that are set.
pub(super) fn environment<'a>(
    inherited: impl Iterator<Item = &'a (OsString, OsString)>,
    set: &[(String, String)],
) -> Result<Vec<CString>, NulError> {
    let inherited = inherited.map(|(name, value)| [name.as_bytes(), value.as_bytes()].join(&b'='));
    let set = set
        .iter()
        .map(|(name, value)| format!("{name}={value}").into_bytes());
    inherited.chain(set).map(CString::new).collect()
}

fn become_user((uid, gid): (u32, u32), groups: &[u32]) -> nix::Result<()> {
    let groups: Vec<Gid> = groups.iter().map(|gid| Gid::from_raw(*gid)).collect();
    let uid = Uid::from_raw(uid);
    let gid = Gid::from_raw(gid);
    nix::unistd::setgroups(&groups)?;
    nix::unistd::setresgid(gid, gid, gid)?;
    nix::unistd::setresuid(uid, uid, uid)
}

#[cfg(test)]
mod tests {
    use super::{for_postgres, may_inherit, unprotect_backends};

    #[test]
    fn backend_oom_score_is_reset_only_if_the_daemon_is_protected() {
        for (score, variables) in [("-900\n", 2), ("0\n", 0), ("300\n", 0), ("", 0)] {
            assert_eq!(unprotect_backends(score).len(), variables, "{score:?}");
        }
    }

    #[test]
    fn pg_malloc_arena_max_sets_malloc_arena_max_for_postgresql() {
        let given =
            |pairs: &[(&str, &str)]| for_postgres(pairs.iter().map(|(a, b)| (a.into(), b.into())).collect());
        let ours = ("MALLOC_ARENA_MAX", "8");
        assert_eq!(given(&[ours]), [(ours.0.into(), ours.1.into())]);
        let both = given(&[ours, ("PG_MALLOC_ARENA_MAX", "1"), ("KUBERNETES_PORT", "x")]);
        assert_eq!(both, [("MALLOC_ARENA_MAX".into(), "1".into())]);
    }

    #[test]
    fn secrets_of_the_daemon_are_not_inherited() {
        for name in [
            "PATRONI_SUPERUSER_PASSWORD",
            "MATRIARCH_RAFT_PASSWORD",
            "NOTIFY_SOCKET",
            "LISTEN_FDS",
            "PGPASSWORD",
        ] {
            assert!(!may_inherit(name.as_bytes()), "{name}");
        }
        for name in ["PATH", "LANG", "LD_LIBRARY_PATH", "PGPASSFILE"] {
            assert!(may_inherit(name.as_bytes()), "{name}");
        }
    }
}
