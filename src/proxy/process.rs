//! The hidden subcommand `matriarch proxy`: parses the command line, detaches and serves clients.

use super::control::ControlLoop;
use super::listener::Workers;
use super::messages::NAMES;
use super::state::ProxyState;
use matriarch_base::helper::{ControlSocket, run_detached};
use matriarch_base::sys;
use matriarch_watch::Latest;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

/// The maximum number of threads. More threads would only share the work of the same sockets.
const MAX_THREADS: usize = 8;
/// The proxy runs below the daemon's priority: the daemon must get CPU time while the proxy saturates every core.
const NICE: i32 = 2;

/// Runs a proxy: `--dir DIR`. The caller must not have opened any files.
///
/// Returns when the proxy accepts connections (success) or could not start. The proxy itself continues as a separate process in
/// its own session.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    sys::close_from(3);
    let Some(dir) = parse(args) else {
        eprintln!("usage: matriarch proxy --dir DIR");
        return ExitCode::from(2);
    };
    let prepare = || ControlSocket::open(&dir, NAMES).and_then(|socket| set_up().map(|()| socket));
    let serve = |socket| serve(socket, &dir).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    let report = |error| {
        eprintln!(
            "matriarch proxy: could not start in directory {}: {error}",
            dir.display()
        )
    };
    run_detached(prepare, serve, report)
}

fn parse(mut args: impl Iterator<Item = OsString>) -> Option<PathBuf> {
    let name = args.next()?;
    let dir = std::path::absolute(args.next()?).ok()?;
    (name == "--dir" && args.next().is_none()).then_some(dir)
}

fn set_up() -> io::Result<()> {
    // Any other working directory would keep its file system from being unmounted.
    nix::unistd::chdir(Path::new("/"))?;
    let _ = nix::sys::prctl::set_name(c"matriarch-proxy");
    sys::be_nice(NICE);
    // The OOM killer should choose the proxy before the daemon and the guard.
    let _ = std::fs::write("/proc/self/oom_score_adj", "0");
    // Each client needs two descriptors.
    if let Ok((_, most)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, most, most);
    }
    // The proxy parses what untrusted clients send.
    sys::drop_daemon_capabilities()
}

fn serve(socket: ControlSocket, dir: &Path) -> io::Result<()> {
    // Fewer threads would need less CPU time per query but also limit the throughput, since all sessions of a thread wait for it.
    let threads = std::thread::available_parallelism()?.get().min(MAX_THREADS);
    let proxy = Arc::new(ProxyState::new(threads));
    proxy.access.loaded.load(dir);
    let workers = Arc::new(Workers::start(&proxy)?);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.spawn(super::admission::save(proxy.clone(), dir.to_owned()));
    let routes = proxy.routes.subscribe();
    let hosts = move || {
        let routes = routes.latest();
        let servers = routes.all.iter().map(|server| server.host.as_str());
        let peers = routes.peers.iter().map(|peer| matriarch_resolver::host_of(peer));
        servers.chain(peers).map(str::to_owned).collect()
    };
    matriarch_resolver::load(&dir.join(matriarch_resolver::FILE));
    runtime.spawn(matriarch_resolver::refresh(hosts, None));
    let outcome = runtime.block_on(ControlLoop::new(proxy, workers).run(socket));
    // A write or a name lookup may hang.
    runtime.shutdown_background();
    outcome
}
