//! The network between the hosts. All of it is routed through this process's namespace, where the rules are.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use super::system;

/// Addresses of this process's own, for clients that come from many places.
pub const ELSEWHERE: [u8; 2] = [10, 9];

pub fn begin() {
    // Names of namespaces are files. Nobody else sees this mount.
    std::fs::create_dir_all("/run/netns").expect("a directory");
    system("mount -t tmpfs names /run/netns");
    system("ip link set lo up");
    let [a, b] = ELSEWHERE;
    system(&format!("ip route add local {a}.{b}.0.0/16 dev lo"));
    std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("a router");
}

pub fn namespace(node: usize) -> String {
    format!("host-{}", node + 1)
}

pub fn address(node: usize) -> String {
    format!("10.0.{}.2", node + 1)
}

/// Makes a node's namespace, and its link.
pub fn connect(node: usize) {
    let (name, own, router) = (namespace(node), address(node), format!("10.0.{}.1", node + 1));
    for line in [
        format!("ip netns add {name}"),
        format!("ip link add {name} up type veth peer name eth0 netns {name}"),
        format!("ip address add {router}/24 dev {name}"),
        format!("ip -n {name} address add {own}/24 dev eth0"),
        format!("ip -n {name} link set lo up"),
        format!("ip -n {name} link set eth0 up"),
        format!("ip -n {name} route add default via {router}"),
    ] {
        system(&line);
    }
}

/// From one node to another.
pub type Link = (usize, usize);

/// A chain of rules that acts on some links, until it is dropped. Clients reach every node all the while.
#[derive(Debug)]
pub struct Rules {
    table: &'static str,
    chain: String,
}

/// Of a chain, or a queue.
fn next_number() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl Rules {
    /// So many of a hundred packets are dropped, in silence.
    pub fn dropping(links: &[Link], percent: u32) -> Self {
        let share = f64::from(percent) / 100.0;
        Self::new(
            "filter",
            links,
            &format!("-m statistic --mode random --probability {share} -j DROP"),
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
        // All of them at one moment.
        rules.iptables(&format!("-A FORWARD -j {chain}"));
        rules
    }

    fn iptables(&self, arguments: &str) -> String {
        system(&format!("iptables -t {} {arguments}", self.table))
    }

    /// Whether any packet has met them.
    pub fn have_struck(&self) -> bool {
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
        for change in ["-D FORWARD -j", "-F", "-X"] {
            self.iptables(&format!("{change} {chain}"));
        }
    }
}

/// Holds each packet of some links for as long as `delay` says, until `is_over`, which is told whether one has come late.
/// There is no netem in every kernel: packets wait in an NFQUEUE.
pub fn delay(links: &[Link], mut delay: impl FnMut() -> Duration, is_over: impl Fn(bool) -> bool) {
    let number = next_number();
    let mut queue = nfq::Queue::open().expect("a netlink socket");
    queue.bind(number).expect("a queue");
    queue
        .set_copy_range(number, 0)
        .expect("packets without their bytes");
    queue.set_nonblocking(true);
    // A table of its own: what is let go there still meets the rules that drop.
    let _rules = Rules::new("mangle", links, &format!("-j NFQUEUE --queue-num {number}"));
    let (mut held, mut has_struck) = (VecDeque::new(), false);
    while !is_over(has_struck) {
        while let Ok(packet) = queue.recv() {
            let due = Instant::now() + delay();
            held.insert(held.partition_point(|(other, _)| *other <= due), (due, packet));
        }
        while let Some((_, mut packet)) = held.pop_front_if(|(due, _)| *due <= Instant::now()) {
            packet.set_verdict(nfq::Verdict::Accept);
            queue.verdict(packet).expect("a packet goes on");
            has_struck = true;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}
