//! `zmesh log consume` and signals.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};

use super::nodes::{Served, done};

#[test]
fn second_signal_kills_the_command_and_returns_its_record() {
    let served = Served::start(&["--data-dir", "data"]);
    assert_eq!(served.run(&["log", "append", "jobs", "wash"]).exit, 0);
    let mut consume = served.command(&["log", "consume", "jobs", "workers"]);
    consume.args(["--", "sh", "-c", "echo started; exec sleep 600"]);
    let mut child = consume.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdout = BufReader::new(child.stdout.take().unwrap());
    let mut stderr = BufReader::new(child.stderr.take().unwrap()).lines();
    stdout.read_line(&mut String::new()).unwrap();

    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert!(stderr.any(|line| line.unwrap().contains("a second signal kills them")));
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(4));
    // The pipe closes only when the command has ended too.
    assert_eq!(stdout.read_to_end(&mut Vec::new()).unwrap(), 0);
    assert_eq!(served.run(&["log", "consume", "jobs", "workers", "--count", "1"]), done("wash\n"));
}

#[test]
fn second_signal_ends_the_consumer_while_the_cluster_is_down() {
    let served = Served::start(&["--data-dir", "data"]);
    assert_eq!(served.run(&["log", "append", "jobs", "wash"]).exit, 0);
    let mut consume = served.command(&["log", "consume", "jobs", "workers"]);
    consume.args(["--", "sh", "-c", "echo started; exec sleep 600"]);
    let mut child = consume.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr = BufReader::new(child.stderr.take().unwrap()).lines();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
    let _dir = served.kill();

    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert!(stderr.any(|line| line.unwrap().contains("a second signal kills them")));
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert!(!stderr.any(|line| line.unwrap().contains("failed to leave")), "it did not wait");
    assert_eq!(child.wait().unwrap().code(), Some(4));
}
