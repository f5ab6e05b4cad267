//! A cluster of processes of the built binary, with data in a temporary directory.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use zmesh::access::{Change, Rule, Verb};
use zmesh::keys::{Allowed, KeyPair, PublicKey, Role};
use zmesh::route::Filter;
use zmesh::{Address, Builder, Node};
use zmesh_mesh::link::heartbeat::Heartbeat;
use zmesh_transport::keys::{put_in_allow_list, write_key_pair};

use crate::isolation::{ReservedPort, async_command};
use crate::waiting::until;

/// A timeout that expires only if something is broken.
pub const DEADLINE: Duration = Duration::from_secs(30);
/// The heartbeat settings of the clients and the processes.
pub const HEARTBEAT: Heartbeat = Heartbeat {
    ping_interval: Duration::from_millis(200),
    health_check_interval: Duration::from_millis(200),
    ghost_timeout: Duration::from_millis(1_500),
    handshake_timeout: Duration::from_millis(2_000),
};

/// The member processes. They are killed on drop, and exit by themselves if the test process dies.
pub struct Processes {
    dir: TempDir,
    nodes: Vec<Process>,
    /// Extra flags for all members.
    flags: Vec<String>,
    /// The key pair of clients, if the members use keys.
    client_key: Option<KeyPair>,
    /// The key pair of an administrator, until it has granted the clients their rights.
    operator_key: Option<KeyPair>,
    /// The proxy address through which one member dials another. If any is set, members do not
    /// advertise their real addresses.
    proxies: BTreeMap<(usize, usize), Address>,
    /// Extra environment variables of each member.
    environment: BTreeMap<usize, Vec<(&'static str, OsString)>>,
    /// The members that join an existing cluster.
    joining: BTreeSet<usize>,
    /// The binary of each member that does not run this build.
    builds: BTreeMap<usize, PathBuf>,
    /// The network namespace of each member. Empty if they run in the test's namespace.
    namespaces: Vec<String>,
    /// The open file limit of each member. Setting it also limits the address space to 1 GiB.
    /// `None` keeps the system's limits.
    pub files_max: Option<u32>,
    /// Whether members and clients use the default heartbeat settings instead of [`HEARTBEAT`].
    pub has_default_heartbeat: bool,
}

struct Process {
    id: String,
    address: Address,
    child: Option<Child>,
    /// The ready line of the last start.
    ready: String,
    _port: ReservedPort,
}

/// The number of log lines per member that a failing test prints.
const LOG_LINES: usize = 40;

/// Prints the members' log output if the test is failing.
impl Drop for Processes {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for number in 0..self.nodes.len() {
            let log = std::fs::read_to_string(self.log(number)).unwrap_or_default();
            let lines: Vec<_> = log.lines().rev().take(LOG_LINES).collect();
            eprintln!("last log lines of {}:", self.id(number));
            lines.iter().rev().for_each(|line| eprintln!("  {line}"));
        }
    }
}

impl Processes {
    /// Starts `count` members, each configured with the addresses of all others.
    pub async fn start(count: usize) -> Self {
        Self::start_with(count, &[]).await
    }

    /// Starts `count` members with extra flags.
    pub async fn start_with(count: usize, flags: &[&str]) -> Self {
        let mut processes = Self::describe(count, flags);
        for number in 0..count {
            processes.spawn(number).await;
        }
        processes
    }

    /// Starts `count` members with [keys](Self::generate_keys) and encrypted links.
    pub async fn start_with_keys(count: usize) -> Self {
        let mut processes = Self::describe(count, &[]);
        processes.generate_keys();
        for number in 0..count {
            processes.spawn(number).await;
        }
        processes
    }

    /// Gives keys to members that have not started yet. They learn each other's keys from their
    /// addresses, and the key of [`client`](Self::client) from their allow-lists. Once all have
    /// started, every client is granted everything.
    pub fn generate_keys(&mut self) {
        let client = KeyPair::generate().unwrap();
        let operator = KeyPair::generate().unwrap();
        for number in 0..self.count() {
            let pair = KeyPair::generate().unwrap();
            write_key_pair(&self.key_file(number), &pair).unwrap();
            let node = &mut self.nodes[number];
            node.address = node.address.clone().with_key(Some(pair.public()));
            self.allow(number, "client", Role::Client, client.public());
            self.allow(number, "operator", Role::Admin, operator.public());
        }
        self.client_key = Some(client);
        self.operator_key = Some(operator);
    }

