//! Network namespaces. Each process has a separate interface that can be unplugged, and the kernel
//! drops packets without notifying either side.

use std::process::{Command, Stdio};

/// The address prefix. Addresses are 10.213.SUBNET.NUMBER, and the clients have the last one.
const NET: &str = "10.213";
const CLIENTS: u8 = 254;
/// The BPF load offset that yields a random number instead of packet data.
const RANDOM: u32 = 0xffff_f038;

/// One namespace per member, deleted on drop.
pub(crate) struct Namespaces {
    /// The prefix of all names. Interface names are limited to 15 characters.
    prefix: String,
    subnet: u8,
    count: usize,
}

impl Namespaces {
    /// Creates them, which needs root.
    pub(crate) fn make(count: usize) -> Self {
        let pid = std::process::id();
        let subnet = u8::try_from(pid % 250).unwrap();
        let made = Self { prefix: format!("zm{}", pid % 1_000_000), subnet, count };
        let Self { prefix, .. } = &made;
        let clients = made.host_of(CLIENTS);
        let bridge = ip(&format!("link add {prefix}b type bridge"))
            && ip(&format!("addr add {clients}/24 dev {prefix}b"))
            && ip(&format!("link set {prefix}b up"));
        assert!(bridge && (0..count).all(|number| made.add(number)), "cannot create namespaces");
        made
    }

    fn add(&self, number: usize) -> bool {
        let prefix = &self.prefix;
        let name = self.name(number);
        let host = self.host(number);
        ip(&format!("netns add {name}"))
            && ip(&format!("link add {prefix}v{number} type veth peer name eth0 netns {name}"))
            && ip(&format!("link set {prefix}v{number} master {prefix}b up"))
            && ip(&format!("-n {name} addr add {host}/24 dev eth0"))
            && ip(&format!("-n {name} link set eth0 up"))
            && ip(&format!("-n {name} link set lo up"))
    }

    pub(crate) fn name(&self, number: usize) -> String {
        format!("{}-{number}", self.prefix)
    }

    /// The IP address of a member.
    pub(crate) fn host(&self, number: usize) -> String {
        self.host_of(u8::try_from(number + 1).unwrap())
    }

    fn host_of(&self, last: u8) -> String {
        format!("{NET}.{}.{last}", self.subnet)
    }

    /// Isolates a member completely.
    pub(crate) fn unplug(&self, number: usize) {
        assert!(ip(&format!("link set {}v{number} down", self.prefix)));
    }

    /// Partitions two members from each other. Both stay reachable for all others.
    pub(crate) fn part(&self, one: usize, other: usize) {
        for number in [one, other] {
            assert!(bridge(&format!("link set dev {}v{number} isolated on", self.prefix)));
        }
    }

    /// Drops the packets from one member to another. The reverse direction stays open.
    pub(crate) fn blackhole(&self, from: usize, to: usize) {
        let name = self.name(from);
        let host = self.host(to);
        assert!(ip(&format!("-n {name} route add blackhole {host}/32")));
    }

    /// Drops this fraction of each member's inbound and outbound packets. Returns false if the
    /// kernel does not support it.
    pub(crate) fn lose(&self, share: f64) -> bool {
        // Classic BPF: load a random number, pass the packet (0) if it is above this threshold, and
        // otherwise drop it (2).
        let lost = share * f64::from(u32::MAX);
        let program = format!("4,32 0 0 {RANDOM},53 1 0 {lost:.0},6 0 0 2,6 0 0 0");
        let lose = |device: &str, way: &str| {
            let arguments = format!("filter add dev {device} {way} bpf direct-action bytecode");
            run("tc", arguments.split(' ').chain([program.as_str()]))
        };
        (0..self.count).map(|number| format!("{}v{number}", self.prefix)).all(|device| {
            run("tc", ["qdisc", "add", "dev", &device, "clsact"])
                && lose(&device, "ingress")
                && lose(&device, "egress")
        })
    }

    /// Removes all faults.
    pub(crate) fn heal(&self) {
        for number in 0..self.count {
            let prefix = &self.prefix;
            assert!(ip(&format!("link set {prefix}v{number} up")));
            assert!(bridge(&format!("link set dev {prefix}v{number} isolated off")));
            ip(&format!("-n {} route flush type blackhole", self.name(number)));
            run("tc", ["qdisc", "del", "dev", &format!("{prefix}v{number}"), "clsact"]);
        }
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for number in 0..self.count {
            ip(&format!("netns del {}", self.name(number)));
            ip(&format!("link del {}v{number}", self.prefix));
        }
        ip(&format!("link del {}b", self.prefix));
    }
}

fn ip(arguments: &str) -> bool {
    run("ip", arguments.split(' '))
}

fn bridge(arguments: &str) -> bool {
    run("bridge", arguments.split(' '))
}

fn run<'a>(program: &str, arguments: impl IntoIterator<Item = &'a str>) -> bool {
    let mut command = Command::new(program);
    command.args(arguments).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}
