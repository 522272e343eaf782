//! The network between the hosts. All traffic is routed through this process's namespace, where
//! firewall rules can drop or delay it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use super::run_command;

/// The first two octets of a local /16 network, for simulating clients with many source addresses.
pub const CLIENT_NETWORK: [u8; 2] = [10, 9];

/// Configures this process's namespace as the router.
pub fn init_router() {
    // Namespace names are files in /run/netns. This mount is private to the current mount
    // namespace.
    std::fs::create_dir_all("/run/netns").expect("the directory should be created");
    run_command("mount -t tmpfs names /run/netns");
    run_command("ip link set lo up");
    let [a, b] = CLIENT_NETWORK;
    run_command(&format!("ip route add local {a}.{b}.0.0/16 dev lo"));
    std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("IP forwarding should be enabled");
}

/// Returns the name of a node's network namespace.
pub fn namespace(node: usize) -> String {
    format!("host-{}", node + 1)
}

/// Returns a node's IP address.
pub fn address(node: usize) -> String {
    format!("10.0.{}.2", node + 1)
}

/// Creates a node's namespace and connects it to the router.
pub fn connect(node: usize) {
    let (name, host_address, router) = (namespace(node), address(node), format!("10.0.{}.1", node + 1));
    for line in [
        format!("ip netns add {name}"),
        format!("ip link add {name} up type veth peer name eth0 netns {name}"),
        format!("ip address add {router}/24 dev {name}"),
        format!("ip -n {name} address add {host_address}/24 dev eth0"),
        format!("ip -n {name} link set lo up"),
        format!("ip -n {name} link set eth0 up"),
        format!("ip -n {name} route add default via {router}"),
    ] {
        run_command(&line);
    }
}

/// One direction of the path between two nodes: the source index and the destination index.
pub type Link = (usize, usize);

/// An iptables chain that applies to some links until this value is dropped. Client traffic is not
/// affected.
#[derive(Debug)]
pub struct Rules {
    table: &'static str,
    chain: String,
}

/// Returns a unique number for an iptables chain or a packet queue.
fn next_number() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl Rules {
    /// Silently drops the given percentage of packets on `links`.
    pub fn dropping(links: &[Link], percent: u32) -> Self {
        let probability = f64::from(percent) / 100.0;
        Self::new(
            "filter",
            links,
            &format!("-m statistic --mode random --probability {probability} -j DROP"),
        )
    }

    fn new(table: &'static str, links: &[Link], action: &str) -> Self {
        let chain = format!("fault-{}", next_number());
        let rules = Self { table, chain };
        let chain = &rules.chain;
        rules.iptables(&format!("-N {chain}"));
        for (from, to) in links.iter().map(|(from, to)| (address(*from), address(*to))) {
            rules.iptables(&format!("-A {chain} -s {from} -d {to} {action}"));
        }
        // Add the jump last, so that all rules take effect at the same time.
        rules.iptables(&format!("-A FORWARD -j {chain}"));
        rules
    }

    fn iptables(&self, arguments: &str) -> String {
        run_command(&format!("iptables -t {} {arguments}", self.table))
    }

    /// Returns whether any packet has matched the rules.
    pub fn have_matched(&self) -> bool {
        // In this listing, each rule's line starts with its packet count. The header lines do not
        // start with a number.
        let listed = self.iptables(&format!("-nvxL {}", self.chain));
        let mut counts = listed
            .lines()
            .filter_map(|line| line.split_whitespace().next()?.parse::<u64>().ok());
        counts.any(|packets| packets > 0)
    }
}

impl Drop for Rules {
    fn drop(&mut self) {
        let chain = &self.chain;
        // Remove the jump to the chain, remove the chain's rules, and then delete the chain.
        for change in ["-D FORWARD -j", "-F", "-X"] {
            self.iptables(&format!("{change} {chain}"));
        }
    }
}

/// Delays each packet on `links` by the duration that `delay` returns, until `is_over` returns
/// true. The argument of `is_over` is whether any packet has been delayed yet.
///
/// Packets wait in an NFQUEUE, because not every kernel has netem.
pub fn delay(links: &[Link], mut delay: impl FnMut() -> Duration, is_over: impl Fn(bool) -> bool) {
    let number = next_number();
    let mut queue = nfq::Queue::open().expect("the netlink socket should open");
    queue.bind(number).expect("the packet queue should be bound");
    queue
        .set_copy_range(number, 0)
        .expect("copying of packet contents should be disabled");
    queue.set_nonblocking(true);
    // Use the mangle table, so that released packets still pass through the rules in the filter
    // table.
    let _rules = Rules::new("mangle", links, &format!("-j NFQUEUE --queue-num {number}"));
    // `delayed` contains the waiting packets, sorted by the time at which they are due. The loop
    // adds the new packets to it and then releases those that are due.
    let (mut delayed, mut has_delayed) = (VecDeque::new(), false);
    while !is_over(has_delayed) {
        while let Ok(packet) = queue.recv() {
            let due = Instant::now() + delay();
            delayed.insert(delayed.partition_point(|(other, _)| *other <= due), (due, packet));
        }
        while let Some((_, mut packet)) = delayed.pop_front_if(|(due, _)| *due <= Instant::now()) {
            packet.set_verdict(nfq::Verdict::Accept);
            queue.verdict(packet).expect("the packet should be released");
            has_delayed = true;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}
