//! The metrics of the built-in proxy; absent if there is none.

use super::metrics::MetricsWriter;
use crate::cluster::{ProxyStatus, UNMOVED};

pub(super) fn proxy_metrics(out: &mut MetricsWriter, proxy: &ProxyStatus) {
    out.family(
        "matriarch_proxy_connections",
        "Sessions that are led to a server now, by the port they came to.",
        "gauge",
        "port",
        [("rw", proxy.rw), ("ro", proxy.ro)],
    );
    out.gauge(
        "matriarch_proxy_waiting",
        "New connections that wait for a server now.",
        proxy.waiting,
    );
    out.gauge(
        "matriarch_proxy_handshakes",
        "Connections that have not said what they want.",
        proxy.handshakes,
    );
    out.counter(
        "matriarch_proxy_accepted_total",
        "Connections that were accepted since the proxy began.",
        proxy.accepted,
    );
    out.counter(
        "matriarch_proxy_sessions_total",
        "Sessions that were led to a server.",
        proxy.led,
    );
    out.family(
        "matriarch_proxy_refused_total",
        "Connections that were refused: garbage or half a hand-shake, a limit, nobody who served in time.",
        "counter",
        "reason",
        [
            ("garbage", proxy.garbage),
            ("limit", proxy.crowded),
            ("no_server", proxy.unserved),
        ],
    );
    out.counter(
        "matriarch_proxy_cut_total",
        "Sessions that were ended because their primary was deposed or lost.",
        proxy.cut,
    );
    out.counter(
        "matriarch_proxy_moved_total",
        "Sessions that were taken to the next primary.",
        proxy.moved,
    );
    out.family(
        "matriarch_proxy_unmoved_total",
        "Sessions that ended with their primary, by why they could not be taken to the next one.",
        "counter",
        "reason",
        UNMOVED.iter().zip(proxy.unmoved),
    );
    out.counter(
        "matriarch_proxy_cancel_requests_total",
        "Requests to cancel that were passed on.",
        proxy.cancels,
    );
    out.family(
        "matriarch_proxy_bytes_total",
        "Bytes from clients and to them.",
        "counter",
        "direction",
        [("in", proxy.bytes_in), ("out", proxy.bytes_out)],
    );
}