    /// Grants every client everything, and waits until all members apply that.
    async fn grant_everything(&self, operator: KeyPair) {
        let node = self.client_builder("operator", 0).keys(operator).start().unwrap();
        let grant = |verb| {
            let is_of_subjects =
                matches!(verb, Verb::Call | Verb::Serve | Verb::Publish | Verb::Subscribe);
            let everything = if is_of_subjects { ">" } else { "*" };
            Change::Grant(Rule::new("*".parse().unwrap(), verb, everything).unwrap())
        };
        let access = node.access().with_timeout(DEADLINE);
        let granted = async || access.change(Verb::ALL.map(grant)).await.ok();
        let revision = until("the rights are granted", granted).await;
        for member in &self.nodes {
            let member = member.id.parse().unwrap();
            until("the member has the policy", async || {
                let overview = zmesh_node::status::overview(&node, &member, DEADLINE).await.ok()?;
                overview.policy.filter(|policy| policy.revision >= revision)
            })
            .await;
        }
        node.stop().await;
    }

    /// Grants a role to a key in one member's allow-list.
    pub fn allow(&self, number: usize, name: &str, role: Role, key: PublicKey) {
        let allowed = Allowed { node: name.parse().unwrap(), role, until: None };
        put_in_allow_list(&self.data_dir(number).join("node.allow"), &[(key, allowed)]).unwrap();
    }

    /// The key file of a member.
    pub fn key_file(&self, number: usize) -> PathBuf {
        self.data_dir(number).join("node.key")
    }

    /// Replaces a member's keys, effective at its next start.
    pub fn replace_keys(&mut self, number: usize, pair: &KeyPair) {
        std::fs::remove_file(self.key_file(number)).unwrap();
        write_key_pair(&self.key_file(number), pair).unwrap();
        let node = &mut self.nodes[number];
        node.address = node.address.clone().with_key(Some(pair.public()));
    }

    /// Makes member `from` dial member `to` through the address `by`.
    pub fn route_through(&mut self, from: usize, to: usize, by: Address) {
        self.proxies.insert((from, to), by);
    }

