//! The metrics of the built-in proxy; absent if there is none.

use super::metrics::MetricsWriter;
use matriarch_core::cluster::{ProxyStatus, UNMOVED};

pub(super) fn proxy_metrics(out: &mut MetricsWriter, proxy: &ProxyStatus) {
    out.family(
        "matriarch_proxy_connections",
        "Number of sessions currently connected to a server, by proxy port.",
        "gauge",
        "port",
        [("rw", proxy.rw), ("ro", proxy.ro)],
    );
    out.gauge(
        "matriarch_proxy_waiting",
        "Number of new connections currently waiting for a server.",
        proxy.waiting,
    );
    out.gauge(
        "matriarch_proxy_handshakes",
        "Number of connections that have not sent a startup packet yet.",
        proxy.handshakes,
    );
    out.counter(
        "matriarch_proxy_accepted_total",
        "Number of connections accepted since the proxy started.",
        proxy.accepted,
    );
    out.counter(
        "matriarch_proxy_sessions_total",
        "Number of sessions routed to a server.",
        proxy.led,
    );
    out.family(
        "matriarch_proxy_refused_total",
        "Number of refused connections, by reason: invalid or incomplete handshake, access rules, connection limit, or no server \
         available in time.",
        "counter",
        "reason",
        [
            ("garbage", proxy.garbage),
            ("access", proxy.rejected), ("limit", proxy.crowded),
            ("no_server", proxy.unserved),
        ],
    );
    out.counter(
        "matriarch_proxy_cut_total",
        "Number of sessions terminated because their primary was demoted or lost.",
        proxy.cut,
    );
    out.counter(
        "matriarch_proxy_moved_total",
        "Number of sessions moved to a new primary.",
        proxy.moved,
    );
    out.family(
        "matriarch_proxy_unmoved_total",
        "Number of sessions terminated because they could not be moved to the new primary, by reason.",
        "counter",
        "reason",
        UNMOVED.iter().zip(proxy.unmoved),
    );
    out.counter(
        "matriarch_proxy_cancel_requests_total",
        "Number of cancel requests forwarded to a server.",
        proxy.cancels,
    );
    out.family(
        "matriarch_proxy_bytes_total",
        "Bytes received from and sent to clients, by direction.",
        "counter",
        "direction",
        [("in", proxy.bytes_in), ("out", proxy.bytes_out)],
    );
}
