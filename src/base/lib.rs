//! What the daemon, the guard and the proxy share: the clock, system calls, `/proc`, durable files, tasks, TLS, and processes that
//! outlive the daemon.

pub mod clock;
pub mod durable;
pub mod helper;
pub mod proc;
pub mod sql;
pub mod sys;
pub mod task;
pub mod tls;
