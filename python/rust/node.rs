//! Shell: A node: its start and end, and what it knows of its peers.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use pyo3::exceptions::{PyOSError, PyValueError};
use pyo3::prelude::*;
use zmesh::keys::{AllowList, KeyPair};
use zmesh::{Builder, ErrorCode, Event, FarView, NodeId, StartError};
use zmesh_client::mirror::MirrorRequest;
use zmesh_mesh::internals::*;
use zmesh_node::__private::{Turns, first_policy, ghost_timeout, timing};

use crate::convert::{Pairs, Seconds};
use crate::engine::{Engine, Owned};
use crate::error::Failure;
use crate::operation::Operation;
use crate::peer::{self, Peer, To};

/// The counters that have another name in Python.
const PYTHON_COUNTERS: [(&str, &str); 3] = [
    ("handlers_busy", "busy"),
    ("replies_dropped_full", "replies_lost"),
    ("unhandled_ticks", "no_handler"),
];
/// The reasons for rejecting a message that is not malformed.
const REJECTIONS: [&str; 9] = [
    "foreign_key",
    "misnamed",
    "not_forwarded",
    "not_joined",
    "payload_too_large",
    "relay_full",
    "role",
    "system_not_allowed",
    "tick_failed",
];

/// A running node.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct Node {
    pub(crate) inner: Owned<zmesh::Node>,
    /// The publications that wait for the first links.
    pub(crate) starting: Arc<Turns>,
    #[pyo3(get)]
    id: String,
    /// The default timeout, in seconds.
    #[pyo3(get)]
    timeout: f64,
}

/// The attributes of `zmesh._settings.Settings`.
#[derive(FromPyObject)]
struct Settings {
    name: Option<String>,
    service: String,
    variables: BTreeMap<String, OsString>,
    connect: Vec<String>,
    bind: Option<String>,
    advertise: Option<String>,
    uplinks: Vec<String>,
    labels: Pairs,
    cluster: Option<String>,
    secret: Option<Vec<u8>>,
    join_token: Option<String>,
    insecure: Option<bool>,
    timeout: Option<Seconds>,
    ping_interval: Option<Seconds>,
    ghost_timeout: Option<Seconds>,
}

/// Waits until each configured address has been tried once.
pub(crate) async fn first_links(node: &zmesh::Node) {
    let mut events = node.events();
    while !node.is_stopped() && node.unlinked().iter().any(|it| it.is_untried()) {
        // A link is an event, but a failed attempt is not.
        drop(tokio::time::timeout(Duration::from_millis(5), events.next()).await);
    }
}

async fn until_stopped(node: &zmesh::Node) {
    let mut events = node.events();
    while !matches!(events.next().await, Ok(None | Some(Event::Stopped))) {}
}

#[pymethods]
impl Node {
    #[new]
    fn new(py: Python<'_>, settings: Settings, allow: Option<&str>) -> PyResult<Self> {
        let engine = Engine::current(py)?;
        let builder = settings.builder(allow)?;
        let timeout = timing(&builder).1.as_secs_f64();
        let started = crate::callback::detach(py, || {
            let _entered = engine.enter();
            builder.start()
        });
        engine.resume();
        let node = started.map_err(not_started)?;
        Ok(Self {
            id: node.id().to_string(),
            timeout,
            starting: Arc::default(),
            inner: Owned::new(engine, node),
        })
    }

    /// Whether it belongs to this process, and not to the parent of a fork.
    fn is_own(&self) -> bool {
        self.inner.get().is_ok()
    }

    fn address(&self) -> PyResult<Option<String>> {
        Ok(self.inner.get()?.address().map(ToString::to_string))
    }

    fn allow(&self, list: &str) -> PyResult<()> {
        let (list, wrong) = AllowList::read_sound(list);
        self.inner.with(|node| node.allow(current(&list)))?;
        wrong.first().map_or(Ok(()), |error| Err(PyValueError::new_err(error.to_string())))
    }

    fn labels(&self) -> PyResult<BTreeMap<String, String>> {
        Ok(self.inner.get()?.labels())
    }

    fn set_labels(&self, labels: Pairs) -> PyResult<()> {
        self.inner.with(|node| node.set_labels(labels.0.into_iter().collect()))?.map_err(invalid)
    }

    fn ghost_timeout(&self) -> PyResult<f64> {
        Ok(ghost_timeout(self.inner.get()?).as_secs_f64())
    }