    /// Adds environment variables to a member, effective at its next start.
    pub fn set_environment(
        &mut self,
        number: usize,
        variables: impl IntoIterator<Item = (&'static str, OsString)>,
    ) {
        self.environment.entry(number).or_default().extend(variables);
    }

    /// Assigns each member a network namespace and a host address. The links stay unencrypted,
    /// although the addresses are not loopback.
    pub fn move_to_namespaces(&mut self, places: impl IntoIterator<Item = (String, String)>) {
        for (node, (namespace, host)) in self.nodes.iter_mut().zip(places) {
            node.address = Address::tcp(&host, 7_700);
            self.namespaces.push(namespace);
        }
        self.flags.push("--insecure".to_owned());
    }

    /// Sets a member's binary, effective at its next start. `None` selects this build.
    pub fn set_build(&mut self, number: usize, zmesh: Option<PathBuf>) {
        match zmesh {
            Some(zmesh) => self.builds.insert(number, zmesh),
            None => self.builds.remove(&number),
        };
    }

    /// Makes a member join the existing cluster with an empty data directory.
    pub fn set_join(&mut self, number: usize) {
        self.joining.insert(number);
    }

    /// Assigns names and addresses to members without starting them.
    pub fn describe(count: usize, flags: &[&str]) -> Self {
        if count > 1 {
            crate::claim_core();
        }
        let node = |number: usize| {
            let port = ReservedPort::new();
            Process {
                id: format!("n{number}"),
                address: Address::tcp("127.0.0.1", port.number),
                child: None,
                ready: String::new(),
                _port: port,
            }
        };
        let nodes = (1..=count).map(node).collect();
        let transport = ["--transport", crate::transport()];
        let transport = transport.iter().filter(|_| crate::transport() != "native");
        let flags = flags.iter().chain(transport).map(|flag| (*flag).to_owned()).collect();
        Self {
            dir: tempfile::tempdir().unwrap(),
            nodes,
            flags,
            client_key: None,
            operator_key: None,
            proxies: BTreeMap::new(),
            environment: BTreeMap::new(),
            joining: BTreeSet::new(),
            builds: BTreeMap::new(),
            namespaces: Vec::new(),
            files_max: None,
            has_default_heartbeat: false,
        }
    }

    /// The number of members.
    pub fn count(&self) -> usize {
        self.nodes.len()
    }

    /// The node id of a member.
    pub fn id(&self, number: usize) -> &str {
        &self.nodes[number].id
    }

    /// The address that a member listens on.
    pub fn address(&self, number: usize) -> &Address {
        &self.nodes[number].address
    }

    /// The line in which a member reported its addresses.
    pub fn ready_line(&self, number: usize) -> &str {
        &self.nodes[number].ready
    }

    /// The data directory of a member.
    pub fn data_dir(&self, number: usize) -> PathBuf {
        self.dir.path().join(self.id(number))
    }

    /// Starts a stopped member and waits until it reports readiness.
    pub async fn spawn(&mut self, number: usize) {
        if let Err((code, log)) = self.try_spawn(number).await {
            panic!("{} exited with {code:?}: {log}", self.id(number));
        }
    }

    /// Starts a member that may exit before it is ready. The error has its exit code and log
    /// output.
    pub async fn try_spawn(&mut self, number: usize) -> Result<(), (Option<i32>, String)> {
        let mut child = self.command(number).spawn().unwrap();
        let stdout = child.stdout.take().unwrap();
        let mut line = String::new();
        let mut reader = BufReader::new(stdout);
        let ready = tokio::time::timeout(DEADLINE, reader.read_line(&mut line)).await;
        let log = || std::fs::read_to_string(self.log(number)).unwrap_or_default();
        assert!(matches!(ready, Ok(Ok(_))), "{} did not become ready: {}", self.id(number), log());
        if line.is_empty() {
            return Err((child.wait().await.unwrap().code(), log()));
        }
        assert!(line.starts_with("ready "), "{} printed {line:?}: {}", self.id(number), log());
        self.nodes[number].child = Some(child);
        self.nodes[number].ready = line;
        let have_all_started = self.nodes.iter().all(|node| node.child.is_some());
        if let Some(operator) = self.operator_key.take_if(|_| have_all_started) {
            self.grant_everything(operator).await;
        }
        Ok(())
    }

    /// Starts a member that is expected to exit. Returns its exit code and log output.
    pub async fn spawn_in_vain(&mut self, number: usize) -> (Option<i32>, String) {
        let mut child = self.command(number).spawn().unwrap();
        let _held = child.stdin.take();
        let ended = tokio::time::timeout(DEADLINE, child.wait()).await;
        let code = ended.expect("the process exits").unwrap().code();
        (code, std::fs::read_to_string(self.log(number)).unwrap())
    }

    /// The file with a member's log output.
    pub fn log(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("{}.log", self.id(number)))
    }

