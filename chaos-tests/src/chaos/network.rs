//! The topology: a switch with a port for each node and one for the clients, and cuts made inside the switch.
//!
//! ```text
//!   node1   node2   node3   clients      one namespace each, eth0 = 10.77.0.x
//!     |n0     |n1     |n2     |
//!     b0      b1      b2      |        a bridge of two ports each; or a delayed link in its place
//!     |m0     |m1     |m2     |
//!     |p0     |p1     |p2     |pc
//!     +-------+---+---+-------+
//!              switch (bridge br0, nft)
//! ```
//!
//! Namespaces are anonymous, so runs may overlap and nothing outlives the last process. Each cut is a separate nft table in the switch,
//! invisible to the nodes. Its counters are the evidence.

use crate::chaos::Error;
use crate::chaos::delayed_link::{Delay, DelayedLink};
use crate::chaos::netns::Netns;
use std::net::Ipv4Addr;
use std::sync::Arc;

/// The network of all nodes, as pg_hba.conf writes it.
pub const NETWORK: &str = "10.77.0.0/24";

/// The clients, as pg_hba.conf writes them.
pub const CLIENTS: &str = "10.77.0.100/32";

/// A node's interface for the virtual IP; see [`Network::add_client_link`].
pub const CLIENT_INTERFACE: &str = "eth1";

/// A port of the switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The node with this index.
    Node(usize),
    /// The clients, and this program.
    Clients,
}

impl Port {
    fn device(self) -> String {
        match self {
            Self::Node(i) => format!("p{i}"),
            Self::Clients => "pc".into(),
        }
    }

    /// All its devices in the switch, as a set of nft.
    fn devices(self) -> String {
        match self {
            Self::Node(i) => format!("{{ \"p{i}\", \"c{i}\" }}"),
            Self::Clients => "\"pc\"".into(),
        }
    }
}

/// Which packets are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketLoss {
    /// All are lost.
    All,
    /// This percentage is lost.
    Percent(u8),
    /// Traffic above this many bytes a second is lost.
    Above(u32),
    /// Those of more than this many bytes are lost, as with a wrong MTU.
    LargerThan(u16),
}

impl PacketLoss {
    /// The condition under which a packet is dropped, in nft syntax.
    fn condition(self) -> String {
        match self {
            Self::All => String::new(),
            Self::Percent(percent) => format!("numgen random mod 100 < {percent} "),
            Self::Above(bytes) => format!("limit rate over {bytes} bytes/second burst {bytes} bytes "),
            Self::LargerThan(bytes) => format!("meta length > {bytes} "),
        }
    }
}

/// One direction that is cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Direction {
    /// The sender.
    pub from: Port,
    /// The receiver.
    pub to: Port,
    /// If set, only TCP packets from this port are affected.
    pub source_port: Option<u16>,
    /// Which of the packets are dropped.
    pub loss: PacketLoss,
}

impl Direction {
    /// All traffic in one direction.
    pub fn one(from: Port, to: Port) -> Self {
        Self {
            from,
            to,
            source_port: None,
            loss: PacketLoss::All,
        }
    }

    /// Everything between two ports.
    pub fn both(a: Port, b: Port) -> [Self; 2] {
        [Self::one(a, b), Self::one(b, a)]
    }
}

/// The switch, and the namespaces connected to it.
pub struct Network {
    switch: Netns,
    nodes: Vec<Arc<Netns>>,
    clients: Netns,
}

impl Network {
    /// A network for this many nodes. Needs root; the error names what is missing.
    pub fn new(count: usize) -> Result<Self, Error> {
        let switch = Netns::new()?;
        switch.run("ip", &["link", "add", "br0", "type", "bridge"])?;
        switch.run("ip", &["link", "set", "br0", "up"])?;
        let nodes = (0..count)
            .map(|_| Netns::new().map(Arc::new))
            .collect::<Result<Vec<_>, _>>()?;
        let clients = Netns::new()?;
        let network = Self {
            switch,
            nodes,
            clients,
        };
        for i in 0..count {
            network.plug(Port::Node(i), ip(i))?;
        }
        network.plug(Port::Clients, Ipv4Addr::new(10, 77, 0, 100))?;
        Ok(network)
    }

    fn plug(&self, port: Port, address: Ipv4Addr) -> Result<(), Error> {
        let device = port.device();
        let home = match port {
            Port::Node(i) => {
                let [near, far] = link_devices(i);
                self.link(&far, &["name", &device])?;
                self.switch
                    .run("ip", &["link", "add", &format!("b{i}"), "type", "bridge"])?;
                self.switch.run("ip", &["link", "set", &format!("b{i}"), "up"])?;
                let home = &*self.nodes[i];
                self.link(
                    &near,
                    &["name", "eth0", "netns", &home.path().display().to_string()],
                )?;
                self.connect_directly(i)?;
                home
            }
            Port::Clients => {
                let home = &self.clients;
                self.link(
                    &device,
                    &["name", "eth0", "netns", &home.path().display().to_string()],
                )?;
                home
            }
        };
        self.switch
            .run("ip", &["link", "set", &device, "master", "br0", "up"])?;
        home.run("ip", &["addr", "add", &format!("{address}/24"), "dev", "eth0"])?;
        home.run("ip", &["link", "set", "eth0", "up"])?;
        Ok(())
    }