    fn peers(&self) -> PyResult<Vec<Peer>> {
        Ok(self.inner.get()?.peers().into_iter().map(Peer::from).collect())
    }

    fn reachable(&self) -> PyResult<Vec<(Peer, String, String)>> {
        let row = |view: FarView| {
            let via = view.via.to_string();
            let reason = serde_json::json!(view.reason);
            (view.into(), via, reason.as_str().unwrap_or_default().to_owned())
        };
        Ok(self.inner.get()?.reachable().into_iter().map(row).collect())
    }

    fn peer(&self, id: &str) -> PyResult<Option<Peer>> {
        Ok(peer::find(self.inner.get()?, id))
    }

    fn peers_revision(&self) -> PyResult<u64> {
        Ok(self.inner.get()?.peers_revision())
    }

    fn wait_for(&self, to: To, timeout: Seconds) -> PyResult<Operation> {
        self.operation(|node| async move {
            let mut events = node.events();
            let joined = async {
                loop {
                    if let Some(peer) = to.find(&node) {
                        return Ok(peer);
                    }
                    if events.next().await == Ok(None) {
                        return Err(Failure::stopped());
                    }
                }
            };
            let began = tokio::time::Instant::now();
            let joined = tokio::time::timeout(timeout.0, joined).await;
            let peer = joined.unwrap_or_else(|_| Err(to.missing(&node)))?;
            first_policy(&node, timeout.0.saturating_sub(began.elapsed())).await;
            Ok(peer)
        })
    }

    /// Lists the mirrors, or promotes them. Returns the member's JSON.
    fn mirrors(&self, promotes: bool, timeout: Seconds) -> PyResult<Operation> {
        let request = if promotes { MirrorRequest::Promote } else { MirrorRequest::Status };
        self.operation(|node| async move {
            let reply = request
                .send(&node, timeout.0)
                .await
                .map_err(|it| Failure::from(it).explained(&node))?;
            Ok(String::from_utf8_lossy(&reply).into_owned())
        })
    }

    fn first_links(&self, timeout: Seconds) -> PyResult<Operation> {
        self.operation(|node| async move {
            Ok(tokio::time::timeout(timeout.0, first_links(&node)).await.is_ok())
        })
    }

    fn announced(&self) -> PyResult<Operation> {
        self.operation(|node| async move {
            node.announced().await;
            Ok(())
        })
    }

    fn counters(&self) -> PyResult<BTreeMap<String, u64>> {
        let node = self.inner.get()?;
        let counters = node.status().counters;
        let mut all = numbers("", &counters);
        all.extend(numbers("publications_", &node.publications()));
        all.retain(|name, _| {
            !["published", "received", "sent"].iter().any(|it| name.ends_with(it))
        });
        for (ours, theirs) in PYTHON_COUNTERS {
            let count = all.remove(ours);
            all.extend(count.map(|count| (theirs.to_owned(), count)));
        }
        for (reason, count) in counters.rejected {
            let name = if REJECTIONS.contains(&reason) { reason } else { "malformed" };
            *all.entry(name.to_owned()).or_default() += count;
        }
        all.retain(|_, count| *count > 0);
        Ok(all)
    }

    /// Starts a drain, which continues if the operation is dropped.
    fn drain(&self, timeout: Seconds) -> PyResult<Operation> {
        let draining = self.inner.with(|node| {
            let drained = node.clone();
            node.spawn(async move { drained.drain(timeout.0).await })
        })?;
        let unfinished = async { Ok(draining.await.map_err(|_| Failure::stopped())?) };
        Ok(Operation::new(self.inner.engine(), unfinished))
    }

    fn flush(&self, timeout: Seconds) -> PyResult<Operation> {
        self.operation(|node| async move {
            Ok(Vec::from_iter(node.flush(timeout.0).await.iter().map(ToString::to_string)))
        })
    }

    fn stop(&self) -> PyResult<Operation> {
        self.operation(|node| async move {
            node.stop().await;
            Ok(())
        })
    }

    fn stopped(&self) -> PyResult<Operation> {
        self.operation(|node| async move {
            until_stopped(&node).await;
            Ok(())
        })
    }

    /// Waits for warnings of this process. Returns false once the node has stopped.
    fn warned(&self) -> PyResult<Operation> {
        self.operation(|node| async move {
            tokio::select! {
                biased;
                () = until_stopped(&node) => Ok(false),
                () = crate::warnings::queued() => Ok(true),
            }
        })
    }
}