    fn command(&self, number: usize) -> Command {
        let members: Vec<&str> = self.nodes.iter().map(|node| node.id.as_str()).collect();
        let mut command = self.program(number);
        command.args(["serve", "--exit-with-parent", "--id", self.id(number)]);
        command.args(["--bind", &self.address(number).clone().with_key(None).to_string()]);
        for other in (0..self.count()).filter(|other| *other != number) {
            let by = self.proxies.get(&(number, other)).unwrap_or_else(|| self.address(other));
            command.args(["--peer", &format!("{}@{by}", self.id(other))]);
        }
        if !self.proxies.is_empty() {
            // Advertise an address that nothing listens on, so that members can connect only
            // through the proxies.
            command.args(["--advertise", &format!("tcp://127.0.0.1:{}", number + 1)]);
        }
        if self.address(number).key().is_some() {
            command.arg("--key-file").arg(self.key_file(number));
        }
        command.arg("--data-dir").arg(self.data_dir(number));
        if self.joining.contains(&number) {
            command.arg("--join")
        } else {
            command.args(["--members", &members.join(",")])
        };
        if !self.has_default_heartbeat {
            command.args(["--ping-interval", "200ms", "--health-check-interval", "200ms"]);
            command.args(["--ghost-timeout", "1500ms", "--handshake-timeout", "2s"]);
        }
        command.args(&self.flags);
        command.envs(self.environment.get(&number).into_iter().flatten().cloned());
        let log = File::options().create(true).append(true).open(self.log(number)).unwrap();
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log);
        command.current_dir(self.dir.path()).kill_on_drop(true);
        command
    }

    fn program(&self, number: usize) -> Command {
        let zmesh = self.builds.get(&number).cloned().unwrap_or_else(crate::binary);
        if let Some(namespace) = self.namespaces.get(number) {
            let mut ip = async_command("ip");
            ip.args(["netns", "exec", namespace]).arg(zmesh);
            return ip;
        }
        let Some(files_max) = self.files_max else { return async_command(zmesh) };
        let mut shell = async_command("sh");
        shell
            .args(["-c", &format!("ulimit -n {files_max} -v 1048576; exec \"$0\" \"$@\"")])
            .arg(zmesh);
        shell
    }

    /// Kills a process immediately, without cleanup or a goodbye message.
    pub async fn kill(&mut self, number: usize) {
        let mut child = self.nodes[number].child.take().expect("the process is running");
        child.kill().await.unwrap();
    }

    /// Stops a process gracefully and waits for it to exit.
    pub async fn stop(&mut self, number: usize) {
        self.signal(number, Signal::TERM);
        let mut child = self.nodes[number].child.take().expect("the process is running");
        let ended = tokio::time::timeout(DEADLINE, child.wait()).await;
        assert!(ended.expect("the process exits").unwrap().success());
    }

    /// Sends a signal to a process.
    pub fn signal(&self, number: usize, signal: Signal) {
        let pid = i32::try_from(self.pid(number)).unwrap();
        kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
    }

    /// The process id of a member.
    pub fn pid(&self, number: usize) -> u32 {
        let child = self.nodes[number].child.as_ref().expect("the process is running");
        child.id().expect("the process has not been reaped")
    }

    /// Starts an in-process client node that connects to member `seed` and discovers the others.
    pub async fn client(&self, name: &str, seed: usize) -> Node {
        let client = self.client_builder(name, seed).start().unwrap();
        client.wait_for_peers(&Filter::any(), self.count(), DEADLINE).await.unwrap();
        client
    }

    /// The settings of a [`client`](Self::client).
    pub fn client_builder(&self, name: &str, seed: usize) -> Builder {
        let heartbeat = if self.has_default_heartbeat { Heartbeat::default() } else { HEARTBEAT };
        let mut builder = Node::builder(name).heartbeat(heartbeat).connect(self.address(seed));
        builder = builder.insecure(!self.namespaces.is_empty());
        if !self.proxies.is_empty() {
            for node in &self.nodes {
                builder = builder.connect(&node.address);
            }
        }
        match &self.client_key {
            Some(pair) => builder.keys(pair.clone()),
            None => builder,
        }
    }

    /// Waits until `client` sees a store leader other than `except`, and returns it.
    pub async fn leader(&self, client: &Node, except: Option<usize>) -> usize {
        let mut events = client.events();
        let find_leader = || {
            let leads = |id: &str| {
                let is_leader = |peer: &zmesh::PeerView| {
                    peer.node.as_str() == id
                        && peer.labels.get("_kv.role").is_some_and(|role| role == "leader")
                };
                client.peers().iter().any(is_leader)
            };
            (0..self.count()).find(|number| Some(*number) != except && leads(self.id(*number)))
        };
        let found = async {
            loop {
                if let Some(leader) = find_leader() {
                    return leader;
                }
                // Missed events do not matter, because the peer list is checked again.
                drop(events.next().await);
            }
        };
        tokio::time::timeout(DEADLINE, found).await.expect("a leader is elected")
    }
}