    /// Gives a node a second interface at the switch, on which it receives only what is sent to the virtual IP.
    pub fn add_client_link(&self, i: usize) -> Result<(), Error> {
        let home = &self.nodes[i];
        let device = format!("c{i}");
        self.link(
            &device,
            &[
                "name",
                CLIENT_INTERFACE,
                "netns",
                &home.path().display().to_string(),
            ],
        )?;
        self.switch
            .run("ip", &["link", "set", &device, "master", "br0", "up"])?;
        // By default, Linux answers and announces every address on every interface.
        let settings = "cd /proc/sys/net/ipv4/conf && echo 1 >all/arp_ignore && echo 2 >all/arp_announce && echo 2 >all/rp_filter";
        home.run("sh", &["-c", settings])?;
        home.run("ip", &["link", "set", CLIENT_INTERFACE, "up"]).map(drop)
    }

    /// The node that has this address, if exactly one has.
    pub fn holder(&self, address: Ipv4Addr) -> Option<usize> {
        let has = |node: &usize| {
            let listed = self.nodes[*node].run("ip", &["-o", "addr", "show", "to", &address.to_string()]);
            listed.is_ok_and(|text| !text.is_empty())
        };
        match Vec::from_iter((0..self.nodes.len()).filter(has))[..] {
            [holder] => Some(holder),
            _ => None,
        }
    }

    /// Drops all packets from and to a node, until the cut of this name is healed.
    pub fn isolate(&self, name: &str, node: usize) -> Result<(), Error> {
        let others = (0..self.nodes.len())
            .filter(|other| *other != node)
            .map(Port::Node)
            .chain([Port::Clients]);
        self.cut(
            name,
            &Vec::from_iter(others.flat_map(|other| Direction::both(Port::Node(node), other))),
        )
    }

    /// Turns the switch port of that interface on or off, and with it the carrier.
    pub fn set_client_link(&self, i: usize, is_up: bool) -> Result<(), Error> {
        self.switch
            .run(
                "ip",
                &["link", "set", &format!("c{i}"), if is_up { "up" } else { "down" }],
            )
            .map(drop)
    }

    /// Lets that switch port forward packets, or not; the carrier stays.
    pub fn set_client_traffic(&self, i: usize, is_forwarded: bool) -> Result<(), Error> {
        let device = format!("c{i}");
        let bridge = if is_forwarded {
            &["master", "br0"][..]
        } else {
            &["nomaster"]
        };
        self.switch
            .run("ip", &[&["link", "set", &device], bridge].concat())
            .map(drop)
    }

    /// Creates a veth pair; `other` describes the peer.
    fn link(&self, device: &str, other: &[&str]) -> Result<(), Error> {
        let add = ["link", "add", device, "type", "veth", "peer"];
        self.switch.run("ip", &[&add, other].concat()).map(drop)
    }

    /// Connects a node's port with the switch.
    pub fn connect_directly(&self, i: usize) -> Result<(), Error> {
        for end in link_devices(i) {
            self.switch
                .run("ip", &["link", "set", &end, "master", &format!("b{i}"), "up"])?;
        }
        Ok(())
    }

    /// Connects it through a delayed link instead, until that is dropped and `connect_directly` is called.
    pub fn connect_with_delay(&self, i: usize, delay: Delay) -> Result<DelayedLink, Error> {
        let [near, far] = link_devices(i);
        for end in [&near, &far] {
            self.switch.run("ip", &["link", "set", end, "nomaster"])?;
        }
        DelayedLink::new(&self.switch, [&near, &far], delay)
    }

    /// The namespace of a node.
    pub fn node(&self, i: usize) -> Arc<Netns> {
        Arc::clone(&self.nodes[i])
    }

    /// Moves the calling thread into the clients' namespace.
    pub fn join_clients(&self) -> Result<(), Error> {
        self.clients.enter()
    }

    /// Whether cuts can be made here; the error names what is missing.
    pub fn can_cut(&self) -> Result<(), Error> {
        self.cut("probe", &Direction::both(Port::Node(0), Port::Clients))?;
        self.heal("probe")
    }

    /// Cuts these directions under this name.
    pub fn cut(&self, name: &str, directions: &[Direction]) -> Result<(), Error> {
        let mut text = format!(
            "table bridge {name} {{\n chain cut {{\n  type filter hook forward priority 0; policy accept;\n"
        );
        for direction in directions {
            let from = direction.from.devices();
            let to = direction.to.devices();
            let only = direction
                .source_port
                .map_or_else(String::new, |port| format!("ether type ip tcp sport {port} "));
            let loss = direction.loss.condition();
            text.push_str(&format!(
                "  iifname {from} oifname {to} {only}{loss}counter drop\n"
            ));
        }
        text.push_str(" }\n}\n");
        self.switch.feed("nft", &["-f", "-"], &text).map(drop)
    }

    /// How many packets a cut has dropped so far, for each of its directions.
    pub fn dropped_packets(&self, name: &str) -> Result<Vec<u64>, Error> {
        let text = self.switch.run("nft", &["list", "table", "bridge", name])?;
        Ok(text
            .lines()
            .filter_map(|line| {
                line.split_once("counter packets ")?
                    .1
                    .split(' ')
                    .next()?
                    .parse()
                    .ok()
            })
            .collect())
    }

    /// Ends a cut.
    pub fn heal(&self, name: &str) -> Result<(), Error> {
        self.switch
            .run("nft", &["delete", "table", "bridge", name])
            .map(drop)
    }
}

/// The two devices of a node's link: on its side, and on that of the switch.
fn link_devices(i: usize) -> [String; 2] {
    [format!("n{i}"), format!("m{i}")]
}

/// Address of a node.
pub fn ip(i: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, u8::try_from(i + 1).unwrap())
}
