//! `zmesh bench`: results are complete and describe the right run. Speed is not checked.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::nodes::Served;
use super::{Run, finish, zmesh};

const SHORT: [&str; 6] = ["--duration", "400ms", "--warm-up", "100ms", "--keys", "200"];

/// Runs the benchmark with its temporary directory inside `dir`.
fn bench(dir: &Path, args: &[&str]) -> Run {
    finish(zmesh(dir).arg("bench").args(args).args(SHORT).env("TMPDIR", dir))
}

fn lines(run: &Run) -> Vec<Value> {
    assert_eq!(run.exit, 0, "{run:?}");
    run.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn number(line: &Value, name: &str) -> f64 {
    line[name].as_f64().unwrap_or_else(|| panic!("no {name} in {line}"))
}

/// Comparisons with other systems rely on these fields and on every scenario being present.
#[test]
#[ignore = "full tier: several benchmark runs at full load"]
fn every_scenario_reports_its_measurements() {
    let dir = tempfile::tempdir().unwrap();
    let scenarios = ["request", "tick", "set", "get", "append", "tail", "mixed", "failover"];
    let args = [&scenarios[..], &["--outstanding", "4", "--json", "--plot", "out.svg"]].concat();
    let lines = lines(&bench(dir.path(), &args));
    let names: Vec<_> = lines.iter().map(|line| line["scenario"].as_str().unwrap()).collect();
    assert_eq!(names, scenarios);
    for line in &lines {
        assert_eq!((&line["peer"], &line["nodes"]), (&"zmesh".into(), &3.into()));
        let at = ["p50_us", "p90_us", "p99_us", "p999_us", "max_us"].map(|name| number(line, name));
        assert!(at[0] > 0.0 && at.is_sorted(), "{line}");
        assert!(number(line, "per_second") > 0.0 && number(line, "ratio") > 0.0, "{line}");
        let errors = line["errors"].as_object().unwrap();
        assert!(errors.is_empty() || line["scenario"] == "failover", "{line}");
        let processes = line["resident_bytes"].as_object().unwrap().len();
        assert_eq!(processes, if line["scenario"] == "failover" { 3 } else { 4 }, "{line}");
        assert!(line["cpu_s_per_million"].as_object().unwrap().len() >= 3, "{line}");
        assert!(number(&line["machine"], "cores") >= 1.0);
    }
    let failover = lines.last().unwrap();
    assert_eq!((&failover["lost"], &failover["rate"]), (&0.into(), &1_000.into()));
    assert!(number(failover, "longest_gap_ms") > 1.0, "{failover}");
    let svg = std::fs::read_to_string(dir.path().join("out.svg")).unwrap();
    assert!(svg.ends_with("</svg>\n") && svg.matches("\"bold\"").count() == 8);
    std::fs::remove_file(dir.path().join("out.svg")).unwrap();
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "files were left behind");
}

#[test]
fn cpu_time_of_members_with_keys_is_reported_at_a_fixed_rate() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["set", "--rate", "50", "--nodes", "2", "--encrypt", "--dir", "cluster"];
    let run = bench(dir.path(), &args);
    assert!(run.exit == 0 && run.stdout.contains("us of CPU time per operation"), "{run:?}");
    let settings = std::fs::read_to_string(dir.path().join("cluster/n1/zmesh.toml")).unwrap();
    assert!(settings.contains("node.key\""), "{settings}");
}

#[test]
fn ticks_of_clients_with_keys_arrive() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["tick", "--encrypt", "--nodes", "1", "--clients", "2", "--rate", "200", "--json"];
    let lines = lines(&bench(dir.path(), &args));
    let errors = lines[0]["errors"].as_object().unwrap();
    assert!(errors.keys().all(|code| code == "NOT_BEGUN"), "{errors:?}");
}

#[test]
fn reported_payload_includes_the_timestamp() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["tick", "request", "--payload", "1", "--nodes", "1", "--rate", "200", "--json"];
    let lines = lines(&bench(dir.path(), &args));
    assert_eq!((&lines[0]["payload"], &lines[1]["payload"]), (&8.into(), &1.into()));
}

#[test]
fn failover_without_a_remaining_majority_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    for size in [["--nodes", "2"], ["--sweep", "nodes=3,1"]] {
        let run = bench(dir.path(), &[&["failover"], &size[..]].concat());
        assert!(run.exit == 2 && run.stderr.contains("no majority"), "{run:?}");
        assert_eq!(run.stdout, "");
    }
}

