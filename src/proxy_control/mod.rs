//! The daemon's side of the proxy: starts that process, and sends it options, routes and the lease.

mod obstacles;
mod routing;
mod supervisor;

pub use obstacles::move_obstacles;
pub(crate) use routing::{certificate, proxy_role};
pub use supervisor::ProxySupervisor;
