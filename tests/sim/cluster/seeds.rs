//! Runs the seeds of a cluster simulation, and reports how to reproduce a failure.

use std::fmt::Debug;
use std::path::PathBuf;

use parking_lot::Mutex;
use zmesh_testkit::trace::Trace;

/// A long run continues after a failure, up to this many.
const FAILURES_MAX: usize = 10;

/// A simulation whose runs return statistics of type `R`.
pub(crate) struct Simulation<R> {
    /// The module of its test whose name begins with `seeds`.
    pub(crate) module: &'static str,
    pub(crate) run: fn(u64, Trace) -> Result<R, String>,
}

impl<R: Debug + Send> Simulation<R> {
    /// Runs the seeds that the environment selects, or the first `default` ones. Panics if any
    /// fails.
    pub(crate) fn run_seeds(&self, default: u64) -> Vec<R> {
        let seeds = match number("ZMESH_SEED") {
            Some(seed) => seed..seed + 1,
            None => 0..number("ZMESH_SEEDS").unwrap_or(default),
        };
        let seeds = Mutex::new(seeds);
        let failures = Mutex::new(Vec::new());
        let reports = Mutex::new(Vec::new());
        let next = || seeds.lock().next().filter(|_| failures.lock().len() < FAILURES_MAX);
        let work = || {
            while let Some(seed) = next() {
                match self.attempt(seed) {
                    Ok(report) => {
                        eprintln!("seed {seed}: {report:?}");
                        reports.lock().push(report);
                    }
                    Err(what) => failures.lock().push(what),
                }
            }
        };
        // Each simulation is single-threaded.
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        std::thread::scope(|scope| {
            (0..threads).for_each(|_| drop(scope.spawn(work)));
        });
        let failures = failures.into_inner();
        assert!(failures.is_empty(), "{} seeds failed\n{}", failures.len(), failures.join("\n\n"));
        reports.into_inner()
    }

    /// Runs one seed. Writes the trace to a file if the run failed or `ZMESH_SEED` selected it.
    pub(crate) fn attempt(&self, seed: u64) -> Result<R, String> {
        let module = self.module;
        let trace = Trace::default();
        let _logs = std::env::var("ZMESH_LOG").ok().map(|filter| {
            let writer = trace.clone();
            let logs = tracing_subscriber::fmt().without_time().with_ansi(false);
            let logs = logs.with_env_filter(filter).with_writer(move || writer.clone());
            tracing::subscriber::set_default(logs.finish())
        });
        let result = (self.run)(seed, trace.clone());
        if result.is_err() || number("ZMESH_SEED").is_some() {
            let name = format!("{}-{seed}.txt", module.replace("::", "-"));
            let file = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
            std::fs::write(&file, trace.text()).unwrap();
            eprintln!("trace: {}", file.display());
        }
        let command = format!("ZMESH_SEED={seed} cargo test --test sim {module}::seeds");
        result.map_err(|what| format!("seed {seed}: {what}\nreproduce: {command}"))
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}