#[test]
#[ignore = "full tier: waits for two timeouts"]
fn stopped_cluster_and_remaining_keys_are_reported() {
    let served = Served::start(&["--data-dir", "data", "--members", "a"]);
    let mut command = zmesh(served.dir());
    command.args(["bench", "set", "--duration", "5s", "--connect", "ipc://socket"]);
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(stderr.any(|line| line.starts_with("set ")));
    drop(served);
    let stderr = stderr.collect::<Vec<_>>().join("\n");
    child.wait().unwrap();
    assert!(stderr.contains("still waiting for operations in flight (1)"), "{stderr}");
    assert!(stderr.contains("/ may remain"), "{stderr}");
}

/// Against an existing cluster, the benchmark leaves no data behind and kills no node.
#[test]
fn existing_cluster_is_left_unchanged() {
    let served = Served::start(&["--data-dir", "data", "--members", "a"]);
    let run = |args: &[&str]| {
        let connect = ["--connect", "ipc://socket"];
        bench(served.dir(), &[args, &connect].concat())
    };
    let found = lines(&run(&["request", "mixed", "append", "--json"]));
    assert!(found.iter().all(|line| line["nodes"].is_null() && line["ratio"].is_null()));
    assert_eq!(served.run(&["kv", "list", "--json"]).stdout, "");
    assert_eq!(served.run(&["log", "topics", "--json"]).stdout, "");
    let refused = run(&["failover"]);
    assert_eq!(refused.exit, 2);
    assert!(
        refused.stderr.contains("only runs on a cluster started by bench"),
        "{}",
        refused.stderr
    );
}

/// A cluster that cannot sustain the requested rate must not look fast because operations were
/// never started (coordinated omission).
#[test]
fn scheduled_operations_that_never_started_are_counted() {
    let dir = tempfile::tempdir().unwrap();
    let lines = lines(&bench(dir.path(), &["set", "--rate", "1000000", "--json"]));
    let missing = lines[0]["errors"]["NOT_BEGUN"].as_u64().unwrap();
    let done = lines[0]["operations"].as_u64().unwrap();
    assert!((done + missing).abs_diff(400_000) < 1_000, "{done} and {missing}");
}

/// An interrupted run prints its results so far and leaves nothing behind.
#[test]
fn interrupted_benchmark_prints_partial_results() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = zmesh(dir.path());
    command.args(["bench", "request", "set", "--duration", "1h", "--warm-up", "0s"]);
    let command = command.env("TMPDIR", dir.path()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut progress = BufReader::new(child.stderr.take().unwrap()).lines();
    let first = progress.next().unwrap().unwrap();
    assert!(first.starts_with("request "), "{first}");
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let output = child.wait_with_output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(0), "{stdout}");
    let rows: Vec<Vec<&str>> = stdout.lines().map(|row| row.split_whitespace().collect()).collect();
    assert_eq!((rows[1][0], rows[2][0]), ("request", "request:"), "{stdout}");
    assert!(rows[1][4].parse::<f64>().unwrap() > 0.0, "{stdout}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "files were left behind");
}

/// A sweep gives one result per value, also with another transport and a fixed rate.
#[test]
#[ignore = "full tier: several benchmark runs at full load"]
fn sweep_varies_a_parameter() {
    let dir = tempfile::tempdir().unwrap();
    let args =
        ["get", "--sweep", "outstanding=1,8", "--transport", "native", "--json", "--rate", "500"];
    let lines = lines(&bench(dir.path(), &[&args[..], &["--plot", "out.svg"]].concat()));
    let outstanding: Vec<_> = lines.iter().map(|line| line["outstanding"].as_u64()).collect();
    assert_eq!(outstanding, [Some(1), Some(8)]);
    assert!(lines.iter().all(|line| line["transport"] == "native" && line["rate"] == 500));
    let svg = std::fs::read_to_string(dir.path().join("out.svg")).unwrap();
    assert_eq!(svg.matches("stroke-width=\"2\"").count(), 3, "{svg}");
    for wrong in ["clients", "clients=0", "clients=x", "size=1"] {
        assert_eq!(bench(dir.path(), &["get", "--sweep", wrong]).exit, 2, "{wrong}");
    }
    assert_eq!(bench(dir.path(), &[]).exit, 2);
    assert_eq!(bench(dir.path(), &["get", "--sweep", "nodes=1,3", "--dir", "kept"]).exit, 2);
    let many = bench(dir.path(), &["get", "--sweep", "nodes=3,100"]);
    assert_eq!(
        (many.exit, many.stderr.contains("100 exceeds the maximum of 9")),
        (2, true),
        "{many:?}"
    );
}

#[test]
fn records_may_exceed_the_default_topic_limit() {
    let dir = tempfile::tempdir().unwrap();
    let lines =
        lines(&bench(dir.path(), &["append", "--payload", "2MiB", "--nodes", "1", "--json"]));
    assert_eq!(lines[0]["errors"], serde_json::json!({}));
}
