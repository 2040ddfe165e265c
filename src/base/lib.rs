//! What the daemon, the guard and the proxy share: the clock, system calls, TLS, and processes that outlive the daemon.

pub mod clock;
pub mod helper;
pub mod sql;
pub mod sys;
pub mod tls;