impl Node {
    /// Makes an operation from a handle to this node.
    pub(crate) fn operation<T, F>(&self, make: impl FnOnce(zmesh::Node) -> F) -> PyResult<Operation>
    where
        F: Future<Output = PyResult<T>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        Ok(Operation::new(self.inner.engine(), make(self.inner.get()?.clone())))
    }
}

impl Settings {
    /// Applies the arguments over what the library reads from the variables.
    fn builder(mut self, allow: Option<&str>) -> PyResult<Builder> {
        if let Some(name) = self.name {
            NodeId::new(&name)
                .map_err(|error| invalid(format!("invalid node name {name:?}: {error}")))?;
            self.variables.insert("ZMESH_ID".to_owned(), name.into());
        }
        let lookup = |name: &str| self.variables.get(name).cloned();
        let mut builder = zmesh::env::builder_from(&self.service, lookup).map_err(invalid)?;
        let (mut heartbeat, timeout) = timing(&builder);
        heartbeat.ping_interval = self.ping_interval.map_or(heartbeat.ping_interval, |it| it.0);
        heartbeat.ghost_timeout = self.ghost_timeout.map_or(heartbeat.ghost_timeout, |it| it.0);
        builder = builder.heartbeat(heartbeat);
        builder = builder.request_timeout(self.timeout.map_or(timeout, |it| it.0));
        builder = self.cluster.into_iter().fold(builder, Builder::cluster);
        builder = self.insecure.into_iter().fold(builder, Builder::insecure);
        builder = self.connect.into_iter().fold(builder, Builder::connect);
        builder = self.bind.into_iter().fold(builder, Builder::bind);
        builder = self.advertise.into_iter().fold(builder, Builder::advertise);
        builder = self.uplinks.into_iter().fold(builder, Builder::uplink);
        builder = self.labels.0.into_iter().fold(builder, |it, (name, to)| it.label(name, to));
        if let Some(token) = self.join_token {
            builder = builder.join_token(token.parse::<zmesh::join::Token>().map_err(invalid)?);
        }
        if let Some(secret) = self.secret {
            builder = builder.keys(KeyPair::from_secret(&secret).map_err(invalid)?);
        }
        if let Some(list) = allow {
            let list: AllowList = list.parse().map_err(invalid)?;
            builder = builder.allow(current(&list));
        }
        Ok(builder)
    }
}

/// The list without the keys that have expired.
#[expect(clippy::disallowed_methods, reason = "keys expire by the wall clock")]
fn current(list: &AllowList) -> AllowList {
    list.at(SystemTime::now())
}

/// The public key that belongs to a secret key.
#[pyfunction]
pub(crate) fn public_key(secret: &[u8]) -> PyResult<Vec<u8>> {
    Ok(KeyPair::from_secret(secret).map_err(invalid)?.public().as_bytes().to_vec())
}

/// The fields of `counters` that are numbers.
fn numbers(prefix: &str, counters: &impl serde::Serialize) -> BTreeMap<String, u64> {
    let fields = serde_json::to_value(counters).unwrap_or_default();
    let fields = fields.as_object().into_iter().flatten();
    fields.filter_map(|(name, it)| Some((format!("{prefix}{name}"), it.as_u64()?))).collect()
}

fn invalid(error: impl ToString) -> PyErr {
    PyValueError::new_err(error.to_string())
}

fn not_started(error: StartError) -> PyErr {
    let address = |message| Failure::new(ErrorCode::InvalidAddress, message);
    let failure = match &error {
        StartError::Address(_) => address(format!("invalid address: {error}")),
        StartError::Advertise { .. } => address(error.to_string()).next_step("pass `advertise`"),
        StartError::Bind(_) => Failure::new(ErrorCode::BindFailed, error),
        StartError::Insecure { .. } => Failure::new(ErrorCode::Refused, error)
            .next_step("pass `keys` and `allow`, or `insecure=True` on a network that you trust"),
        StartError::NotDialed(_) => address(error.to_string()).next_step(
            "encryption needs `keys`, the form tcp://HOST:PORT#KEY, and that key in `allow` if \
             this node listens; clear text to another machine needs `insecure=True`",
        ),
        StartError::Options(_) => return invalid(error),
        StartError::NoRuntime | _ => return PyOSError::new_err(error.to_string()),
    };
    failure.into()
}
