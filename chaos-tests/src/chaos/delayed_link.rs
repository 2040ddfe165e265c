//! A link with latency: a thread forwards frames between two devices, and delays, reorders and duplicates them. It replaces `tc netem`,
//! which some kernels lack.

use crate::chaos::Error;
use crate::chaos::netns::Netns;
use crate::chaos::rng::Rng;
use crate::sys;
use matriarch_base::clock::boot_ns;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{setsockopt, sockopt};
use nix::unistd::{gettid, read, write};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

/// The minimum delay of a frame.
const MIN_DELAY_NS: u64 = 3_000_000;
/// The maximum additional delay.
const JITTER_NS: u64 = 22_000_000;
/// One in this many frames is duplicated.
const DUPLICATE_ONE_IN: u64 = 100;
/// The size of the largest frame before segmentation, including its header.
const FRAME: usize = 1 << 17;
/// The longest time between two checks of the stop flag.
const POLL_MS: u64 = 20;

/// Where the IPv4 source address is in a frame, after the virtio and Ethernet headers.
const SOURCE: std::ops::Range<usize> = 36..40;

/// Which frames a link delays.
pub enum Delay {
    /// All of them, by random times from this seed.
    Random(u64),
    /// Those from these addresses, by this many nanoseconds.
    From(Vec<Ipv4Addr>, u64),
}

/// The link. Dropping it removes it, and discards the frames in transit.
pub struct DelayedLink {
    counts: Arc<Counts>,
    over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Counts {
    forwarded: AtomicU64,
    reordered: AtomicU64,
    duplicated: AtomicU64,
}

impl DelayedLink {
    /// Links two devices of a namespace, which nothing else may connect.
    pub fn new(netns: &Netns, devices: [&str; 2], delay: Delay) -> Result<Self, Error> {
        let ends = std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                netns.enter()?;
                let open =
                    |device| sys::packet_socket(device).map_err(|why| format!("frames of {device}: {why}"));
                Ok::<_, Error>([open(devices[0])?, open(devices[1])?])
            });
            thread.join().expect("the thread that opens the devices")
        })?;
        for end in &ends {
            setsockopt(end, sockopt::RcvBufForce, &(16 << 20))
                .map_err(|why| format!("the cable's buffer: {why}"))?;
        }
        let counts = Arc::<Counts>::default();
        let over = Arc::<AtomicBool>::default();
        let carrier = Forwarder {
            ends,
            rng: Rng::new(if let Delay::Random(seed) = delay { seed } else { 0 }),
            delay,
            counts: counts.clone(),
            on_the_way: BinaryHeap::new(),
            entered: 0,
            newest: [0; 2],
        };
        let stop = over.clone();
        let thread = std::thread::Builder::new()
            .name("cable".into())
            .spawn(move || carrier.run(&stop))
            .map_err(|why| format!("the cable's thread: {why}"))?;
        Ok(Self {
            counts,
            over,
            thread: Some(thread),
        })
    }

    /// The numbers of forwarded, reordered and duplicated frames.
    pub fn counts(&self) -> [u64; 3] {
        [
            &self.counts.forwarded,
            &self.counts.reordered,
            &self.counts.duplicated,
        ]
        .map(|n| n.load(Ordering::Relaxed))
    }
}

impl Drop for DelayedLink {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A frame in transit: arrival time, sequence number, outgoing end and contents.
type Frame = (u64, u64, usize, Vec<u8>);

struct Forwarder {
    ends: [OwnedFd; 2],
    rng: Rng,
    delay: Delay,
    counts: Arc<Counts>,
    on_the_way: BinaryHeap<Reverse<Frame>>,
    entered: u64,
    /// The highest number that left by each end.
    newest: [u64; 2],
}

impl Forwarder {
    fn run(mut self, over: &AtomicBool) {
        if matches!(self.delay, Delay::From(..)) {
            // A network does not wait for the nodes' CPUs. Without the priority the delay only varies more.
            let _ = super::disk::run("chrt", &["--fifo", "--pid", "1", &gettid().to_string()]);
        }
        let mut buffer = vec![0; FRAME];
        while !over.load(Ordering::Relaxed) {
            let next = self.on_the_way.peek().map_or(u64::MAX, |Reverse(frame)| frame.0);
            let wait_ms = (next.saturating_sub(boot_ns()).div_ceil(1_000_000)).min(POLL_MS);
            let wait = PollTimeout::from(u16::try_from(wait_ms).unwrap());
            let mut both = [0, 1].map(|end: usize| PollFd::new(self.ends[end].as_fd(), PollFlags::POLLIN));
            // An interrupted or failed poll is repeated.
            let _ = poll(&mut both, wait);
            self.receive(&mut buffer);
            self.deliver();
        }
    }

    fn receive(&mut self, buffer: &mut [u8]) {
        for from in 0..2 {
            while let Ok(length) = read(&self.ends[from], buffer) {
                let copies = if matches!(self.delay, Delay::Random(_)) && self.rng.one_in(DUPLICATE_ONE_IN) {
                    2
                } else {
                    1
                };
                self.counts.duplicated.fetch_add(copies - 1, Ordering::Relaxed);
                for _ in 0..copies {
                    self.entered += 1;
                    let due = boot_ns()
                        + match &self.delay {
                            Delay::Random(_) => MIN_DELAY_NS + self.rng.below(JITTER_NS),
                            Delay::From(sources, ns)
                                if sources.iter().any(|ip| ip.octets() == buffer[SOURCE]) =>
                            {
                                *ns
                            }
                            Delay::From(..) => 0,
                        };
                    let frame = (due, self.entered, 1 - from, buffer[..length].to_vec());
                    self.on_the_way.push(Reverse(frame));
                }
            }
        }
    }

    fn deliver(&mut self) {
        while let Some(Reverse(frame)) = self.on_the_way.peek() {
            if frame.0 > boot_ns() {
                return;
            }
            let Some(Reverse((_, number, to, bytes))) = self.on_the_way.pop() else {
                return;
            };
            if number < self.newest[to] {
                self.counts.reordered.fetch_add(1, Ordering::Relaxed);
            }
            self.newest[to] = self.newest[to].max(number);
            // The frame is dropped if the device is gone, is busy, or has too small an MTU.
            let _ = write(&self.ends[to], &bytes);
            self.counts.forwarded.fetch_add(1, Ordering::Relaxed);
        }
    }
}
