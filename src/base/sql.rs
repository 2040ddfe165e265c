//! What the daemon's and the proxy's connections to PostgreSQL have in common, and how the daemon recognizes the proxy's.

/// The `application_name` with which a proxy reads what it must ask the old primary about its sessions.
pub const SCAN_APPLICATION: &str = "matriarch proxy scan";

/// The `application_name` of one connection of each proxy whose sessions have left the old primary.
pub const DRAINED_APPLICATION: &str = "matriarch proxy drained";

/// The beginning of a proxy's query without whose result a session would be ended. Many run at once and end together, so they count as
/// progress while they run.
pub const AWAITED_QUERY: &str = "/* matriarch: session state */ ";

/// Disables the timeouts that older servers do not know, and would reject at login.
pub const DISABLE_TIMEOUTS: &str = "SELECT pg_catalog.set_config('idle_session_timeout', '0', false) \
    WHERE pg_catalog.current_setting('idle_session_timeout', true) <> '0'; \
    SELECT pg_catalog.set_config('transaction_timeout', '0', false) WHERE pg_catalog.current_setting('transaction_timeout', true) <> '0'";
